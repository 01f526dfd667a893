//! S3: at each revision, a resource has at most one holder.
//!
//! There are three checks:
//! - Responses with revisions: a lease is live after all earlier leases of the resource, and not
//!   after its own end.
//! - Responses without revisions: by the recorded times, a lease is not live after its end.
//! - Events: if a watch delivered every event, grants and ends alternate.

use super::index::IndexedHistory;
use super::record::{Event, EventKind, Token};
use super::report::{Property, Violation};
use super::watches::{EventLine, RevisionRange};

pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    check_responses(index, &mut violations);
    check_times(index, &mut violations);
    for (one, other) in &index.watches.conflicts {
        let message = format!("revision {} has two different events", one.event.revision);
        violations.push(violation(&[one.line, other.line], message));
    }
    for resource in index.watches.resources() {
        for watched_range in index.watches.watched_ranges(resource) {
            let events = index.watches.events_in(resource, watched_range);
            replay(watched_range, events, &mut violations);
        }
    }
    violations
}

fn violation(lines: &[usize], message: String) -> Violation {
    Violation::new(Property::S3Exclusion, lines, message)
}

fn check_responses(index: &IndexedHistory<'_>, violations: &mut Vec<Violation>) {
    for (resource, lease_revisions) in &index.lease_revisions {
        for (token, lease) in lease_revisions.iter() {
            let Some((first, last)) = lease.revisions.live else { continue };
            if let Some(ended) = lease.revisions.ended
                && last.0 >= ended.0
            {
                let message = format!(
                    "token {token} on {resource} had ended at revision {} and was live at {}",
                    ended.0, last.0
                );
                violations.push(violation(&[ended.1, last.1], message));
            }
            if let Some((before, earlier)) = lease.before
                && before.0 >= first.0
            {
                let message = format!(
                    "{resource} had two holders: token {token} was live at revision {}, \
                     and token {earlier}, granted before it, at {}",
                    first.0, before.0
                );
                violations.push(violation(&[first.1, before.1], message));
            }
        }
    }
}

/// Checks by time instead of by revision. After a response has shown that a lease ended, no later
/// call may find the lease live.
fn check_times(index: &IndexedHistory<'_>, violations: &mut Vec<Violation>) {
    for (token, times) in &index.lease_times {
        if let (Some(alive), Some(ended)) = (times.alive, times.ended)
            && ended.0 < alive.0
        {
            let message = format!("token {token} was found live by a call made after it had ended");
            violations.push(violation(&[ended.1, alive.1], message));
        }
    }
}

/// The holder according to the events of a watch.
enum Holder {
    /// The watch started after the first revision, and has not yet seen a lease begin or end.
    Unknown,
    Nobody {
        since: Option<usize>,
    },
    Lease {
        token: Token,
        since: usize,
    },
}

impl Holder {
    /// Explains why the event is impossible, with the line that contradicts it.
    fn contradicts(&self, event: &Event) -> Option<(Option<usize>, String)> {
        let (at, resource) = (event.revision, &event.resource);
        let ends = matches!(event.event, EventKind::Released | EventKind::Expired);
        match (self, event.token) {
            (Self::Lease { token: held, since }, Some(token)) if !ends => {
                let message = format!(
                    "{resource} was granted as token {token} at revision {at} \
                     while token {held} had not ended"
                );
                Some((Some(*since), message))
            }
            (Self::Lease { token: held, since }, Some(token)) if token != *held => {
                let message = format!(
                    "token {token} on {resource} ended at revision {at} while token {held} held it"
                );
                Some((Some(*since), message))
            }
            (Self::Nobody { since }, Some(token)) if ends => {
                let message = format!(
                    "token {token} on {resource} ended at revision {at} and did not hold it"
                );
                Some((*since, message))
            }
            (Self::Nobody { since }, None) if event.event == EventKind::Queued => {
                let message =
                    format!("a claim was queued at revision {at} although {resource} was free");
                Some((*since, message))
            }
            _ => None,
        }
    }
}

fn replay<'a>(
    watched_range: RevisionRange,
    events: impl Iterator<Item = EventLine<'a>>,
    violations: &mut Vec<Violation>,
) {
    let mut holder =
        if watched_range.after == 0 { Holder::Nobody { since: None } } else { Holder::Unknown };
    for EventLine { line, event } in events {
        if let Some((against, message)) = holder.contradicts(event) {
            violations.push(violation(&[against.unwrap_or(line), line], message));
        }
        match (event.event, event.token) {
            (EventKind::Granted, Some(token)) => holder = Holder::Lease { token, since: line },
            (EventKind::Released | EventKind::Expired, Some(_)) => {
                holder = Holder::Nobody { since: Some(line) };
            }
            _ => {}
        }
    }
}
