//! S2, S3 and S4 for resources with shared leases, slots or lock-delays.
//!
//! The checks in `s03_exclusion`, `s04_beliefs` and `s09_reads` assume that each lease ends before
//! the next one begins, so they skip these resources. The checks here compare each lease with the
//! leases that overlap it. This takes O(n k) for n lines and k concurrent leases.

use std::collections::{BTreeMap, BTreeSet};

use super::History;
use super::index::IndexedHistory;
use super::lease_times::safe_validity_ns;
use super::record::{Belief, ClaimOptions, EventKind, Outcome, Record, Token};
use super::report::{Property, Violation};
use super::watches::EventLine;

fn resources_with_options(history: &History) -> BTreeSet<&str> {
    let claims = history.lines.iter().filter_map(|line| match &line.record {
        Record::Acquire(call) => Some((&call.resource, call.terms)),
        Record::Event(event) => Some((&event.resource, event.terms)),
        Record::Belief(belief) => Some((&belief.resource, belief.terms)),
        _ => None,
    });
    claims.filter(|(_, terms)| !terms.is_default()).map(|(name, _)| name.as_str()).collect()
}

/// Filters the history down to the resources that have only exclusive leases without lock-delay.
/// Returns `None` if the history has no other resources.
pub(super) fn exclusive_only(history: &History) -> Option<History> {
    let special = resources_with_options(history);
    special.first()?;
    let is_plain = |resource: &str| !special.contains(resource);
    let lines = history.lines.iter().filter(|line| match &line.record {
        Record::Acquire(call) => is_plain(&call.resource),
        Record::Renew(call) => is_plain(&call.resource),
        Record::Release(call) => is_plain(&call.resource),
        Record::Cancel(call) => is_plain(&call.resource),
        Record::Get(call) => is_plain(&call.resource),
        Record::Event(event) => is_plain(&event.resource),
        Record::Belief(belief) => is_plain(&belief.resource),
        Record::List(_) | Record::Watched(_) => true,
        Record::Write(_) | Record::Read(_) | Record::Increment(_) | Record::Total(_) => false,
    });
    let mut lines: Vec<_> = lines.cloned().collect();
    for line in &mut lines {
        if let Record::List(call) = &mut line.record
            && let Outcome::Ok(page) = &mut call.outcome
        {
            page.resources.retain(|held| is_plain(&held.resource));
        }
    }
    Some(History { lines })
}

/// A lease of any kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The token with which the lease was granted.
    pub token: Token,
    /// The options of the lease's claim.
    pub terms: ClaimOptions,
}

impl Lease {
    /// Returns why this lease conflicts with the `held` leases, or `None` if it can be granted.
    pub fn conflict(&self, held: impl Iterator<Item = Self>) -> Option<String> {
        let Self { token, terms } = self;
        let mut count = 0;
        for other in held {
            if terms.excludes(&other.terms) {
                return Some(format!(
                    "token {token} was granted while the conflicting token {} was held",
                    other.token
                ));
            }
            if terms.shared && other.token != *token {
                return Some(format!(
                    "concurrent readers have the tokens {} and {token}",
                    other.token
                ));
            }
            count += 1;
        }
        match (terms.slot, terms.slots) {
            (None, None) => None,
            (Some(slot), Some(slots)) if slot.max(count) < slots => None,
            (slot, slots) => Some(format!("slot {slot:?} of {slots:?} with {count} other holders")),
        }
    }
}

pub(super) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let resources = resources_with_options(index.history);
    let mut beliefs: BTreeMap<_, _> =
        resources.into_iter().map(|name| (name, Vec::new())).collect();
    for line in &index.history.lines {
        if let Record::Belief(belief) = &line.record
            && let Some(beliefs) = beliefs.get_mut(belief.resource.as_str())
            && belief.from_ns < belief.until_ns
        {
            beliefs.push((line.number, belief));
        }
    }
    let mut violations = mismatched_responses(index.history);
    for (resource, beliefs) in beliefs {
        for watched_range in index.watches.watched_ranges(resource) {
            replay(index.watches.events_in(resource, watched_range), &mut violations);
        }
        compare_beliefs(beliefs, &mut violations);
    }
    violations
}

/// Checks that each claim is granted with the requested kind, and that its response and its event
/// name the same slot.
fn mismatched_responses(history: &History) -> Vec<Violation> {
    let grants = history.lines.iter().filter_map(|line| match &line.record {
        Record::Event(event) if event.event == EventKind::Granted => {
            Some(((event.request_id.as_str(), event.token?), (line.number, event.terms)))
        }
        _ => None,
    });
    let grants: BTreeMap<_, _> = grants.collect();
    let differing = history.lines.iter().filter_map(|line| {
        let Record::Acquire(call) = &line.record else { return None };
        let (request, claim) = (call.request_id.as_str(), call.outcome.ok()?);
        let (event, granted) = *grants.get(&(request, claim.token?))?;
        let answered =
            ClaimOptions { slot: claim.slot, lock_delay_ms: granted.lock_delay_ms, ..call.terms };
        (answered != granted).then(|| {
            let message =
                format!("request {request} was answered as {answered:?}, but is {granted:?}");
            Violation::new(Property::S3Exclusion, &[event, line.number], message)
        })
    });
    differing.collect()
}

/// Checks each grant against the leases that are known to be held, and against the grant before it.
fn replay<'a>(events: impl Iterator<Item = EventLine<'a>>, violations: &mut Vec<Violation>) {
    let mut held: BTreeMap<&str, Lease> = BTreeMap::new();
    let mut last = None;
    for EventLine { line, event } in events {
        let Some(token) = event.token else { continue };
        if event.event != EventKind::Granted {
            held.remove(event.request_id.as_str());
            continue;
        }
        let lease = Lease { token, terms: event.terms };
        if let Some(conflict) = lease.conflict(held.values().copied()) {
            let message = format!("{} at revision {}: {conflict}", event.resource, event.revision);
            violations.push(Violation::new(Property::S3Exclusion, &[line], message));
        }
        violations.extend(check_token_order(last.replace((line, lease)), (line, lease)));
        held.insert(&event.request_id, lease);
    }
}

/// Checks that tokens increase. Only consecutive shared leases may have the same token.
fn check_token_order(
    last: Option<(usize, Lease)>,
    (line, lease): (usize, Lease),
) -> Option<Violation> {
    let (earlier, last) = last?;
    let is_same_group = lease.token == last.token && lease.terms.shared && last.terms.shared;
    (lease.token <= last.token && !is_same_group).then(|| {
        let message =
            format!("a lease with token {} came after one with {}", lease.token, last.token);
        Violation::new(Property::S2RealTime, &[earlier, line], message)
    })
}

fn compare_beliefs(mut beliefs: Vec<(usize, &Belief)>, violations: &mut Vec<Violation>) {
    beliefs.sort_by_key(|(_, belief)| belief.from_ns);
    let lease = |belief: &Belief| Lease { token: belief.token, terms: belief.terms };
    // The leases that clients still rely on, or that are still in their lock-delay.
    let mut open: Vec<(usize, &Belief)> = Vec::new();
    let mut last_of_slot = BTreeMap::new();
    for (line, belief) in beliefs {
        let mut report = |lines: &[usize], what: &str| {
            let message = format!("{} relied on {}: {what}", belief.client, belief.resource);
            violations.push(Violation::new(Property::S4Beliefs, lines, message));
        };
        open.retain(|(_, old)| {
            belief.from_ns < old.until_ns.saturating_add(safe_validity_ns(old.terms.lock_delay_ms))
        });
        for (earlier, old) in &open {
            let is_over = old.until_ns <= belief.from_ns;
            if old.terms.excludes(&belief.terms) {
                let what = if is_over { "lock-delay" } else { "lease" };
                report(&[*earlier, line], &format!("conflicts with the {what} of {}", old.client));
            } else if !is_over && belief.terms.shared && old.token != belief.token {
                report(&[*earlier, line], "a concurrent reader had a different token");
            }
        }
        // Checks that the slot number is below n. Slots are distinct, so at most n are held.
        if let Some(conflict) = lease(belief).conflict(std::iter::empty()) {
            report(&[line], &conflict);
        }
        let this = (line, lease(belief));
        if let Some(found) = check_token_order(last_of_slot.insert(belief.terms.slot, this), this) {
            report(&found.lines, &found.message);
        }
        open.push((line, belief));
    }
}

#[cfg(test)]
mod tests {
    use super::Property::{self, S2RealTime, S3Exclusion, S4Beliefs, S10Fifo};
    use crate::{History, check};

    const WRITER: &str = "{}";
    const READER: &str = r#"{"shared":true}"#;

    fn slot(number: u32, of: u32) -> String {
        format!(r#"{{"slot":{number},"slots":{of}}}"#)
    }

    fn violated_properties(lines: &[String]) -> Vec<Property> {
        let watched = concat!(
            r#"{"kind":"watched","client":"w","prefix":"","#,
            r#""after_revision":1,"through_revision":9}"#
        );
        let text = format!("{watched}\n{}", lines.join("\n"));
        let report = check(&History::read(text.as_bytes()).expect("a history"));
        Property::ALL.into_iter().filter(|property| report.breaks(*property)).collect()
    }

    fn event(revision: u64, request: &str, what: &str, token: &str, terms: &str) -> String {
        format!(
            r#"{{"kind":"event","client":"w","resource":"r","request_id":"{request}",
            "event":"{what}","token":{token},"terms":{terms},"revision":{revision},
            "received_ns":{revision}0}}"#
        )
        .replace('\n', "")
    }

    /// Returns a `belief` line for an interval of 10 ms.
    fn belief(from_ms: u64, token: &str, terms: &str) -> String {
        let (from, until) = (from_ms * 1_000_000, (from_ms + 10) * 1_000_000);
        format!(
            r#"{{"kind":"belief","client":"c","resource":"r","token":{token},"terms":{terms},
            "from_ns":{from},"until_ns":{until}}}"#
        )
        .replace('\n', "")
    }

    #[test]
    fn conflicting_leases_are_detected_in_both_server_events_and_client_records() {
        for (first, second, token, is_allowed) in [
            (READER, READER, "1", true),
            (READER, READER, "2", false),
            (READER, WRITER, "2", false),
            (WRITER, READER, "2", false),
            (&slot(0, 2), &slot(1, 2), "2", true),
            (&slot(0, 2), &slot(0, 2), "2", false),
            (&slot(0, 2), &slot(2, 2), "2", false),
            (&slot(0, 2), WRITER, "2", false),
        ] {
            let expected = |property| Vec::from_iter((!is_allowed).then_some(property));
            let events =
                [event(2, "a", "granted", "1", first), event(3, "b", "granted", token, second)];
            assert_eq!(violated_properties(&events), expected(S3Exclusion), "{first} {second}");
            let beliefs = [belief(0, "1", first), belief(5, token, second)];
            assert_eq!(violated_properties(&beliefs), expected(S4Beliefs), "{first} {second}");
        }
    }

    #[test]
    fn a_response_must_match_the_lease_kind_and_slot_of_its_event() {
        let history = |terms: &str, answer: &str| {
            let acquire = format!(
                r#"{{"kind":"acquire","client":"c","request_id":"a","resource":"r",
                "terms":{terms},"invoked_ns":1,"answered_ns":9,"outcome":{{"ok":{answer}}}}}"#
            )
            .replace('\n', "");
            violated_properties(&[acquire, event(2, "a", "granted", "1", &slot(1, 2))])
        };
        assert_eq!(history(r#"{"slots":2}"#, r#"{"token":1,"slot":1}"#), []);
        assert_eq!(history(r#"{"slots":2}"#, r#"{"token":1,"slot":0}"#), [S3Exclusion]);
        assert_eq!(history(r#"{"slots":2}"#, r#"{"token":1}"#), [S3Exclusion]);
        assert_eq!(history(r#"{"slots":3}"#, r#"{"token":1,"slot":1}"#), [S3Exclusion]);
    }

    #[test]
    fn a_writer_needs_a_larger_token_than_the_readers_before_it() {
        let history = |token| {
            [
                event(2, "a", "granted", "5", READER),
                event(3, "a", "released", "5", READER),
                event(4, "b", "granted", token, WRITER),
            ]
        };
        assert_eq!(violated_properties(&history("6")), []);
        assert_eq!(violated_properties(&history("5")), [S2RealTime]);
        assert_eq!(
            violated_properties(&[belief(0, "5", READER), belief(20, "5", WRITER)]),
            [S4Beliefs]
        );
    }

    #[test]
    fn a_grant_during_a_lock_delay_is_a_violation() {
        let history = |at| [belief(0, "1", r#"{"lock_delay_ms":100}"#), belief(at, "2", WRITER)];
        assert_eq!(violated_properties(&history(110)), []);
        assert_eq!(violated_properties(&history(100)), [S4Beliefs]);
    }

    #[test]
    fn a_reader_that_overtakes_a_waiting_writer_is_a_violation() {
        let history = |requested_ns: u64| {
            [
                event(2, "a", "granted", "1", READER),
                event(3, "b", "queued", "null", WRITER),
                format!(
                    r#"{{"kind":"acquire","client":"c","request_id":"c","resource":"r",
                    "terms":{READER},"invoked_ns":{requested_ns},"outcome":"unknown"}}"#
                )
                .replace('\n', ""),
                event(4, "c", "granted", "1", READER),
            ]
        };
        assert_eq!(
            violated_properties(&history(1)),
            [],
            "it may have waited since before the watch"
        );
        assert_eq!(violated_properties(&history(35)), [S10Fifo]);
    }
}
