//! [`Problem`]: why a request failed, with its gRPC status. The tables of errors in
//! `leasehold-types` define which status each problem has.

use std::collections::HashMap;
use std::time::Duration;

use leasehold_types::{
    AccessRefusal, BadField, Codes, Fault, LimitReached, MembersRefusal, MetadataLookup, Refusal,
    StoreRefusal, WatchRefusal,
};
use tonic::Code;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// A field has a value that is not allowed.
    #[error(transparent)]
    BadField(#[from] BadField),
    /// The lease cluster refused the request.
    #[error(transparent)]
    Refusal(#[from] Refusal),
    /// The store refused the request.
    #[error(transparent)]
    Store(#[from] StoreRefusal),
    /// The watch cannot start or continue at this revision.
    #[error(transparent)]
    Watch(#[from] WatchRefusal),
    /// Cluster initialization or a membership change was refused.
    #[error(transparent)]
    Members(#[from] MembersRefusal),
    /// The server does not let this client make the request.
    #[error(transparent)]
    Access(#[from] AccessRefusal),
    /// There is no definite response.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl Problem {
    /// The machine-readable codes, such as the gRPC status.
    pub const fn codes(&self) -> Codes {
        match self {
            Self::BadField(bad) => bad.codes(),
            Self::Refusal(refusal) => refusal.codes(),
            Self::Store(refusal) => refusal.codes(),
            Self::Watch(refusal) => refusal.codes(),
            Self::Members(refusal) => refusal.codes(),
            Self::Access(refusal) => refusal.codes(),
            Self::Fault(fault) => fault.codes(),
        }
    }

    /// The gRPC status code.
    pub fn code(&self) -> Code {
        Code::from_i32(self.codes().status as i32)
    }

    /// The stable name of the problem, such as `HELD`. Sent as `ErrorInfo.reason`.
    pub const fn reason(&self) -> &'static str {
        self.codes().reason
    }

    /// The reasons of all problems.
    pub fn reasons() -> Vec<&'static str> {
        let of_calls = [&["BAD_FIELD"], Fault::REASONS, AccessRefusal::REASONS];
        let of_nodes = [Refusal::REASONS, WatchRefusal::REASONS, MembersRefusal::REASONS];
        [&of_calls[..], &of_nodes, &[StoreRefusal::REASONS]].concat().concat()
    }

    /// The limit that is the cause of this problem, if there is one.
    pub const fn limit(&self) -> Option<&LimitReached> {
        use Refusal::{TooManyClaims, TooManyNotes, TooManyWaiters};
        use StoreRefusal::{TooManyBytes, TooManyResources, ValueTooLarge};
        match self {
            Self::Fault(Fault::QueueFull { reached } | Fault::TooManyRequests { reached, .. })
            | Self::Refusal(
                TooManyClaims { reached }
                | TooManyWaiters { reached, .. }
                | TooManyNotes { reached },
            )
            | Self::Store(
                TooManyResources { reached }
                | TooManyBytes { reached, .. }
                | ValueTooLarge { reached, .. },
            ) => Some(reached),
            _ => None,
        }
    }

    /// Whether it is certain that the request had no effect. Sent as metadata `applied` = `no`.
    pub const fn surely_not_applied(&self) -> bool {
        self.codes().surely_not_applied
    }

    /// How long to wait before a retry, if waiting alone can help.
    pub fn retry_after(&self) -> Option<Duration> {
        self.codes().retry_after_ms.map(Duration::from_millis)
    }

    /// The values in the error message, as `ErrorInfo.metadata`.
    pub fn metadata(&self) -> HashMap<String, String> {
        let metadata = match self {
            Self::Refusal(Refusal::Unknown(error)) | Self::Fault(Fault::Unknown(error)) => {
                return error.metadata.clone().into_iter().collect();
            }
            Self::BadField(bad) => bad.metadata(),
            Self::Refusal(refusal) => refusal.metadata(),
            Self::Store(refusal) => refusal.metadata(),
            Self::Watch(refusal) => refusal.metadata(),
            Self::Members(refusal) => refusal.metadata(),
            Self::Access(refusal) => refusal.metadata(),
            Self::Fault(fault) => fault.metadata(),
        };
        let applied = self.surely_not_applied().then(|| ("applied", "no".to_owned()));
        metadata.into_iter().chain(applied).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// The CLI's exit code for a reason. `None` if the reason is unknown.
    pub(crate) fn exit_code_of(reason: &str) -> Option<u8> {
        let tables = [
            Refusal::exit_code_of,
            StoreRefusal::exit_code_of,
            WatchRefusal::exit_code_of,
            MembersRefusal::exit_code_of,
            AccessRefusal::exit_code_of,
            Fault::exit_code_of,
        ];
        tables.into_iter().find_map(|exit_code_of| exit_code_of(reason))
    }

    /// Builds a problem from its reason and its values. `None` if the reason is unknown or a value
    /// is missing.
    pub(crate) fn from_metadata(reason: &str, find: &MetadataLookup<'_>) -> Option<Self> {
        let bad_field = BadField::from_metadata(reason, find).map(Self::from);
        bad_field
            .or_else(|| Refusal::from_metadata(reason, find).map(Self::from))
            .or_else(|| StoreRefusal::from_metadata(reason, find).map(Self::from))
            .or_else(|| WatchRefusal::from_metadata(reason, find).map(Self::from))
            .or_else(|| MembersRefusal::from_metadata(reason, find).map(Self::from))
            .or_else(|| AccessRefusal::from_metadata(reason, find).map(Self::from))
            .or_else(|| Fault::from_metadata(reason, find).map(Self::from))
    }
}
