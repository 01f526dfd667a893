//! The validation error for a field.

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;

use crate::table::{Codes, GrpcStatus, Metadata, MetadataLookup, NEVER, NOT_APPLIED, exit_code};

/// A validation error for one field.
///
/// For example: `resource: got 300 bytes, expected 1 to 256 bytes of UTF-8 without control or
/// invisible characters`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: got {got}, expected {allowed}")]
pub struct BadField {
    /// The field's name on the wire or in the config file, with its path if it is nested.
    pub field: Cow<'static, str>,
    /// The value received, or a short description of it.
    pub got: String,
    /// What is allowed, as a phrase such as `1 ms to 24 h`.
    pub allowed: Cow<'static, str>,
}

/// Returns `got` if it is in `least..=most`.
///
/// # Errors
/// [`BadField`] with the allowed range.
pub fn within<T>(field: &'static str, got: T, least: T, most: T) -> Result<T, BadField>
where
    T: PartialOrd + core::fmt::Debug,
{
    match got >= least && got <= most {
        true => Ok(got),
        false => Err(BadField::new(field, format!("{got:?}"), format!("{least:?} to {most:?}"))),
    }
}

impl BadField {
    /// Takes the field's name, the value received, and what is allowed.
    pub fn new(
        field: impl Into<Cow<'static, str>>,
        got: impl Into<String>,
        allowed: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self { field: field.into(), got: got.into(), allowed: allowed.into() }
    }

    /// The same error for a field nested in `parent`. Its name becomes `parent.field`.
    #[must_use]
    #[doc(hidden)]
    pub fn inside(self, parent: &str) -> Self {
        let field = format!("{parent}.{}", self.field);
        Self { field: field.into(), ..self }
    }

    /// The error's machine-readable codes.
    #[doc(hidden)]
    pub const fn codes(&self) -> Codes {
        Codes {
            reason: Self::REASON,
            status: GrpcStatus::InvalidArgument,
            exit_code: exit_code::USAGE,
            surely_not_applied: NOT_APPLIED,
            retry_after_ms: NEVER,
        }
    }

    /// The error's fields as key-value metadata.
    #[doc(hidden)]
    pub fn metadata(&self) -> Metadata {
        let Self { field, got, allowed } = self.clone();
        Metadata::from([("field", field.into()), ("got", got), ("allowed", allowed.into())])
    }

    /// Rebuilds the error from [`Self::metadata`]. `None` if `reason` belongs to another error, or
    /// if a metadata key is missing.
    #[doc(hidden)]
    pub fn from_metadata(reason: &str, find: &MetadataLookup<'_>) -> Option<Self> {
        (reason == Self::REASON).then_some(())?;
        Some(Self::new(find("field")?, find("got")?, find("allowed")?))
    }

    const REASON: &str = "BAD_FIELD";
}
