//! S10: waiting claims are granted in FIFO order, except while they are disconnected.
//!
//! There are two checks:
//! - Responses: if a claim was known to wait before another was requested, and both were granted,
//!   its token is smaller. Claims with a `disconnected` event are exempt.
//! - Events: if a watch delivered every event, each grant goes to the first connected claim in the
//!   queue.

use std::collections::{BTreeMap, BTreeSet};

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
    let disconnects = index.history.lines.iter().filter_map(|line| match &line.record {
        Record::Event(it) if it.event == EventKind::Disconnected => Some(it.request_id.as_str()),
        _ => None,
    });
    let exempt: BTreeSet<&str> = disconnects.collect();
    for line in &index.history.lines {
        let Record::Acquire(call) = &line.record else { continue };
        let waits = call.outcome.ok().is_some_and(|claim| claim.place.is_some())
            && !exempt.contains(call.request_id.as_str());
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
    let (mut queue, mut disconnected) = (Vec::<(&str, usize, u64)>::new(), BTreeMap::new());
    for EventLine { line, event } in events {
        let (request, revision) = (event.request_id.as_str(), event.revision);
        match event.event {
            EventKind::NoteSet | EventKind::Revoked => {}
            EventKind::Queued => queue.push((request, line, event.received_ns)),
            EventKind::Disconnected => _ = disconnected.insert(request, line),
            EventKind::Reconnected => _ = disconnected.remove(request),
            EventKind::Granted | EventKind::Released | EventKind::Expired => {
                let place = queue.iter().position(|(waiting, ..)| *waiting == request);
                let mut ahead = queue[..place.unwrap_or(queue.len())].iter();
                let first = ahead.find(|(waiting, ..)| !disconnected.contains_key(waiting));
                let requested = index.requested.get(request).map(|it| it.0);
                let overtaken =
                    first.filter(|it| place.is_some() || knows_all || requested > Some(it.2));
                let wrong = match (disconnected.remove(request), overtaken) {
                    _ if event.event != EventKind::Granted => None,
                    (Some(marked), _) => Some((marked, "it was disconnected".to_owned())),
                    (None, Some((first, queued, _))) => {
                        Some((*queued, format!("request {first} was first in the queue")))
                    }
                    (None, None) => None,
                };
                if let Some((against, why)) = wrong {
                    let message = format!(
                        "{resource} was granted to request {request} at revision {revision} \
                         while {why}"
                    );
                    violations.push(violation(&[against, line], message));
                }
                place.map(|place| queue.remove(place));
            }
        }
    }
}
