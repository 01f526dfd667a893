//! Converts the calls of a history into operations for the search. Numbers the claims, and drops
//! calls that cannot affect the result.

use std::collections::BTreeMap;

use super::super::lease_times::safe_validity_ns;
use super::super::record::{ClaimState, Outcome, Record, Span, Token};
use crate::History;

/// All calls of one resource.
#[derive(Clone, Debug, Default)]
pub(super) struct ResourceCalls {
    pub(super) calls: Vec<Call>,
    /// The token of each claim, if a response reports it.
    pub(super) token_of: Vec<Option<Token>>,
}

/// One call.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) span: Span,
    pub(super) op: Op,
}

/// A request with its response.
#[derive(Clone, Copy, Debug)]
pub(super) enum Op {
    Acquire { claim: usize, waits: bool, valid_until_ns: u64, answer: AcquireResult },
    RenewClaim { claim: usize, valid_until_ns: u64, answer: RenewResult },
    RenewToken { token: Token, valid_until_ns: u64, ok: bool },
    Release { token: Token, was_held: Option<bool> },
    Cancel { claim: usize, answer: Option<(bool, Option<Token>)> },
    Get { token: Option<Token> },
}

/// The results of an acquire that depend on the model's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AcquireResult {
    Token(Token),
    Queued,
    Held(Option<Token>),
    WaitOver,
    Ended,
    Unknown,
}

/// The responses to a renewal by request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RenewResult {
    Token(Token),
    Queued,
    Gone,
}

/// Groups the calls of a history by resource.
pub(super) fn by_resource(history: &History) -> BTreeMap<&str, ResourceCalls> {
    let mut all: BTreeMap<&str, (ResourceCalls, BTreeMap<&str, usize>)> = BTreeMap::new();
    for line in &history.lines {
        let (resource, request) = match &line.record {
            Record::Acquire(call) => (&call.resource, Some(&call.request_id)),
            Record::Renew(call) => (&call.resource, call.request_id.as_ref()),
            Record::Cancel(call) => (&call.resource, Some(&call.request_id)),
            Record::Release(call) => (&call.resource, None),
            Record::Get(call) => (&call.resource, None),
            _ => continue,
        };
        let (calls, numbers) = all.entry(resource).or_default();
        let fresh = numbers.len();
        let claim = request.map(|request| *numbers.entry(request).or_insert(fresh));
        calls.token_of.resize(numbers.len(), None);
        let (Some(op), Some(span)) = (op(&line.record, claim), line.record.span()) else {
            continue;
        };
        if let (Some(claim), Some(token)) = (claim, reported_token(&op)) {
            calls.token_of[claim].get_or_insert(token);
        }
        calls.calls.push(Call { span, op });
    }
    all.into_iter().map(|(resource, (calls, _))| (resource, calls)).collect()
}

fn reported_token(op: &Op) -> Option<Token> {
    match op {
        Op::Acquire { answer: AcquireResult::Token(token), .. }
        | Op::RenewClaim { answer: RenewResult::Token(token), .. } => Some(*token),
        Op::Cancel { answer: Some((_, token)), .. } => *token,
        _ => None,
    }
}

/// Converts a line. Returns `None` for calls that the search can ignore. An example is a renewal
/// with an unknown outcome. It could only delay an expiry, and in the model a claim never has to
/// expire.
fn op(record: &Record, claim: Option<usize>) -> Option<Op> {
    match record {
        Record::Acquire(call) => Some(Op::Acquire {
            claim: claim?,
            waits: call.wait_ms > 0,
            valid_until_ns: valid_until(call.invoked_ns, &call.outcome),
            answer: acquire_result(&call.outcome)?,
        }),
        Record::Renew(call) => {
            let valid_until_ns = valid_until(call.invoked_ns, &call.outcome);
            if let Some(token) = call.token {
                let ok = call.outcome.ok().is_some();
                let is_definite = ok || is_gone(&call.outcome);
                return is_definite.then_some(Op::RenewToken { token, valid_until_ns, ok });
            }
            let answer = match &call.outcome {
                Outcome::Refused(_) if is_gone(&call.outcome) => RenewResult::Gone,
                Outcome::Refused(_) | Outcome::Unknown => return None,
                Outcome::Ok(standing) => {
                    standing.token.map_or(RenewResult::Queued, RenewResult::Token)
                }
            };
            Some(Op::RenewClaim { claim: claim?, valid_until_ns, answer })
        }
        Record::Release(call) => {
            if call.outcome.refused().is_some() {
                return None;
            }
            let was_held = call.outcome.ok().map(|answer| answer.was_held);
            Some(Op::Release { token: call.token, was_held })
        }
        Record::Cancel(call) => {
            if call.outcome.refused().is_some() {
                return None;
            }
            let answer = call.outcome.ok().map(|answer| (answer.was_live, answer.released_token));
            Some(Op::Cancel { claim: claim?, answer })
        }
        Record::Get(call) => Some(Op::Get { token: call.outcome.ok()?.token }),
        _ => None,
    }
}

fn acquire_result(outcome: &Outcome<ClaimState>) -> Option<AcquireResult> {
    match outcome {
        Outcome::Ok(claim) => Some(claim.token.map_or(AcquireResult::Queued, AcquireResult::Token)),
        Outcome::Unknown => Some(AcquireResult::Unknown),
        Outcome::Refused(no) => match no.reason.as_str() {
            "HELD" => Some(AcquireResult::Held(no.held_token)),
            "WAIT_OVER" => Some(AcquireResult::WaitOver),
            "ENDED" => Some(AcquireResult::Ended),
            _ => None,
        },
    }
}

/// Whether the renewal was refused because the claim does not exist, and not for another reason.
fn is_gone(outcome: &Outcome<ClaimState>) -> bool {
    outcome.refuses("NOT_HOLDER") || outcome.refuses("ENDED")
}

fn valid_until(invoked_ns: u64, outcome: &Outcome<ClaimState>) -> u64 {
    let valid_for_ms = outcome.ok().and_then(|claim| claim.valid_for_ms);
    valid_for_ms.map_or(0, |ms| invoked_ns.saturating_add(safe_validity_ns(ms)))
}
