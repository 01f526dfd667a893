//! Messages between the client and the cluster, as validated types independent of the wire format.

use leasehold_api::Problem;
use leasehold_types::{
    Acquire, ClaimAnswer, Fault, FencingToken, GrantProof, LeaseTtl, Refusal, RequestId,
    ResourceName,
};
use std::time::Duration;

/// A request to the cluster. Each attempt carries one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Claims a resource, or retries an unanswered claim.
    Acquire(Acquire),
    /// Renews claims, by their request ids. The duration is the maximum commit delay.
    Renew(Vec<RequestId>, Duration),
    /// Releases a lease.
    Release {
        /// The leased resource.
        resource: ResourceName,
        /// The fencing token of the lease.
        token: FencingToken,
        /// Whether all work under the lease has stopped.
        work_stopped: bool,
        /// Whether the work was given up. The cluster's history shows this.
        is_abandoned: bool,
    },
    /// Ends a claim, waiting or held, by its request id.
    Cancel {
        /// The claim's request id.
        request: RequestId,
        /// Whether all work under the lease has stopped.
        work_stopped: bool,
        /// Whether the work was given up. The cluster's history shows this.
        is_abandoned: bool,
    },
}

/// The response to one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Response to [`Command::Acquire`].
    Acquired(ClaimAnswer),
    /// Response to [`Command::Renew`], with one result for each claim, and the commit delay that
    /// the node has used.
    Renewed(Vec<Result<ClaimAnswer, Problem>>, Duration),
    /// Response to [`Command::Release`].
    Released {
        /// False when the lease had ended before.
        was_held: bool,
    },
    /// Response to [`Command::Cancel`].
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
    /// Returns the fault, if the request failed with one.
    pub const fn fault(&self) -> Option<&Fault> {
        match self {
            Self::Failed { problem: Problem::Fault(fault), .. } => Some(fault),
            _ => None,
        }
    }

    /// The problem of the request, or of its first failed renewal. A refusal that reports the end
    /// of a claim does not count, because it concerns only that claim.
    pub(crate) fn error(&self) -> Option<&Problem> {
        let is_error = |problem: &&Problem| {
            !matches!(problem, Problem::Refusal(Refusal::Ended { .. } | Refusal::NotHolder { .. }))
        };
        match self {
            Self::Failed { problem, .. } => Some(problem).filter(is_error),
            Self::Renewed(results, _) => {
                results.iter().filter_map(|it| it.as_ref().err()).find(is_error)
            }
            _ => None,
        }
    }
}

/// A grant that a node has pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "fuzz", expect(missing_docs, reason = "the fields are those of a lease"))]
pub struct PushedGrant {
    pub token: FencingToken,
    pub slot: Option<u32>,
    pub ttl: LeaseTtl,
    pub proof: Option<GrantProof>,
    /// The time from the grant to the lease's deadline.
    pub valid_for: Duration,
}
