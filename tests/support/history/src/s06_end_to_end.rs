//! S6: a counter has every acknowledged increment once, and each increment with an unknown outcome
//! at most once.

use std::collections::BTreeMap;

use super::index::IndexedHistory;
use super::record::{OutcomeKind, Record, Total};
use super::report::{Property, Violation};

type Increments<'a> = BTreeMap<&'a str, (OutcomeKind, usize)>;

/// Compares each final value with the increments of its counter.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut counters: BTreeMap<&str, Increments<'_>> = BTreeMap::new();
    for line in &index.history.lines {
        if let (Record::Increment(one), Some(outcome_kind)) =
            (&line.record, line.record.outcome_kind())
        {
            let increments = counters.entry(one.counter.as_str()).or_default();
            increments.insert(one.id.as_str(), (outcome_kind, line.number));
        }
    }
    let none = Increments::new();
    let mut violations = Vec::new();
    for line in &index.history.lines {
        if let Record::Total(total) = &line.record {
            let increments = counters.get(total.counter.as_str()).unwrap_or(&none);
            check_value(line.number, total, increments, &mut violations);
            check_ids(line.number, total, increments, &mut violations);
        }
    }
    violations
}

fn violation(lines: &[usize], message: String) -> Violation {
    Violation::new(Property::S6EndToEnd, lines, message)
}

fn check_value(
    line: usize,
    total: &Total,
    increments: &Increments<'_>,
    violations: &mut Vec<Violation>,
) {
    let count =
        |outcome_kind| increments.values().filter(|(each, _)| *each == outcome_kind).count() as u64;
    let (least, unknown) = (count(OutcomeKind::Ok), count(OutcomeKind::Unknown));
    if !(least..=least + unknown).contains(&total.value) {
        let message = format!(
            "{} is {} after {least} acknowledged increments and {unknown} unknown ones",
            total.counter, total.value
        );
        violations.push(violation(&[line], message));
    }
}

fn check_ids(
    line: usize,
    total: &Total,
    increments: &Increments<'_>,
    violations: &mut Vec<Violation>,
) {
    let Some(ids) = &total.ids else { return };
    let counter = &total.counter;
    let mut times: BTreeMap<&str, u64> = BTreeMap::new();
    for id in ids {
        *times.entry(id).or_default() += 1;
    }
    for (id, times) in &times {
        match increments.get(id) {
            None => {
                let message = format!("increment {id} is in {counter} but was never sent");
                violations.push(violation(&[line], message));
            }
            Some((OutcomeKind::Refused, made)) => {
                let message = format!("increment {id} was refused and is in {counter}");
                violations.push(violation(&[*made, line], message));
            }
            Some((_, made)) if *times > 1 => {
                let message = format!("increment {id} occurs {times} times in {counter}");
                violations.push(violation(&[*made, line], message));
            }
            Some(_) => {}
        }
    }
    for (id, (outcome_kind, made)) in increments {
        if *outcome_kind == OutcomeKind::Ok && !times.contains_key(id) {
            let message = format!("increment {id} was acknowledged and is not in {counter}");
            violations.push(violation(&[*made, line], message));
        }
    }
}
