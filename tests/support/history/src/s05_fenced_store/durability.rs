//! Rule (e): an acknowledged write stays until a later one replaces it, and only written values are
//! read.
//!
//! The versions of a key are revisions of its resource, so they give the order of its writes and
//! reads. A read is wrong if it finds a version older than one that an earlier call saw. A read
//! that finds nothing has no version, so it has its own check.
//!
//! Rule (f) needs no times. A read with a token takes effect while the mark has this token. So it
//! comes after every accepted write of a smaller token, even if that write was answered later, and
//! before every write of a larger token.

use std::collections::BTreeMap;

use super::super::real_time::{self, Inversion, Step};
use super::super::running_max::RunningMax;
use super::{LogicalWrite, violation};
use crate::index::IndexedHistory;
use crate::record::{Entry, Mutation, Read, Record, Span};
use crate::report::Violation;

#[derive(Debug, Default)]
struct KeyHistory<'a> {
    /// The acknowledged writes that change the key, by revision.
    acknowledged: BTreeMap<u64, &'a LogicalWrite<'a>>,
    /// Writes that may have been applied.
    unknown: Vec<&'a LogicalWrite<'a>>,
    reads: Vec<(usize, &'a Read)>,
}

pub(super) fn check<'a>(
    index: &IndexedHistory<'a>,
    writes: &'a [LogicalWrite<'a>],
) -> Vec<Violation> {
    let mut keys: BTreeMap<(&str, &str, &str), KeyHistory<'_>> = BTreeMap::new();
    for line in &index.history.lines {
        if let Record::Read(read) = &line.record {
            let name = (read.store.as_str(), read.resource.as_str(), read.key.as_str());
            keys.entry(name).or_default().reads.push((line.number, read));
        }
    }
    for write in writes {
        for name in write.keys() {
            let Some(key) = keys.get_mut(&(write.store, write.resource, name)) else {
                continue;
            };
            match write.revision {
                Some(revision) => {
                    key.acknowledged.insert(revision, write);
                }
                None => key.unknown.push(write),
            }
        }
    }
    let mut violations = Vec::new();
    for ((_, resource, name), key) in &keys {
        key.check(&format!("{name} of {resource}"), name, &mut violations);
    }
    violations
}

impl KeyHistory<'_> {
    fn check(&self, title: &str, key: &str, violations: &mut Vec<Violation>) {
        let mut steps = Vec::new();
        for (revision, write) in &self.acknowledged {
            let (order, span, line) = (*revision, write.span, write.line);
            steps.push(Step { order, reads: false, span, line });
        }
        let versions = self.versions_by_token();
        for (line, read) in &self.reads {
            let Some(found) = read.outcome.ok() else { continue };
            let span = Span::new(read.invoked_ns, read.answered_ns, &read.outcome);
            let fenced_off = read.token.and_then(|token| versions.before(token.get()));
            let Some(entry) = &found.entry else {
                violations.extend(self.check_missing_key(title, key, (*line, span), fenced_off));
                continue;
            };
            violations.extend(check_token_order(title, (*line, read), entry, fenced_off));
            steps.push(Step { order: entry.version, reads: true, span, line: *line });
            match self.find_unacknowledged_write(key, entry, span) {
                Ok(Some(write)) => {
                    let (order, line) = (entry.version, write.line);
                    let span = Span { answered_ns: u64::MAX, ..write.span };
                    steps.push(Step { order, reads: false, span, line });
                }
                Ok(None) => {}
                Err(message) => violations.push(violation(&[*line], format!("{title} {message}"))),
            }
        }
        for Inversion { first, second } in real_time::inversions(steps) {
            let message = format!(
                "{title} had version {} in a call answered before the one with version {} was sent",
                second.order, first.order
            );
            violations.push(violation(&[first.line, second.line], message));
        }
    }

    /// The known versions of the key, each with the line that shows it. The index is keyed by token
    /// instead of by time.
    fn versions_by_token(&self) -> RunningMax<(u64, usize)> {
        let written = self.acknowledged.iter();
        let written = written.map(|(version, write)| (write.token.get(), (*version, write.line)));
        let found = self.reads.iter().filter_map(|(line, read)| {
            let entry = read.outcome.ok()?.entry.as_ref()?;
            Some((entry.token.get(), (entry.version, *line)))
        });
        RunningMax::new(written.chain(found).collect())
    }

    /// Finds the unacknowledged write that produced an entry. Returns `None` if an acknowledged
    /// write did, and an error if no write can have done so.
    fn find_unacknowledged_write(
        &self,
        key: &str,
        entry: &Entry,
        read: Span,
    ) -> Result<Option<&LogicalWrite<'_>>, String> {
        if let Some(write) = self.acknowledged.get(&entry.version) {
            return if wrote(write, key, entry) {
                Ok(None)
            } else {
                Err(format!("differs from the value of write {}", entry.version))
            };
        }
        let sent_before = |write: &&&LogicalWrite<'_>| write.span.invoked_ns <= read.answered_ns;
        let mut unknown = self.unknown.iter().filter(sent_before);
        match unknown.find(|write| wrote(write, key, entry)) {
            Some(write) => Ok(Some(write)),
            None => Err(format!("has a value of version {} that nobody wrote", entry.version)),
        }
    }

    /// Checks a read that found nothing. This is valid only if the last write before the read
    /// deleted the key, or if a later deletion may have taken effect in time. `fenced_off` is the
    /// last version written with a token below the read's token, with its line.
    fn check_missing_key(
        &self,
        title: &str,
        key: &str,
        (line, read): (usize, Span),
        fenced_off: Option<(u64, usize)>,
    ) -> Option<Violation> {
        let before =
            |(_, write): &(_, &&LogicalWrite<'_>)| write.span.answered_ns < read.invoked_ns;
        let last = self.acknowledged.iter().rfind(before);
        let (revision, written) = last.map(|(at, write)| (*at, write.line)).max(fenced_off)?;
        let later = self.acknowledged.range(revision..).map(|(_, write)| write);
        let mut candidates = later.chain(&self.unknown);
        let deleted = candidates.any(|write| {
            write.span.invoked_ns <= read.answered_ns
                && write.last_changes(key).any(|one| matches!(one, Mutation::Delete { .. }))
        });
        (!deleted).then(|| {
            let message = format!("{title} was missing after write {revision}");
            violation(&[written, line], message)
        })
    }
}

/// Checks rule (f) for a read that found an entry.
fn check_token_order(
    title: &str,
    (line, read): (usize, &Read),
    entry: &Entry,
    fenced_off: Option<(u64, usize)>,
) -> Option<Violation> {
    let token = read.token?;
    if entry.token > token {
        let message = format!("a read with token {token} found {title} with token {}", entry.token);
        return Some(violation(&[line], message));
    }
    let (version, written) = fenced_off.filter(|(version, _)| *version > entry.version)?;
    let message = format!(
        "a read with token {token} found version {} of {title}, but a smaller token wrote version \
         {version}",
        entry.version
    );
    Some(violation(&[written, line], message))
}

fn wrote(write: &LogicalWrite<'_>, key: &str, entry: &Entry) -> bool {
    let fits = |change: &Mutation| match change {
        Mutation::Put { value, .. } => *value == entry.value,
        Mutation::Append { value, .. } => entry.value.ends_with(value.as_str()),
        Mutation::Delete { .. } => false,
    };
    write.token == entry.token && write.last_changes(key).any(fits)
}
