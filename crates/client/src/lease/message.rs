//! Messages between the client and the cluster, as checked types without the wire format.

use leasehold_api::Problem;
use leasehold_types::{
    Acquire, ClaimAnswer, Fault, FencingToken, GrantProof, LeaseTtl, RequestId, ResourceName,
};
use std::time::Duration;

/// A request to the cluster. Each attempt carries one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Claims a resource, or repeats an unanswered claim.
    Acquire(Acquire),
    /// Renews claims, by their request ids.
    Renew(Vec<RequestId>),
    /// Releases a lease.
    Release {
        /// The leased resource.
        resource: ResourceName,
        /// The fencing token of the lease.
        token: FencingToken,
        /// Whether no work goes on under the lease.
        work_stopped: bool,
    },
    /// Ends a claim, waiting or held, by its request id.
    Cancel {
        /// The claim's request id.
        request: RequestId,
        /// Whether no work goes on under the lease.
        work_stopped: bool,
    },
}

/// The answer to one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Answer to [`Command::Acquire`].
    Acquired(ClaimAnswer),
    /// Answer to [`Command::Renew`], with one result for each claim.
    Renewed(Vec<Result<ClaimAnswer, Problem>>),
    /// Answer to [`Command::Release`].
    Released {
        /// False when the lease had ended before.
        was_held: bool,
    },
    /// Answer to [`Command::Cancel`].
    Cancelled {
        /// False if the claim had already ended, or if the cluster does not know its request id.
        was_live: bool,
    },
    /// The request was refused or failed.
    Failed {
        /// The reason.
        problem: Problem,
        /// How long to wait before a retry, if waiting can help.
        retry_after: Option<Duration>,
    },
}

impl Reply {
    /// The fault, if this is no definite answer.
    pub const fn fault(&self) -> Option<&Fault> {
        match self {
            Self::Failed { problem: Problem::Fault(fault), .. } => Some(fault),
            _ => None,
        }
    }
}

/// A grant that a node has pushed. It says nothing about how long the lease is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "fuzz", expect(missing_docs, reason = "the fields are those of a lease"))]
pub struct PushedGrant {
    pub token: FencingToken,
    pub slot: Option<u32>,
    pub ttl: LeaseTtl,
    pub proof: Option<GrantProof>,
}
