//! S5: a fenced store refuses exactly the stale requests, and keeps what it acknowledged.
//!
//! - (a) In the order of the resource's revisions, the accepted tokens of a resource never
//!   decrease.
//! - (b) After a token was accepted, no smaller token that is sent later is accepted.
//! - (c) If a request is refused as stale, a larger token or sequence was sent before. If the
//!   refusal's mark is not above the token, the token's lease was not live instead.
//! - (d) A token is accepted only on the resource for which it was granted.
//! - (e) An acknowledged write stays until a later write replaces it.
//! - (f) A read with a token finds every accepted write of a smaller token, and none of a larger
//!   token.

mod durability;
mod marks;
mod order;

use std::collections::HashMap;

use super::index::IndexedHistory;
use super::record::{Mutation, Record, Span, Token, Write};
use super::report::{Property, Violation};

/// Checks the rules (a) to (f).
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let writes = writes(index);
    let mut violations = order::check(&writes);
    violations.extend(marks::check(index));
    violations.extend(durability::check(index, &writes));
    violations
}

fn violation(lines: &[usize], message: String) -> Violation {
    Violation::new(Property::S5FencedStore, lines, message)
}

/// A write with all its attempts.
#[derive(Clone, Debug)]
pub(super) struct LogicalWrite<'a> {
    pub(super) store: &'a str,
    pub(super) resource: &'a str,
    pub(super) token: Token,
    pub(super) sequence: u64,
    /// The changes in each attempt of the write. A client must not reuse a sequence for other
    /// changes. If it does, any of them may have been applied.
    contents: Vec<&'a [Mutation]>,
    /// From the first attempt to the first acknowledgement.
    pub(super) span: Span,
    /// The resource's revision, if the write was acknowledged.
    pub(super) revision: Option<u64>,
    pub(super) line: usize,
}

/// All writes that were not refused. Writes with the sequence 0 are never retried, so each is
/// separate.
fn writes<'a>(index: &IndexedHistory<'a>) -> Vec<LogicalWrite<'a>> {
    let mut by_name: HashMap<(&str, &str, Token, u64, usize), LogicalWrite<'_>> = HashMap::new();
    for line in &index.history.lines {
        let Record::Write(attempt) = &line.record else { continue };
        if attempt.outcome.refused().is_some() {
            continue;
        }
        let unrepeated = if attempt.sequence == 0 { line.number } else { 0 };
        let name = (
            attempt.store.as_str(),
            attempt.resource.as_str(),
            attempt.token,
            attempt.sequence,
            unrepeated,
        );
        let write = by_name.entry(name).or_insert_with(|| first_sent(line.number, attempt));
        write.add(line.number, attempt);
    }
    let mut writes: Vec<LogicalWrite<'_>> = by_name.into_values().collect();
    writes.sort_unstable_by_key(|write| write.line);
    writes
}

fn first_sent(line: usize, attempt: &Write) -> LogicalWrite<'_> {
    LogicalWrite {
        store: &attempt.store,
        resource: &attempt.resource,
        token: attempt.token,
        sequence: attempt.sequence,
        contents: Vec::new(),
        span: Span { invoked_ns: u64::MAX, answered_ns: u64::MAX },
        revision: None,
        line,
    }
}

impl<'a> LogicalWrite<'a> {
    fn add(&mut self, line: usize, attempt: &'a Write) {
        if !self.contents.contains(&attempt.mutations.as_slice()) {
            self.contents.push(&attempt.mutations);
        }
        let span = Span::new(attempt.invoked_ns, attempt.answered_ns, &attempt.outcome);
        self.span.invoked_ns = self.span.invoked_ns.min(span.invoked_ns);
        if span.answered_ns < self.span.answered_ns {
            self.span.answered_ns = span.answered_ns;
            self.line = line;
        }
        self.revision = self.revision.or(attempt.outcome.ok().map(|written| written.revision));
    }

    /// The keys that the write may have changed.
    fn keys(&self) -> impl Iterator<Item = &'a str> {
        let mutations = self.contents.iter().flat_map(|content| content.iter());
        mutations.map(Mutation::key)
    }

    /// For each version of the write's content, the last change of this key.
    fn last_changes<'s>(&'s self, key: &'s str) -> impl Iterator<Item = &'a Mutation> + 's {
        let change = move |content: &&'a [Mutation]| content.iter().rfind(|one| one.key() == key);
        self.contents.iter().filter_map(change)
    }
}
