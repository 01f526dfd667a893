//! S7: a request id gets at most one token, and each (token, sequence) pair is written once.

use std::collections::HashMap;

use super::grants::TokenOccurrence;
use super::index::IndexedHistory;
use super::record::{Record, Token};
use super::report::{Property, Violation};

/// Checks claims by their request ids, and writes by their sequences.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut violations = check_claims(index);
    violations.extend(check_writes(index));
    violations
}

fn check_claims(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut first: HashMap<&str, &TokenOccurrence<'_>> = HashMap::new();
    let mut violations = Vec::new();
    for this in &index.occurrences {
        let Some(request) = this.request else { continue };
        let known = first.entry(request).or_insert(this);
        if known.token != this.token {
            let message = format!(
                "request {request} was granted twice, as token {} and as token {}",
                known.token, this.token
            );
            let lines = [known.line, this.line];
            violations.push(Violation::new(Property::S7Idempotence, &lines, message));
        }
    }
    violations
}

fn check_writes(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut first: HashMap<(&str, &str, Token, u64), (u64, usize)> = HashMap::new();
    let mut violations = Vec::new();
    for line in &index.history.lines {
        let Record::Write(write) = &line.record else { continue };
        if write.sequence == 0 {
            continue;
        }
        let name = (write.store.as_str(), write.resource.as_str(), write.token, write.sequence);
        let Some(written) = write.outcome.ok() else { continue };
        let (revision, earlier) = *first.entry(name).or_insert((written.revision, line.number));
        if revision != written.revision {
            let now = written.revision;
            let title = format!("({}, {}) on {}", write.token, write.sequence, write.resource);
            let message = format!("write {title} was applied twice, at {revision} and at {now}");
            let lines = [earlier, line.number];
            violations.push(Violation::new(Property::S7Idempotence, &lines, message));
        }
    }
    violations
}
