//! Errors that keep three cases apart: a bad field (the request is not valid), a refusal (a
//! definite no), and a fault (no definite answer).

use leasehold_api::Problem;
use leasehold_types::{AccessRefusal, BadField, Fault, Refusal, StoreRefusal, WatchRefusal};

use crate::lease::validity::LostReason;

/// Why an acquire did not give a lease.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AcquireError {
    /// A field has a value that is not allowed. Nothing was claimed.
    #[error(transparent)]
    BadField(#[from] BadField),
    /// A definite no. No earlier attempt of this acquire can be granted later.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The server does not let this client make the request.
    #[error(transparent)]
    Denied(#[from] AccessRefusal),
    /// No definite answer within the time limit. The client cancels the claim in the background. If
    /// no node can be reached, the claim expires within its ttl.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl From<Problem> for AcquireError {
    fn from(problem: Problem) -> Self {
        match RequestError::from(problem) {
            RequestError::BadField(bad) => Self::BadField(bad),
            RequestError::Refused(refusal) => Self::Refused(refusal),
            RequestError::Denied(refusal) => Self::Denied(refusal),
            RequestError::Fault(fault) => Self::Fault(fault),
        }
    }
}

/// Why a single request to the lease cluster failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// A field has a value that is not allowed.
    #[error(transparent)]
    BadField(#[from] BadField),
    /// A definite no.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The server does not let this client make the request.
    #[error(transparent)]
    Denied(#[from] AccessRefusal),
    /// No definite answer within the time limit. The request may have been applied. Repeating it is
    /// safe.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl From<Problem> for RequestError {
    fn from(problem: Problem) -> Self {
        match problem {
            Problem::BadField(bad) => Self::BadField(bad),
            Problem::Access(refusal) => Self::Denied(refusal),
            Problem::Refusal(refusal) => Self::Refused(refusal),
            Problem::Fault(fault) => Self::Fault(fault),
            Problem::Store(other) => Self::Fault(out_of_place(&other)),
            Problem::Watch(other) => Self::Fault(out_of_place(&other)),
            Problem::Members(other) => Self::Fault(out_of_place(&other)),
        }
    }
}

/// Why a watch ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// A field has a value that is not allowed.
    #[error(transparent)]
    BadField(#[from] BadField),
    /// The cluster no longer keeps the events after the requested revision, or has not reached that
    /// revision yet.
    #[error(transparent)]
    Refused(#[from] WatchRefusal),
    /// The server does not let this client make the request.
    #[error(transparent)]
    Denied(#[from] AccessRefusal),
    /// The watch could not be started within the time limit, or a node sent an event that is not
    /// valid.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl From<Problem> for WatchError {
    fn from(problem: Problem) -> Self {
        match problem {
            Problem::BadField(bad) => Self::BadField(bad),
            Problem::Access(refusal) => Self::Denied(refusal),
            Problem::Watch(refusal) => Self::Refused(refusal),
            Problem::Members(other) => Self::Fault(out_of_place(&other)),
            Problem::Fault(fault) => Self::Fault(fault),
            Problem::Refusal(other) => Self::Fault(out_of_place(&other)),
            Problem::Store(other) => Self::Fault(out_of_place(&other)),
        }
    }
}

/// Why a request to a store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// A field has a value that is not allowed. The store was not changed.
    #[error(transparent)]
    BadField(#[from] BadField),
    /// The store has seen a larger token, so this lease is over. The request was not applied. If an
    /// earlier attempt went unanswered, the error is [`Self::Fault`] instead.
    #[error("token {token} is stale: the store has seen token {mark_token}; acquire a new lease")]
    StaleToken {
        /// The token of this request.
        token: u64,
        /// The largest token seen for the resource.
        mark_token: u64,
        /// The highest sequence number seen under that token.
        mark_sequence: u64,
    },
    /// Any other refusal by the store.
    #[error(transparent)]
    Refused(StoreRefusal),
    /// The server does not let this client make the request.
    #[error(transparent)]
    Denied(#[from] AccessRefusal),
    /// The client itself considers the lease lost. The request was not applied.
    #[error("the lease is lost ({0}), so the request was not applied; acquire a new lease")]
    Lost(LostReason),
    /// There was no definite answer within the time limit. The write may have been applied. It may
    /// also be applied later, unless the store first accepts a newer write for the same resource.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl StoreError {
    /// Whether the store refused the request because its token or sequence is old. An earlier
    /// attempt may still have been applied, before the store saw the newer token or sequence.
    pub(crate) const fn is_stale(&self) -> bool {
        use StoreRefusal::{BelowFloor, StaleSequence, StaleToken};
        match self {
            Self::StaleToken { .. } => true,
            Self::Refused(no) => {
                matches!(no, StaleToken { .. } | StaleSequence { .. } | BelowFloor { .. })
            }
            Self::BadField(_) | Self::Denied(_) | Self::Lost(_) | Self::Fault(_) => false,
        }
    }
}

impl From<StoreRefusal> for StoreError {
    fn from(refusal: StoreRefusal) -> Self {
        match refusal {
            StoreRefusal::StaleToken { token, mark_token, mark_sequence } => {
                Self::StaleToken { token, mark_token, mark_sequence }
            }
            other => Self::Refused(other),
        }
    }
}

impl From<Problem> for StoreError {
    fn from(problem: Problem) -> Self {
        match problem {
            Problem::BadField(bad) => Self::BadField(bad),
            Problem::Access(refusal) => Self::Denied(refusal),
            Problem::Store(refusal) => refusal.into(),
            Problem::Fault(fault) => Self::Fault(fault),
            Problem::Refusal(other) => Self::Fault(out_of_place(&other)),
            Problem::Watch(other) => Self::Fault(out_of_place(&other)),
            Problem::Members(other) => Self::Fault(out_of_place(&other)),
        }
    }
}

/// The fault for an answer that does not fit the request. The outcome of the request is then
/// unknown.
pub(crate) fn out_of_place(answer: &impl std::fmt::Display) -> Fault {
    Fault::OutcomeUnknown { why: format!("the answer does not fit the request: {answer}") }
}
