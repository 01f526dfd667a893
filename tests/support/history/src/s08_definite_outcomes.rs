//! S8: a refused request has no effect, and a successful request takes effect.

use std::collections::HashMap;

use super::index::IndexedHistory;
use super::lease_times::safe_validity_ns;
use super::record::{Cancel, EventKind, OutcomeKind, Record, Token};
use super::report::{Property, Violation};
use super::revision_order;

/// How long a cluster remembers the request id of an ended claim, by default. Later the id counts
/// as new.
const REQUEST_ID_RETENTION_NS: u64 = 60_000_000_000;

/// Checks refused, cancelled and successful requests, and the length of waits.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut violations = check_refused_claims(index);
    violations.extend(check_wait_durations(index));
    violations.extend(check_cancelled_claims(index));
    violations.extend(missing_events(index));
    violations
}

fn violation(lines: &[usize], message: String) -> Violation {
    Violation::new(Property::S8Definite, lines, message)
}

/// The refused attempts of one request id.
#[derive(Default)]
struct Refusals {
    /// The line of the last refusal. It rules out a grant only if all attempts were refused.
    only: Option<usize>,
    /// The time and the line of a `WAIT_OVER` refusal.
    wait_over: Option<(u64, usize)>,
    has_others: bool,
    last_sent_ns: u64,
}

/// A request id was never granted if all its attempts were refused, or if one was answered with
/// `WAIT_OVER`.
///
/// There are two exceptions. `ENDED` does not say whether the claim was granted before. If a client
/// library sent several attempts for one line, an earlier attempt may have been granted and then
/// cancelled.
fn check_refused_claims(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut by_request: HashMap<&str, Refusals> = HashMap::new();
    for line in &index.history.lines {
        let Record::Acquire(call) = &line.record else { continue };
        let refusals = by_request.entry(call.request_id.as_str()).or_default();
        refusals.last_sent_ns = refusals.last_sent_ns.max(call.invoked_ns);
        match call.outcome.refused().filter(|no| no.reason != "ENDED" && !call.retried) {
            None => refusals.has_others = true,
            Some(no) => {
                refusals.only = Some(line.number);
                if no.reason == "WAIT_OVER" {
                    refusals.wait_over = Some((call.answered_ns.unwrap_or(u64::MAX), line.number));
                }
            }
        }
    }
    let granted = index.grants.values().filter_map(|grant| {
        let request = grant.request?;
        let line = by_request.get(request)?.contradicts_a_grant()?;
        let message = format!("request {request} was refused and has token {}", grant.token);
        Some(violation(&[line, grant.known_line], message))
    });
    granted.collect()
}

impl Refusals {
    /// The line that proves that the id was never granted.
    fn contradicts_a_grant(&self) -> Option<usize> {
        let remembered =
            |answered: u64| self.last_sent_ns.saturating_sub(answered) < REQUEST_ID_RETENTION_NS;
        let wait_over = self.wait_over.filter(|(answered, _)| remembered(*answered));
        let only = self.only.filter(|_| !self.has_others);
        wait_over.map(|(_, line)| line).or(only)
    }
}

/// A claim that is refused with `WAIT_OVER` must have waited for the requested time.
fn check_wait_durations(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let cut_short = index.history.lines.iter().filter_map(|line| {
        let Record::Acquire(call) = &line.record else { return None };
        if !call.outcome.refuses("WAIT_OVER") {
            return None;
        }
        let (requested_ns, requested) = *index.requested.get(call.request_id.as_str())?;
        let waited_ns = call.answered_ns?.saturating_sub(requested_ns);
        (waited_ns < safe_validity_ns(call.wait_ms)).then(|| {
            let message = format!(
                "request {} asked to wait {} ms and got WAIT_OVER after {} ms",
                call.request_id,
                call.wait_ms,
                waited_ns / 1_000_000
            );
            violation(&[requested, line.number], message)
        })
    });
    cut_short.collect()
}

/// An id is not granted after its cancellation was answered, as long as the cluster remembers it.
fn check_cancelled_claims(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut cancelled: HashMap<&str, (usize, &Cancel)> = HashMap::new();
    for line in &index.history.lines {
        if let Record::Cancel(call) = &line.record
            && call.outcome.ok().is_some()
        {
            let known = cancelled.entry(call.request_id.as_str()).or_insert((line.number, call));
            if call.answered_ns < known.1.answered_ns {
                *known = (line.number, call);
            }
        }
    }
    let mut violations = Vec::new();
    for line in &index.history.lines {
        let request = match &line.record {
            Record::Acquire(call) if call.outcome.ok().is_some() => &call.request_id,
            Record::Event(event) if event.event == EventKind::Granted => &event.request_id,
            _ => continue,
        };
        let Some((cancel_line, cancel)) = cancelled.get(request.as_str()) else { continue };
        if is_after_cancel(&line.record, cancel) {
            let message = format!("request {request} was granted or queued after it was cancelled");
            violations.push(violation(&[*cancel_line, line.number], message));
        }
    }
    violations
}

fn is_after_cancel(record: &Record, cancel: &Cancel) -> bool {
    let answered = cancel.answered_ns.unwrap_or(u64::MAX);
    let revision = cancel.outcome.ok().and_then(|answer| answer.revision);
    match record {
        Record::Acquire(call) => {
            answered < call.invoked_ns && call.invoked_ns - answered < REQUEST_ID_RETENTION_NS
        }
        Record::Event(event) => {
            let remembered =
                event.received_ns.saturating_sub(cancel.invoked_ns) < REQUEST_ID_RETENTION_NS;
            remembered && revision.is_some_and(|revision| revision < event.revision)
        }
        _ => false,
    }
}

/// The largest revision in all responses and events up to each time, in order of time.
fn revisions_by_time(index: &IndexedHistory<'_>) -> Vec<(u64, u64)> {
    let answered = revision_order::steps(index).map(|step| (step.span.answered_ns, step.order));
    let mut reached: Vec<(u64, u64)> = answered.collect();
    reached.sort_unstable();
    let mut largest = 0;
    for (_, revision) in &mut reached {
        largest = largest.max(*revision);
        *revision = largest;
    }
    reached
}

/// Checks that a watch without gaps has an event for every acknowledged grant and release.
///
/// A grant can have a smaller revision than its response, because a node may learn of the grant
/// only through a renewal. But the grant is newer than every revision that was known before its
/// request.
fn missing_events(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let reached = revisions_by_time(index);
    let mut seen: HashMap<(Token, bool), u64> = HashMap::new();
    let mut messages: HashMap<&str, usize> = HashMap::new();
    for line in &index.history.lines {
        match &line.record {
            Record::Event(event) => {
                if let Some(token) = event.token {
                    let is_grant = event.event == EventKind::Granted;
                    seen.insert((token, is_grant), event.revision);
                }
            }
            Record::Acquire(call) => {
                let more = if call.retried { 2 } else { 1 };
                *messages.entry(call.request_id.as_str()).or_default() += more;
            }
            _ => {}
        }
    }
    let mut violations = Vec::new();
    for line in &index.history.lines {
        if line.record.outcome_kind() != Some(OutcomeKind::Ok) {
            continue;
        }
        let Some(effect) = effect(&line.record, &messages, &index.requested) else { continue };
        let watched_ranges = index.watches.watched_ranges(effect.resource);
        let watched_range =
            watched_ranges.into_iter().find(|watched_range| watched_range.has(effect.revision));
        let known_before = || {
            let requested_ns = effect.requested_ns?;
            let earlier = reached.partition_point(|(answered_ns, _)| *answered_ns < requested_ns);
            Some(reached[earlier.checked_sub(1)?].1)
        };
        let surely_within = watched_range.is_some_and(|watched_range| {
            effect.is_exact || watched_range.after <= known_before().unwrap_or_default()
        });
        if surely_within && !seen.contains_key(&(effect.token, effect.is_grant)) {
            let what = if effect.is_grant { "granted" } else { "released" };
            let message = format!(
                "token {} on {} was answered as {what} by revision {}, and the watch saw no such \
                 event",
                effect.token, effect.resource, effect.revision
            );
            violations.push(violation(&[line.number], message));
        }
    }
    violations
}

/// An effect that a response reports.
struct ReportedEffect<'a> {
    resource: &'a str,
    token: Token,
    is_grant: bool,
    revision: u64,
    /// Whether the effect has the revision of the response. Otherwise it may have an earlier one.
    is_exact: bool,
    /// When the claim was requested, if the effect is a grant.
    requested_ns: Option<u64>,
}

fn effect<'a>(
    record: &'a Record,
    messages: &HashMap<&str, usize>,
    requested: &HashMap<&str, (u64, usize)>,
) -> Option<ReportedEffect<'a>> {
    match record {
        Record::Acquire(call) => {
            let claim = call.outcome.ok()?;
            let (token, revision) = (claim.token?, claim.revision?);
            let request = call.request_id.as_str();
            let is_exact = call.wait_ms == 0 && messages.get(request) == Some(&1);
            let requested_ns = requested.get(request).map(|(requested_ns, _)| *requested_ns);
            Some(ReportedEffect {
                resource: &call.resource,
                token,
                is_grant: true,
                revision,
                is_exact,
                requested_ns,
            })
        }
        Record::Release(call) => {
            let answer = call.outcome.ok().filter(|answer| answer.was_held)?;
            let (token, revision) = (call.token, answer.revision?);
            let (is_exact, requested_ns) = (true, None);
            Some(ReportedEffect {
                resource: &call.resource,
                token,
                is_grant: false,
                revision,
                is_exact,
                requested_ns,
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::{History, Property, check};

    /// A history in which a waiting claim is granted, but the watch has no event for the grant.
    const UNSEEN_GRANT: &str = concat!(
        r#"{"kind":"acquire","client":"c","request_id":"01","resource":"r","#,
        r#""wait_ms":1500,"invoked_ns":200,"answered_ns":900,"outcome":{"ok":{"token":7,"#,
        r#""valid_for_ms":10,"revision":12}}}"#,
        "\n",
        r#"{"kind":"watched","client":"w","prefix":"","after_revision":10,"#,
        r#""through_revision":20}"#
    );

    fn breaks_s8(text: &str) -> bool {
        let history = History::read(text.as_bytes()).expect("a history");
        check(&history).breaks(Property::S8Definite)
    }

    #[test]
    fn a_grant_reported_by_a_lagging_node_may_predate_the_watch() {
        assert!(!breaks_s8(UNSEEN_GRANT));
    }

    #[test]
    fn a_grant_requested_during_a_watch_must_appear_in_the_watch() {
        let get = concat!(
            r#"{"kind":"get","client":"c","resource":"r","invoked_ns":100,"answered_ns":150,"#,
            r#""outcome":{"ok":{"revision":10}}}"#
        );
        assert!(breaks_s8(&format!("{get}\n{UNSEEN_GRANT}")));
    }
}
