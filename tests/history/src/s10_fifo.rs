//! S10: waiting claims are granted in FIFO order.
//!
//! There are two checks:
//! - Responses: if a claim was known to wait before another was requested, and both were granted,
//!   its token is smaller.
//! - Events: if a watch delivered every event, each grant goes to the first claim in the queue.

use std::collections::{BTreeMap, VecDeque};

use super::index::IndexedHistory;
use super::record::{EventKind, Record, Token};
use super::report::{Property, Violation};
use super::running_max::RunningMax;
use super::watches::{EventLine, RevisionRange};

pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut violations = check_responses(index);
    for resource in index.watches.resources() {
        for watched_range in index.watches.watched_ranges(resource) {
            let events = index.watches.events_in(resource, watched_range);
            replay(index, resource, watched_range, events, &mut violations);
        }
    }
    violations
}

fn violation(lines: &[usize], message: String) -> Violation {
    Violation::new(Property::S10Fifo, lines, message)
}

/// The time by which a claim was in the queue, the token that it got later, and the line number.
type QueuedClaim = (u64, (Token, usize));

fn check_responses(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut queued: BTreeMap<&str, Vec<QueuedClaim>> = BTreeMap::new();
    for line in &index.history.lines {
        let Record::Acquire(call) = &line.record else { continue };
        let waits = call.outcome.ok().is_some_and(|claim| claim.place.is_some());
        let token = index.token_of.get(call.request_id.as_str());
        if let (true, Some(answered), Some(token)) = (waits, call.answered_ns, token) {
            let known = (answered, (*token, line.number));
            queued.entry(call.resource.as_str()).or_default().push(known);
        }
    }
    let queued: BTreeMap<&str, RunningMax<(Token, usize)>> =
        queued.into_iter().map(|(resource, known)| (resource, RunningMax::new(known))).collect();
    let mut violations = Vec::new();
    for grant in index.grants.values() {
        let before = queued.get(grant.resource).and_then(|known| known.before(grant.requested_ns));
        if let Some((token, line)) = before
            && token > grant.token
        {
            let message = format!(
                "token {} on {} was granted before token {token}, \
                 which was in the queue before it was requested",
                grant.token, grant.resource
            );
            violations.push(violation(&[line, grant.request_line, grant.known_line], message));
        }
    }
    violations
}

fn replay<'a>(
    index: &IndexedHistory<'_>,
    resource: &str,
    watched_range: RevisionRange,
    events: impl Iterator<Item = EventLine<'a>>,
    violations: &mut Vec<Violation>,
) {
    // If the range starts after the first revision, the queue may already contain unknown claims.
    let knows_all = watched_range.after == 0;
    let mut queue: VecDeque<(&str, usize, u64)> = VecDeque::new();
    for EventLine { line, event } in events {
        let request = event.request_id.as_str();
        let place = queue.iter().position(|(waiting, ..)| *waiting == request);
        let times = index.requested.get(request).zip(queue.front());
        let came_later = knows_all || times.is_some_and(|(requested, first)| requested.0 > first.2);
        match event.event {
            EventKind::NoteSet | EventKind::Revoked => continue,
            EventKind::Queued => {
                queue.push_back((request, line, event.received_ns));
                continue;
            }
            EventKind::Granted if place > Some(0) || (place.is_none() && came_later) => {
                if let Some((first, queued, _)) = queue.front() {
                    let message = format!(
                        "{resource} was granted to request {request} at revision {} \
                         while request {first} was first in the queue",
                        event.revision
                    );
                    violations.push(violation(&[*queued, line], message));
                }
            }
            _ => {}
        }
        place.and_then(|place| queue.remove(place));
    }
}
