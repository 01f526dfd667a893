//! Renew, Release and Cancel: one command, one answer.

use leasehold_access::rpcs;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{CheckedCancel, CheckedRelease, CheckedSetNote, Problem, renew_from_wire};
use leasehold_core::{Command, Outcome};
use leasehold_host::Context;
use leasehold_types::{RequestId, Source, Standing};

use super::Services;
use super::answers::{self, Renewed};
use crate::timer::in_turn;

impl Services {
    pub(super) async fn renew_many(
        &self,
        source: Source,
        client: &Context,
        request: pb::RenewRequest,
    ) -> Result<pb::RenewResponse, Problem> {
        let renew = renew_from_wire(request, source.caller)?;
        let by_token = renew.tokens.len();
        let outcome = self.outcome_of(source, Command::Renew(renew)).await?;
        let mut renewed = answers::renewed(outcome)?;
        self.end_unwanted(source, client, &renewed).await;
        renewed.hide_request_ids(by_token);
        Ok(renewed.into_wire(&self.protection, self.node.cluster_id().as_ref()).await)
    }

    pub(super) async fn release_one(
        &self,
        source: Source,
        request: pb::ReleaseRequest,
    ) -> Result<pb::ReleaseResponse, Problem> {
        let CheckedRelease { resource, token, work_stopped } = request.try_into()?;
        let caller = Some(source.caller);
        let release = Command::Release { resource, token, caller, work_stopped };
        answers::released(self.outcome_of(source, release).await?)
    }

    pub(super) async fn cancel_one(
        &self,
        source: Source,
        request: pb::CancelRequest,
    ) -> Result<pb::CancelResponse, Problem> {
        let CheckedCancel { request, work_stopped } = request.try_into()?;
        let cancel = Command::Cancel { request, caller: source.caller, work_stopped };
        answers::cancelled(self.outcome_of(source, cancel).await?)
    }

    pub(super) async fn set_note_one(
        &self,
        source: Source,
        request: pb::SetNoteRequest,
    ) -> Result<pb::SetNoteResponse, Problem> {
        let CheckedSetNote { request, note, sequence } = request.try_into()?;
        let set_note = Command::SetNote { request, note, sequence };
        answers::note_set(self.outcome_of(source, set_note).await?)
    }

    /// Ends the claims among these that still wait, if their client may not hold the resource any
    /// more. Leases go on, so that a mistake in the access file ends none.
    pub(super) async fn end_unwanted(&self, source: Source, client: &Context, renewed: &Renewed) {
        for claim in renewed.items.iter().flatten() {
            if matches!(claim.standing, Standing::Waiting { .. })
                && client.authorize(&rpcs::ACQUIRE, claim.resource.as_str()).is_err()
            {
                self.end_waiting(source, claim.request).await;
            }
        }
    }

    /// If this fails, the next renewal tries it again, or the claim expires.
    pub(super) async fn end_waiting(&self, source: Source, request: RequestId) {
        let cancel = Command::Cancel { request, caller: source.caller, work_stopped: false };
        if let Ok(proposal) = self.node.propose(source, cancel) {
            let _ = proposal.await;
        }
    }

    pub(super) async fn outcome_of(
        &self,
        source: Source,
        command: Command,
    ) -> Result<Outcome, Problem> {
        self.refuse_when_stopping()?;
        let turnstile = match command {
            Command::Renew(_) => &self.renewals,
            _ => &self.other_calls,
        };
        let permit = turnstile.acquire(source).await?;
        Ok(in_turn(self.node.runtime(), permit, self.node.propose(source, command)?).await?)
    }
}
