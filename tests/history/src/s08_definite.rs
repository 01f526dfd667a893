//! S8: a refused request has no effect, and a successful one has.

use std::collections::HashMap;

use super::evidence::Evidence;
use super::record::{Cancel, EventKind, Fate, Record, Token};
use super::report::{Property, Violation};
use super::revision_order;
use super::tenures::surely_valid_ns;

/// How long a cluster remembers the request id of an ended claim, by default. Later the id counts
/// as new.
const REQUEST_MEMORY_NS: u64 = 60_000_000_000;

/// Checks refused, cancelled and successful requests, and the length of waits.
pub(crate) fn check(evidence: &Evidence<'_>) -> Vec<Violation> {
    let mut violations = refused_claims(evidence);
    violations.extend(waits_cut_short(evidence));
    violations.extend(cancelled_claims(evidence));
    violations.extend(unseen_effects(evidence));
    violations
}

fn violation(lines: &[usize], story: String) -> Violation {
    Violation::new(Property::S8Definite, lines, story)
}

/// The refused attempts of one request id.
#[derive(Default)]
struct Refusals {
    /// The last refusal. It is a proof only if there were no other outcomes.
    only: Option<usize>,
    /// The time and the line of an answer that the wait is over.
    wait_over: Option<(u64, usize)>,
    has_others: bool,
    last_sent_ns: u64,
}

/// A request id was never granted if all its attempts were refused, or if one was answered with
/// `WAIT_OVER`.
///
/// There are two exceptions. `ENDED` does not say whether the claim was granted before. A client
/// library that sent several messages may have cancelled a lease that one of them received.
fn refused_claims(evidence: &Evidence<'_>) -> Vec<Violation> {
    let mut by_request: HashMap<&str, Refusals> = HashMap::new();
    for line in &evidence.history.lines {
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
    let granted = evidence.grants.values().filter_map(|grant| {
        let request = grant.request?;
        let line = by_request.get(request)?.contradicts_a_grant()?;
        let story = format!("request {request} was refused and has token {}", grant.token);
        Some(violation(&[line, grant.known_line], story))
    });
    granted.collect()
}

impl Refusals {
    /// The line that proves that the id was never granted.
    fn contradicts_a_grant(&self) -> Option<usize> {
        let remembered =
            |answered: u64| self.last_sent_ns.saturating_sub(answered) < REQUEST_MEMORY_NS;
        let wait_over = self.wait_over.filter(|(answered, _)| remembered(*answered));
        let only = self.only.filter(|_| !self.has_others);
        wait_over.map(|(_, line)| line).or(only)
    }
}

/// A claim that is refused with `WAIT_OVER` must have waited for the requested time.
fn waits_cut_short(evidence: &Evidence<'_>) -> Vec<Violation> {
    let cut_short = evidence.history.lines.iter().filter_map(|line| {
        let Record::Acquire(call) = &line.record else { return None };
        if !call.outcome.refuses("WAIT_OVER") {
            return None;
        }
        let (asked_ns, asked) = *evidence.asked.get(call.request_id.as_str())?;
        let waited_ns = call.answered_ns?.saturating_sub(asked_ns);
        (waited_ns < surely_valid_ns(call.wait_ms)).then(|| {
            let story = format!(
                "request {} asked to wait {} ms and was sent away after {} ms",
                call.request_id,
                call.wait_ms,
                waited_ns / 1_000_000
            );
            violation(&[asked, line.number], story)
        })
    });
    cut_short.collect()
}

/// An id is not granted after its cancellation was answered, as long as the cluster remembers it.
fn cancelled_claims(evidence: &Evidence<'_>) -> Vec<Violation> {
    let mut cancelled: HashMap<&str, (usize, &Cancel)> = HashMap::new();
    for line in &evidence.history.lines {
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
    for line in &evidence.history.lines {
        let request = match &line.record {
            Record::Acquire(call) if call.outcome.ok().is_some() => &call.request_id,
            Record::Event(event) if event.event == EventKind::Granted => &event.request_id,
            _ => continue,
        };
        let Some((cancel_line, cancel)) = cancelled.get(request.as_str()) else { continue };
        if came_later(&line.record, cancel) {
            let story = format!("request {request} was granted or queued after it was cancelled");
            violations.push(violation(&[*cancel_line, line.number], story));
        }
    }
    violations
}

fn came_later(record: &Record, cancel: &Cancel) -> bool {
    let answered = cancel.answered_ns.unwrap_or(u64::MAX);
    let revision = cancel.outcome.ok().and_then(|answer| answer.revision);
    match record {
        Record::Acquire(call) => {
            answered < call.invoked_ns && call.invoked_ns - answered < REQUEST_MEMORY_NS
        }
        Record::Event(event) => {
            let remembered =
                event.received_ns.saturating_sub(cancel.invoked_ns) < REQUEST_MEMORY_NS;
            remembered && revision.is_some_and(|revision| revision < event.revision)
        }
        _ => false,
    }
}

/// The largest revision in all answers and events up to each time, in order of time.
fn revisions_by_time(evidence: &Evidence<'_>) -> Vec<(u64, u64)> {
    let answered = revision_order::steps(evidence).map(|step| (step.span.answered_ns, step.order));
    let mut reached: Vec<(u64, u64)> = answered.collect();
    reached.sort_unstable();
    let mut largest = 0;
    for (_, revision) in &mut reached {
        largest = largest.max(*revision);
        *revision = largest;
    }
    reached
}

/// If a watch delivered every event, it delivered every answered grant and release.
///
/// A grant can be older than the revision of its answer, because a node may learn of it only by a
/// renewal. But it is newer than every revision that was known before its claim was asked for.
fn unseen_effects(evidence: &Evidence<'_>) -> Vec<Violation> {
    let reached = revisions_by_time(evidence);
    let mut seen: HashMap<(Token, bool), u64> = HashMap::new();
    let mut messages: HashMap<&str, usize> = HashMap::new();
    for line in &evidence.history.lines {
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
    for line in &evidence.history.lines {
        if line.record.fate() != Some(Fate::Ok) {
            continue;
        }
        let Some(told) = told(&line.record, &messages, &evidence.asked) else { continue };
        let stretches = evidence.watches.stretches(told.resource);
        let stretch = stretches.into_iter().find(|stretch| stretch.has(told.revision));
        let known_before = || {
            let asked_ns = told.asked_ns?;
            let earlier = reached.partition_point(|(answered_ns, _)| *answered_ns < asked_ns);
            Some(reached[earlier.checked_sub(1)?].1)
        };
        let surely_within = stretch.is_some_and(|stretch| {
            told.at_once || stretch.after <= known_before().unwrap_or_default()
        });
        if surely_within && !seen.contains_key(&(told.token, told.is_grant)) {
            let what = if told.is_grant { "granted" } else { "released" };
            let story = format!(
                "token {} on {} was answered as {what} by revision {}, and the watch saw no such \
                 event",
                told.token, told.resource, told.revision
            );
            violations.push(violation(&[line.number], story));
        }
    }
    violations
}

/// An effect that an answer reports.
struct Told<'a> {
    resource: &'a str,
    token: Token,
    is_grant: bool,
    revision: u64,
    /// Whether the effect has the revision of the answer. Otherwise it may have an earlier one.
    at_once: bool,
    /// When the claim was asked for, if the effect is a grant.
    asked_ns: Option<u64>,
}

fn told<'a>(
    record: &'a Record,
    messages: &HashMap<&str, usize>,
    asked: &HashMap<&str, (u64, usize)>,
) -> Option<Told<'a>> {
    match record {
        Record::Acquire(call) => {
            let claim = call.outcome.ok()?;
            let (token, revision) = (claim.token?, claim.revision?);
            let request = call.request_id.as_str();
            let at_once = call.wait_ms == 0 && messages.get(request) == Some(&1);
            let asked_ns = asked.get(request).map(|(asked_ns, _)| *asked_ns);
            Some(Told {
                resource: &call.resource,
                token,
                is_grant: true,
                revision,
                at_once,
                asked_ns,
            })
        }
        Record::Release(call) => {
            let answer = call.outcome.ok().filter(|answer| answer.was_held)?;
            let (token, revision) = (call.token, answer.revision?);
            let (at_once, asked_ns) = (true, None);
            Some(Told {
                resource: &call.resource,
                token,
                is_grant: false,
                revision,
                at_once,
                asked_ns,
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::{History, Property, check};

    /// A waiting claim that was granted, and a watch without an event of the grant.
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
    fn a_grant_that_its_node_learned_of_late_may_be_older_than_the_watch() {
        assert!(!breaks_s8(UNSEEN_GRANT));
    }

    #[test]
    fn a_grant_that_was_asked_for_during_the_watch_must_be_in_it() {
        let get = concat!(
            r#"{"kind":"get","client":"c","resource":"r","invoked_ns":100,"answered_ns":150,"#,
            r#""outcome":{"ok":{"revision":10}}}"#
        );
        assert!(breaks_s8(&format!("{get}\n{UNSEEN_GRANT}")));
    }
}
