//! Applies a log entry with the real [`Replica::apply`], or with the change that a mutant makes.

use leasehold_core::{Answer, Command, EventKind};

use crate::config::Config;
use crate::lease::{Replica, Transition, cancel, release, renew_requests};
use crate::mutant::Mutant;
use crate::state_view::{ClaimPhase, number_bytes};

/// Applies one log entry with timestamp `at`.
pub(crate) fn apply_entry(
    config: &Config,
    lease: &Replica,
    at: u64,
    commands: Vec<Command>,
) -> Transition {
    match config.mutant {
        Mutant::PromotionResetsDeadline => promote_with_new_deadline(lease, at, &commands),
        Mutant::WaitersNeverExpire => keep_waiters(lease, at, commands),
        Mutant::NoRequestIdRetention => {
            let result = lease.apply(at, &commands);
            let range = result.lease.view().ended_bytes.clone();
            Transition { lease: result.lease.rewritten(range, &[0]), ..result }
        }
        Mutant::CancelOfUnknownForgotten => forget_unknown_cancels(lease, at, commands),
        Mutant::ReleaseByResource => {
            let current = lease.view().lease().and_then(|claim| claim.token());
            let commands: Vec<Command> = commands
                .into_iter()
                .map(|command| match (&command, current) {
                    (Command::Release { .. }, Some(current)) => release(current),
                    _ => command,
                })
                .collect();
            lease.apply(at, &commands)
        }
        Mutant::ExpireOneByOne => expire_one_by_one(lease, at, &commands),
        Mutant::RenewalsAfterExpiry => after(lease.apply(at, &[Command::Pulse]), at, &commands),
        Mutant::TokensRestart => {
            let result = lease.apply(at, &commands);
            let view = result.lease.view();
            if !view.claims.is_empty() {
                return result;
            }
            let lease = result.lease.rewritten(view.next_token_bytes.clone(), &number_bytes(1));
            Transition { lease, ..result }
        }
        _ => lease.apply(at, &commands),
    }
}

/// Applies a second entry. The result has the events of both entries, and the outcomes of the
/// second.
fn after(first: Transition, at: u64, commands: &[Command]) -> Transition {
    let mut second = first.lease.apply(at, commands);
    second.applied.events.splice(0..0, first.applied.events);
    second
}

fn promote_with_new_deadline(lease: &Replica, at: u64, commands: &[Command]) -> Transition {
    let result = lease.apply(at, commands);
    let waited =
        |request: &u8| lease.view().claim(*request).is_some_and(|claim| claim.token().is_none());
    let granted = result.applied.events.iter().filter_map(|event| match event.kind {
        EventKind::Granted { .. } => Some(event.request.as_bytes()[0]),
        _ => None,
    });
    let promoted: Vec<u8> = granted.filter(waited).collect();
    let renewed = result.lease.apply(at, &[renew_requests(promoted.into_iter())]);
    Transition { lease: renewed.lease, ..result }
}

fn keep_waiters(lease: &Replica, at: u64, mut commands: Vec<Command>) -> Transition {
    commands.push(renew_requests(lease.view().waiting().map(|claim| claim.request)));
    let mut result = lease.apply(at, &commands);
    result.applied.outcomes.pop();
    result
}

fn forget_unknown_cancels(lease: &Replica, at: u64, mut commands: Vec<Command>) -> Transition {
    let view = lease.view();
    let live = |command: &Command| view.claims.iter().any(|c| cancel(c.request) == *command);
    for command in &mut commands {
        if matches!(command, Command::Cancel { .. }) && !live(command) {
            *command = Command::Pulse;
        }
    }
    let mut result = lease.apply(at, &commands);
    for outcome in &mut result.applied.outcomes {
        if outcome.answer == Answer::Pulsed {
            outcome.answer = Answer::Cancelled { ended: None };
        }
    }
    result
}

fn expire_one_by_one(lease: &Replica, at: u64, commands: &[Command]) -> Transition {
    let due = |lease: &Replica| {
        let dues = lease.view().claims.iter().map(|claim| match claim.phase {
            ClaimPhase::Waiting { until } => until.min(claim.deadline),
            ClaimPhase::Held { .. } => claim.deadline,
        });
        dues.min().filter(|due| *due <= at)
    };
    let mut result = lease.apply(lease.now(), &[]);
    while let Some(due) = due(&result.lease) {
        result = after(result, due, &[Command::Pulse]);
    }
    after(result, at, commands)
}
