//! Converts requests to gRPC messages, and responses to outcomes.

use std::time::Duration;

use leasehold_api::pb::lease::v1::claim::State;
use leasehold_api::pb::lease::v1::renew_result::Result as Item;
use leasehold_api::pb::lease::v1::{AcquireRequest, Claim, Lease, RenewResponse, RenewResult};
use leasehold_api::{Problem, duration_from_std, std_from_duration};
use tonic::Status;

use crate::locks::{LockRequest, OpError, RenewSummary};

/// The holder name of all leases.
pub(crate) const HOLDER: &str = "leasehold-bench";

/// There was no response within the time limit.
pub(crate) const NOT_ANSWERED: OpError = OpError("NOT_ANSWERED");
/// The stream broke before the response, or there is no stream at the moment.
pub(crate) const BROKEN: OpError = OpError("OUTCOME_UNKNOWN");

impl From<&Status> for OpError {
    fn from(status: &Status) -> Self {
        Self(Problem::from(status).reason())
    }
}

impl LockRequest {
    pub(crate) fn into_wire(self) -> AcquireRequest {
        let Self { resource, request, ttl, wait } = self;
        AcquireRequest {
            resource,
            holder: HOLDER.to_owned(),
            request_id: request,
            ttl: Some(duration_from_std(ttl)),
            wait: (!wait.is_zero()).then(|| duration_from_std(wait)),
            ..Default::default()
        }
    }
}

impl From<RenewResponse> for RenewSummary {
    fn from(answer: RenewResponse) -> Self {
        let (mut ok, all, mut valid_for) = (0, answer.results.len() as u64, Duration::MAX);
        for lease in answer.results.into_iter().filter_map(renewed_lease) {
            ok += 1;
            let validity = std_from_duration("valid_for", &lease.valid_for.unwrap_or_default());
            valid_for = valid_for.min(validity.unwrap_or_default());
        }
        let delay = std_from_duration("commit_delay", &answer.commit_delay.unwrap_or_default());
        Self { ok, lost: all - ok, valid_for, commit_delay: delay.unwrap_or_default() }
    }
}

/// The renewed lease. `None` if the renewal was refused, or if the claim is still waiting.
pub(super) fn renewed_lease(item: RenewResult) -> Option<Lease> {
    match item.result? {
        Item::Claim(Claim { state: Some(State::Lease(lease)) }) => Some(*lease),
        _ => None,
    }
}
