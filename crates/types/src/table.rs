//! The table of errors: it maps each variant of a refusal or fault to its reason, gRPC status, exit
//! code and retry delay. The fields of a variant are sent as string metadata.

use alloc::string::String;
use alloc::vec::Vec;

/// The machine-readable codes of a refusal or fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Codes {
    /// The stable upper-case word that is sent as `ErrorInfo.reason`.
    pub reason: &'static str,
    /// The gRPC status.
    pub status: GrpcStatus,
    /// The exit code of the CLI, see [`exit_code`].
    pub exit_code: u8,
    /// Whether it is certain that the request had no effect and never will.
    pub surely_not_applied: bool,
    /// Milliseconds to wait before a retry. `None` if waiting alone does not help.
    pub retry_after_ms: Option<u64>,
}

/// The gRPC statuses of errors, with their numbers on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "gRPC defines them")]
pub enum GrpcStatus {
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// Exit codes of the CLI. Scripts branch on them, so they never change meaning.
pub mod exit_code {
    /// Any other error.
    pub const OTHER: u8 = 1;
    /// A flag or value that is not allowed.
    pub const USAGE: u8 = 2;
    /// No majority, the outcome is unknown, or a restored cluster grants nothing yet.
    pub const UNAVAILABLE: u8 = 69;
    /// The cluster accepts no more claims.
    pub const FULL: u8 = 71;
    /// A stale token or sequence.
    pub const STALE: u8 = 73;
    /// Not acquired in time.
    pub const NOT_ACQUIRED: u8 = 75;
    /// The lease is lost.
    pub const LEASE_LOST: u8 = 76;
    /// The server does not let this client make the request.
    pub const NOT_ALLOWED: u8 = 77;
    /// The configuration is invalid.
    pub const CONFIG: u8 = 78;
}

/// The fields of a refusal or fault, as pairs of name and text.
pub type Metadata = Vec<(&'static str, String)>;

/// Looks up an error metadata value by its key.
pub type MetadataLookup<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// A field that is sent as text.
pub(crate) trait MetadataField: Sized {
    fn write(&self, name: &'static str, metadata: &mut Metadata);
    fn read(name: &str, find: &MetadataLookup<'_>) -> Option<Self>;
}

/// Defines an enum whose variants are rows: `Variant { fields } => REASON, gRPC status, exit code,
/// was it applied, retry`. The retry column may use the variant's fields.
///
/// A variant's comment has two paragraphs: the meaning, and what to do. `docs/reference/errors.md`
/// is generated from them.
///
/// `else Variant` after the enum adds a variant for an [`UnknownError`](crate::UnknownError).
macro_rules! table {
    (
        $(#[$about:meta])*
        pub enum $name:ident {
            $(
                $(#[$meta:meta])*
                $variant:ident $({ $($(#[$about_field:meta])* $field:ident: $type:ty,)* })?
                    => $reason:literal, $status:ident, $exit:ident, $applied:ident, $retry:expr;
            )*
        }
        $($(#[$about_unknown:meta])* else $unknown:ident)?
    ) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$meta])* $variant $({ $($(#[$about_field])* $field: $type,)* })?,)*
            $(
                $(#[$about_unknown])*
                #[error(transparent)]
                $unknown(alloc::boxed::Box<$crate::UnknownError>),
            )?
        }

        impl $name {
            /// The reasons of all variants.
            #[doc(hidden)]
            pub const REASONS: &[&str] = &[$($reason,)*];

            /// The exit code of the variant with this reason.
            #[doc(hidden)]
            pub fn exit_code_of(reason: &str) -> Option<u8> {
                match reason {
                    $($reason => Some($crate::table::exit_code::$exit),)*
                    _ => None,
                }
            }

            /// The machine-readable codes.
            #[doc(hidden)]
            pub const fn codes(&self) -> $crate::table::Codes {
                match self {
                    $(Self::$variant $({ $($field,)* })? => {
                        $($(let _ = $field;)*)?
                        $crate::table::Codes {
                            reason: $reason,
                            status: $crate::table::GrpcStatus::$status,
                            exit_code: $crate::table::exit_code::$exit,
                            surely_not_applied: $crate::table::$applied,
                            retry_after_ms: $retry,
                        }
                    })*
                    $(Self::$unknown(error) => error.codes,)?
                }
            }

            /// The stable upper-case word that is sent as `ErrorInfo.reason`.
            pub const fn reason(&self) -> &'static str {
                self.codes().reason
            }

            /// The fields as text. Empty for an unknown error, which keeps its own metadata.
            #[doc(hidden)]
            pub fn metadata(&self) -> $crate::table::Metadata {
                let mut metadata = $crate::table::Metadata::new();
                match self {
                    $(Self::$variant $({ $($field,)* })? => {
                        $($($crate::table::MetadataField::write(
                            $field, stringify!($field), &mut metadata,
                        );)*)?
                    })*
                    $(Self::$unknown(_) => {})?
                }
                metadata
            }

            /// Rebuilds the value from [`Self::reason`] and [`Self::metadata`]. `None` if the
            /// reason is unknown, or if a metadata value is missing or invalid.
            #[doc(hidden)]
            pub fn from_metadata(
                reason: &str,
                find: &$crate::table::MetadataLookup<'_>,
            ) -> Option<Self> {
                Some(match reason {
                    $($reason => Self::$variant $({
                        $($field: $crate::table::MetadataField::read(stringify!($field), find)?,)*
                    })?,)*
                    _ => return None,
                })
            }
        }
    };
}

pub(crate) use table;

/// The request definitely had no effect and never will.
pub(crate) const NOT_APPLIED: bool = true;
/// The request may have had an effect, or may still have one.
pub(crate) const MAYBE_APPLIED: bool = false;
/// Retry delay for transient faults: no leader, a full queue, a node that is stopping.
pub(crate) const SOON: Option<u64> = Some(100);
/// Waiting alone does not help.
pub(crate) const NEVER: Option<u64> = None;
