//! S10: waiting claims are granted in the order in which they came.
//!
//! There are two checks:
//! - Answers: if a claim was known to wait before another was requested, and both were granted, its
//!   token is smaller.
//! - Events: if a watch delivered every event, each grant goes to the first claim in the queue.

use std::collections::{BTreeMap, VecDeque};

use super::evidence::Evidence;
use super::highest::Highest;
use super::record::{EventKind, Record, Token};
use super::report::{Property, Violation};
use super::watches::{SeenEvent, Stretch};

pub(crate) fn check(evidence: &Evidence<'_>) -> Vec<Violation> {
    let mut violations = by_answers(evidence);
    for resource in evidence.watches.resources() {
        for stretch in evidence.watches.stretches(resource) {
            let events = evidence.watches.events_in(resource, stretch);
            replay(evidence, resource, stretch, events, &mut violations);
        }
    }
    violations
}

fn violation(lines: &[usize], story: String) -> Violation {
    Violation::new(Property::S10Fifo, lines, story)
}

/// The time when a claim was known to wait, its later token, and the line.
type Known = (u64, (Token, usize));

fn by_answers(evidence: &Evidence<'_>) -> Vec<Violation> {
    let mut queued: BTreeMap<&str, Vec<Known>> = BTreeMap::new();
    for line in &evidence.history.lines {
        let Record::Acquire(call) = &line.record else { continue };
        let waits = call.outcome.ok().is_some_and(|claim| claim.place.is_some());
        let token = evidence.token_of.get(call.request_id.as_str());
        if let (true, Some(answered), Some(token)) = (waits, call.answered_ns, token) {
            let known = (answered, (*token, line.number));
            queued.entry(call.resource.as_str()).or_default().push(known);
        }
    }
    let queued: BTreeMap<&str, Highest<(Token, usize)>> =
        queued.into_iter().map(|(resource, known)| (resource, Highest::new(known))).collect();
    let mut violations = Vec::new();
    for grant in evidence.grants.values() {
        let before = queued.get(grant.resource).and_then(|known| known.before(grant.asked_ns));
        if let Some((token, line)) = before
            && token > grant.token
        {
            let story = format!(
                "token {} on {} was granted before token {token}, \
                 which was in the queue before it was asked for",
                grant.token, grant.resource
            );
            violations.push(violation(&[line, grant.asked_line, grant.known_line], story));
        }
    }
    violations
}

fn replay<'a>(
    evidence: &Evidence<'_>,
    resource: &str,
    stretch: Stretch,
    events: impl Iterator<Item = SeenEvent<'a>>,
    violations: &mut Vec<Violation>,
) {
    // If the stretch begins later, unknown claims may already be in the queue.
    let knows_all = stretch.after == 0;
    let mut queue: VecDeque<(&str, usize, u64)> = VecDeque::new();
    for SeenEvent { line, event } in events {
        let request = event.request_id.as_str();
        let place = queue.iter().position(|(waiting, ..)| *waiting == request);
        let times = evidence.asked.get(request).zip(queue.front());
        let came_later = knows_all || times.is_some_and(|(asked, first)| asked.0 > first.2);
        match event.event {
            EventKind::NoteSet => continue,
            EventKind::Queued => {
                queue.push_back((request, line, event.received_ns));
                continue;
            }
            EventKind::Granted if place > Some(0) || (place.is_none() && came_later) => {
                if let Some((first, queued, _)) = queue.front() {
                    let story = format!(
                        "{resource} was granted to request {request} at revision {} \
                         while request {first} was first in the queue",
                        event.revision
                    );
                    violations.push(violation(&[*queued, line], story));
                }
            }
            _ => {}
        }
        place.and_then(|place| queue.remove(place));
    }
}
