//! The commands that clients send through the log.

use std::time::Duration;

use leasehold_access::Permission;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::renew_result::Result as Renewed;
use leasehold_api::{
    CheckedCancel, CheckedRelease, CheckedSetNote, Failure, Problem, acquire_from_wire,
    claim_from_answer, duration_from_std, max_commit_delay_from_wire, renew_from_wire,
};
use leasehold_core::{Acquire, Answer, Author, Command, Outcome};
use leasehold_host::Context;
use leasehold_types::{BadField, ClaimAnswer, FencingToken, Refusal};

use crate::admission::Policy;
use crate::pipeline::{LeaseCommand, Pipeline};

impl LeaseCommand for pb::AcquireRequest {
    const RPC: Rpc = rpcs::ACQUIRE;
    const POLICY: Policy = Policy::RateLimited;
    type Response = pb::SessionAcquired;

    fn name(&self) -> &str {
        &self.resource
    }

    fn decode(self, pipeline: &Pipeline, context: &Context) -> Result<Command, BadField> {
        let acquire = acquire_from_wire(self, context.caller())?;
        let (principal, connection) =
            (context.call.principal.name(), pipeline.connection_tag(context));
        Ok(Command::Acquire(Acquire { principal, connection, ..acquire }))
    }

    fn encode(outcome: &Outcome) -> Option<Self::Response> {
        let Answer::Claim(claim) = &outcome.answer else { return None };
        Some(pb::SessionAcquired {
            claim: Some(claim_from_answer(claim)),
            revision: outcome.revision.0,
        })
    }
}

impl LeaseCommand for pb::RenewRequest {
    const RPC: Rpc = rpcs::RENEW;
    type Response = pb::RenewResponse;

    fn has_token(&self) -> bool {
        !self.tokens.is_empty()
    }

    fn max_commit_delay(&self) -> Result<Duration, BadField> {
        max_commit_delay_from_wire(self)
    }

    fn decode(self, _: &Pipeline, context: &Context) -> Result<Command, BadField> {
        renew_from_wire(self, context.caller()).map(Command::Renew)
    }

    fn encode(outcome: &Outcome) -> Option<Self::Response> {
        let Answer::Renewed(items) = &outcome.answer else { return None };
        let result = |item: &Result<ClaimAnswer, Refusal>| match item {
            Ok(claim) => Renewed::Claim(claim_from_answer(claim)),
            Err(refusal) => Renewed::Refused(Failure::from(&Problem::from(refusal.clone())).into()),
        };
        let results = items.iter().map(|item| pb::RenewResult { result: Some(result(item)) });
        let delay = Duration::from_micros(outcome.commit_delay_us);
        let commit_delay = (!delay.is_zero()).then(|| duration_from_std(delay));
        Some(pb::RenewResponse {
            results: results.collect(),
            revision: outcome.revision.0,
            commit_delay,
        })
    }
}

impl LeaseCommand for pb::ReleaseRequest {
    const RPC: Rpc = rpcs::RELEASE;
    type Response = pb::ReleaseResponse;

    fn has_token(&self) -> bool {
        true
    }

    fn decode(self, _: &Pipeline, context: &Context) -> Result<Command, BadField> {
        let CheckedRelease { resource, token, work_stopped, is_abandoned } = self.try_into()?;
        let caller = Some(context.caller());
        Ok(Command::Release { resource, token, caller, work_stopped, is_abandoned })
    }

    fn encode(outcome: &Outcome) -> Option<Self::Response> {
        let Answer::Released { was_held } = outcome.answer else { return None };
        Some(pb::ReleaseResponse { was_held, revision: outcome.revision.0 })
    }
}

impl LeaseCommand for pb::CancelRequest {
    const RPC: Rpc = rpcs::CANCEL;
    type Response = pb::CancelResponse;

    fn decode(self, pipeline: &Pipeline, context: &Context) -> Result<Command, BadField> {
        let CheckedCancel { request, work_stopped, is_abandoned } = self.try_into()?;
        let (caller, connection) = (context.caller(), pipeline.connection_tag(context));
        Ok(Command::Cancel { request, caller, connection, work_stopped, is_abandoned })
    }

    fn encode(outcome: &Outcome) -> Option<Self::Response> {
        let Answer::Cancelled { ended } = &outcome.answer else { return None };
        let released_token = ended.flatten().map_or(0, FencingToken::get);
        Some(pb::CancelResponse {
            was_live: ended.is_some(),
            released_token,
            revision: outcome.revision.0,
        })
    }
}

impl LeaseCommand for pb::SetNoteRequest {
    const RPC: Rpc = rpcs::SET_NOTE;
    const POLICY: Policy = Policy::RateLimited;
    type Response = pb::SetNoteResponse;

    fn decode(self, _: &Pipeline, context: &Context) -> Result<Command, BadField> {
        let CheckedSetNote { request, note, sequence } = self.try_into()?;
        let may_hold = context.resources_with(Permission::Hold);
        let author = may_hold.map(|may_hold| Author { caller: context.caller(), may_hold });
        Ok(Command::SetNote { request, note, sequence, author })
    }

    fn encode(outcome: &Outcome) -> Option<Self::Response> {
        matches!(outcome.answer, Answer::Claim(_))
            .then_some(pb::SetNoteResponse { revision: outcome.revision.0 })
    }
}
