//! Converts outcomes to answers, for unary calls and sessions.

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Failure, Problem, claim_from_answer};
use leasehold_core::{Answer, Outcome};
use leasehold_host::{Context, Protection};
use leasehold_types::{
    ClaimAnswer, ClusterId, Fault, FencingToken, LeaseTime, Refusal, RequestId, Revision,
};

/// The claim that an Acquire request made or found, with the lease time and the revision of the
/// answer.
pub(super) struct Acquired {
    pub(super) claim: ClaimAnswer,
    pub(super) at: LeaseTime,
    pub(super) revision: Revision,
}

pub(super) fn acquired(outcome: Outcome) -> Result<Acquired, Problem> {
    let Outcome { revision, at, answer } = outcome;
    match answer {
        Answer::Claim(claim) => Ok(Acquired { claim, at, revision }),
        other => Err(no_claim(other)),
    }
}

pub(super) struct Renewed {
    pub(super) items: Vec<Result<ClaimAnswer, Refusal>>,
    pub(super) revision: Revision,
}

pub(super) fn renewed(outcome: Outcome) -> Result<Renewed, Problem> {
    let Outcome { revision, at: _, answer } = outcome;
    match answer {
        Answer::Renewed(items) => Ok(Renewed { items, revision }),
        other => Err(no_claim(other)),
    }
}

/// Writes a line for the audit if a client has presented the token of another one.
pub(super) fn audit(client: &Context, problem: &Problem) {
    if let Problem::Refusal(refusal @ Refusal::NotOwner { .. }) = problem {
        client.audit_refusal(refusal);
    }
}

/// After converting this many results, the task lets others run, because thousands take a
/// millisecond.
const ITEMS_TOGETHER: usize = 256;

impl Renewed {
    /// Hides the request ids of claims that were renewed by their tokens: the first `by_token`
    /// ones. The client did not present these ids, and they are the keys to the claims.
    pub(super) fn hide_request_ids(&mut self, by_token: usize) {
        for claim in self.items.iter_mut().take(by_token).flatten() {
            claim.request = RequestId::HIDDEN;
        }
    }

    /// Adds the proofs, and converts the results.
    pub(super) async fn into_wire(
        mut self,
        protection: &Protection,
        cluster_id: Option<&ClusterId>,
    ) -> pb::RenewResponse {
        let mut results = Vec::with_capacity(self.items.len());
        for items in self.items.chunks_mut(ITEMS_TOGETHER) {
            if !results.is_empty() {
                tokio::task::yield_now().await;
            }
            items.iter_mut().flatten().for_each(|claim| protection.prove(cluster_id, claim));
            results.extend(items.iter().map(renewed_to_wire));
        }
        pb::RenewResponse { results, revision: self.revision.0 }
    }
}

fn renewed_to_wire(item: &Result<ClaimAnswer, Refusal>) -> pb::RenewResult {
    let result = match item {
        Ok(claim) => pb::renew_result::Result::Claim(claim_from_answer(claim)),
        Err(refusal) => {
            let problem = Problem::from(refusal.clone());
            pb::renew_result::Result::Refused(Failure::from(&problem).into())
        }
    };
    pb::RenewResult { result: Some(result) }
}

/// Whether at least one of the claims still exists, held or waiting.
pub(super) fn has_live_claim(renewed: &pb::RenewResponse) -> bool {
    let is_live = |result: &pb::RenewResult| {
        matches!(result.result, Some(pb::renew_result::Result::Claim(_)))
    };
    renewed.results.iter().any(is_live)
}

pub(super) fn released(outcome: Outcome) -> Result<pb::ReleaseResponse, Problem> {
    let Outcome { revision, at: _, answer } = outcome;
    match answer {
        Answer::Released { was_held } => Ok(pb::ReleaseResponse { was_held, revision: revision.0 }),
        other => Err(no_claim(other)),
    }
}

pub(super) fn cancelled(outcome: Outcome) -> Result<pb::CancelResponse, Problem> {
    let Outcome { revision, at: _, answer } = outcome;
    match answer {
        Answer::Cancelled { ended } => Ok(pb::CancelResponse {
            was_live: ended.is_some(),
            released_token: ended.flatten().map_or(0, FencingToken::get),
            revision: revision.0,
        }),
        other => Err(no_claim(other)),
    }
}

pub(super) fn note_set(outcome: Outcome) -> Result<pb::SetNoteResponse, Problem> {
    acquired(outcome).map(|answer| pb::SetNoteResponse { revision: answer.revision.0 })
}

/// The refusal in an answer. Any other answer does not fit the command, so the outcome is unknown.
fn no_claim(answer: Answer) -> Problem {
    match answer {
        Answer::Refused(refusal) => refusal.into(),
        other => {
            let why = format!("the answer does not fit the command: {other:?}");
            Fault::OutcomeUnknown { why }.into()
        }
    }
}
