//! Checks the result of a log entry: first its events in their order, then its responses.

use leasehold_core::{Answer, ClaimState, Event, EventKind};
use leasehold_types::{EndReason, Refusal};

use crate::config::Config;
use crate::coverage::CoveragePoint;
use crate::ghost::{GhostState, RequestHistory, Violation};
use crate::lease::{Replica, Transition};
use crate::state::{Body, Entry, SystemState, number};
use crate::state_view::ClaimView;

pub(crate) fn check_entry(
    world: &mut SystemState,
    config: &Config,
    entry: &Entry,
    before: &Replica,
    result: &Transition,
) {
    for name in &result.broken {
        world.ghost.flag_core_invariant(name);
    }
    let view = before.view();
    let mut history = EventChecker {
        holder: view.lease().map(|claim| claim.request),
        queue: view.waiting().map(|claim| claim.request).collect(),
        stamp: before.now() + entry.timestamp_ms,
    };
    for event in &result.applied.events {
        history.check_event(world, event);
    }
    for (message, outcome) in entry.requests.iter().zip(&result.applied.outcomes) {
        let request = number(message.client, message.ordinal);
        check_response(world, request, &outcome.answer);
        let due_by = before.now() + entry.timestamp_ms;
        let claim = before.view().claim(request);
        record_response(world, message.body, claim, due_by, &outcome.answer);
        let remembered = before.view().ended.iter().any(|ended| ended.request == request);
        let unknown = claim.is_none() && !remembered;
        if unknown && matches!(outcome.answer, Answer::Cancelled { .. }) {
            world.coverage.insert(CoveragePoint::CancelledUnknown);
        }
    }
    if !config.mutant.reads_extra_state() {
        check_ghost_state(world, result);
    }
    if config.checks_expiry_bound {
        record_refreshes(world, entry, before, result);
    }
}

/// Checks that the ghost records agree with the state. The key omits these records because they
/// follow from the state.
fn check_ghost_state(world: &mut SystemState, result: &Transition) {
    let view = result.lease.view();
    let ghost = &mut world.ghost;
    let issued = (1..view.next_token).fold(0, |bits, token| bits | 1 << token.min(63));
    let granted_token =
        |ghost: &GhostState, request: u8| ghost.requests[usize::from(request)].token;
    let lease = view.lease();
    let lease_is_noted =
        lease.is_none_or(|claim| claim.token() == Some(granted_token(ghost, claim.request)));
    let says_same =
        ghost.issued == issued && ghost.max_received < view.next_token && lease_is_noted;
    ghost.flag_if(!says_same, Violation::GhostStateDiverged);
}

struct EventChecker {
    holder: Option<u8>,
    /// The waiting requests, in order of arrival.
    queue: Vec<u8>,
    stamp: u64,
}

impl EventChecker {
    fn check_event(&mut self, world: &mut SystemState, event: &Event) {
        let request = event.request.as_bytes()[0];
        match event.kind {
            EventKind::Disconnected
            | EventKind::Reconnected
            | EventKind::NoteSet { .. }
            | EventKind::Revoked { .. } => {}
            EventKind::Queued { .. } => self.queue.push(request),
            EventKind::Granted { token, deadline, .. } => {
                self.check_grant(world, request, token.get(), deadline.0);
            }
            EventKind::Ended { token, why } => {
                record_end(world, token.is_some(), why);
                self.queue.retain(|waiting| *waiting != request);
                if self.holder == Some(request) {
                    self.holder = None;
                }
            }
        }
    }

    fn check_grant(&mut self, world: &mut SystemState, request: u8, token: u64, deadline: u64) {
        let RequestHistory { max_token_at_send, token: earlier, end_acknowledged, .. } =
            *world.ghost.request_mut(request);
        let waited = self.queue.contains(&request);
        let bit = 1 << token.min(63);
        let ghost = &mut world.ghost;
        ghost.flag_if(ghost.issued & bit != 0, Violation::DuplicateToken);
        ghost.flag_if(token <= max_token_at_send, Violation::TokenOrder);
        ghost.flag_if(self.holder.is_some(), Violation::HeldTwice);
        ghost.flag_if(earlier != 0, Violation::GrantedTwice);
        ghost.flag_if(end_acknowledged, Violation::GrantedAfterEnd);
        ghost.flag_if(deadline <= self.stamp, Violation::ExpiredClaimGranted);
        ghost.flag_if(waited && self.queue.first() != Some(&request), Violation::QueueJumped);
        ghost.issued |= bit;
        ghost.request_mut(request).token = token;
        self.queue.retain(|waiting| *waiting != request);
        self.holder = Some(request);
        world.coverage.insert(if waited {
            CoveragePoint::Promoted
        } else {
            CoveragePoint::Granted
        });
    }
}

fn record_end(world: &mut SystemState, held: bool, why: EndReason) {
    let what = match (why, held) {
        (EndReason::Expired, true) => CoveragePoint::Expired,
        (EndReason::Expired, false) => CoveragePoint::WaiterExpired,
        (EndReason::WaitOver, _) => CoveragePoint::WaitOver,
        (EndReason::Released | EndReason::Forced, _) => CoveragePoint::Released,
        (EndReason::Cancelled, true) => CoveragePoint::CancelledHeld,
        (EndReason::Cancelled, false) => return,
    };
    world.coverage.insert(what);
}

/// Checks a response that reports a lease as held. The request must have been granted this token.
fn check_response(world: &mut SystemState, request: u8, answer: &Answer) {
    let claim = match answer {
        Answer::Claim(claim) => Some(claim),
        Answer::Renewed(items) => items.first().and_then(|item| item.as_ref().ok()),
        _ => None,
    };
    if let Some(ClaimState::Held { token }) = claim.map(|claim| claim.state) {
        let granted = world.ghost.request_mut(request).token;
        world.ghost.flag_if(granted == 0, Violation::AnsweredWithoutEffect);
        world.ghost.flag_if(granted != 0 && granted != token.get(), Violation::TokenDiffers);
    }
}

fn record_response(
    world: &mut SystemState,
    body: Body,
    before: Option<&ClaimView>,
    stamp: u64,
    answer: &Answer,
) {
    let was_due = before.is_some_and(|claim| claim.deadline <= stamp);
    let what = match (body, answer) {
        (Body::Acquire { .. }, Answer::Claim(_)) if before.is_some() => {
            CoveragePoint::DuplicateAnswered
        }
        (Body::Acquire { .. }, Answer::Refused(Refusal::Ended { .. })) => {
            CoveragePoint::EndedAnswered
        }
        (Body::Acquire { .. }, Answer::Refused(_)) => CoveragePoint::Refused,
        (_, Answer::Renewed(items)) => match items.first() {
            Some(Ok(_)) if was_due => CoveragePoint::RenewedLate,
            Some(Ok(_)) => CoveragePoint::Renewed,
            _ => CoveragePoint::RenewedTooLate,
        },
        (_, Answer::Released { was_held: false }) => CoveragePoint::ReleasedTooLate,
        _ => return,
    };
    world.coverage.insert(what);
}

/// Resets a claim's L2 timer when the first `Acquire` or a renewal sets the claim's deadline.
fn record_refreshes(world: &mut SystemState, entry: &Entry, before: &Replica, result: &Transition) {
    for (message, outcome) in entry.requests.iter().zip(&result.applied.outcomes) {
        let request = number(message.client, message.ordinal);
        let moves = match &outcome.answer {
            Answer::Renewed(items) => items.iter().any(Result::is_ok),
            Answer::Claim(_) => before.view().claim(request).is_none(),
            _ => false,
        };
        if moves {
            let history = world.ghost.request_mut(request);
            (history.idle, history.changes) = (0, 0);
        }
    }
}
