//! Rule (e): an acknowledged write stays until a later one replaces it, and only written values are
//! read.
//!
//! The versions of a key are revisions of its resource, so they give the order of its writes and
//! reads. A read is wrong if it finds an older version than an earlier call. A read that finds
//! nothing has no version, so it has its own check.
//!
//! Rule (f) needs no times. A read with a token takes effect while the mark has this token. So it
//! comes after every accepted write of a smaller token, also if that write was answered later, and
//! before every write of a larger token.

use std::collections::BTreeMap;

use super::super::greedy::{self, Step, TurnedBack};
use super::super::highest::Highest;
use super::{Effort, violation};
use crate::evidence::Evidence;
use crate::record::{Entry, Mutation, Read, Record, Span};
use crate::report::Violation;

#[derive(Debug, Default)]
struct Key<'a> {
    /// The acknowledged writes that change the key, by revision.
    acknowledged: BTreeMap<u64, &'a Effort<'a>>,
    /// Writes that may have been applied.
    unknown: Vec<&'a Effort<'a>>,
    reads: Vec<(usize, &'a Read)>,
}

pub(super) fn check<'a>(evidence: &Evidence<'a>, efforts: &'a [Effort<'a>]) -> Vec<Violation> {
    let mut keys: BTreeMap<(&str, &str, &str), Key<'_>> = BTreeMap::new();
    for line in &evidence.history.lines {
        if let Record::Read(read) = &line.record {
            let name = (read.store.as_str(), read.resource.as_str(), read.key.as_str());
            keys.entry(name).or_default().reads.push((line.number, read));
        }
    }
    for effort in efforts {
        for name in effort.keys() {
            let Some(key) = keys.get_mut(&(effort.store, effort.resource, name)) else {
                continue;
            };
            match effort.revision {
                Some(revision) => {
                    key.acknowledged.insert(revision, effort);
                }
                None => key.unknown.push(effort),
            }
        }
    }
    let mut violations = Vec::new();
    for ((_, resource, name), key) in &keys {
        key.check(&format!("{name} of {resource}"), name, &mut violations);
    }
    violations
}

impl Key<'_> {
    fn check(&self, title: &str, key: &str, violations: &mut Vec<Violation>) {
        let mut steps = Vec::new();
        for (revision, effort) in &self.acknowledged {
            let (order, span, line) = (*revision, effort.span, effort.line);
            steps.push(Step { order, reads: false, span, line });
        }
        let versions = self.versions_by_token();
        for (line, read) in &self.reads {
            let Some(found) = read.outcome.ok() else { continue };
            let span = Span::new(read.invoked_ns, read.answered_ns, &read.outcome);
            let fenced_off = read.token.and_then(|token| versions.before(token.get()));
            let Some(entry) = &found.entry else {
                violations.extend(self.lost(title, key, (*line, span), fenced_off));
                continue;
            };
            violations.extend(out_of_token_order(title, (*line, read), entry, fenced_off));
            steps.push(Step { order: entry.version, reads: true, span, line: *line });
            match self.writer(key, entry, span) {
                Ok(Some(effort)) => {
                    let (order, line) = (entry.version, effort.line);
                    let span = Span { answered_ns: u64::MAX, ..effort.span };
                    steps.push(Step { order, reads: false, span, line });
                }
                Ok(None) => {}
                Err(story) => violations.push(violation(&[*line], format!("{title} {story}"))),
            }
        }
        for TurnedBack { first, second } in greedy::turned_back(steps) {
            let story = format!(
                "{title} had version {} in a call answered before the one with version {} was sent",
                second.order, first.order
            );
            violations.push(violation(&[first.line, second.line], story));
        }
    }

    /// The versions that the key certainly had, each with the line that shows it. Their tokens take
    /// the place of times.
    fn versions_by_token(&self) -> Highest<(u64, usize)> {
        let written = self.acknowledged.iter();
        let written =
            written.map(|(version, effort)| (effort.token.get(), (*version, effort.line)));
        let found = self.reads.iter().filter_map(|(line, read)| {
            let entry = read.outcome.ok()?.entry.as_ref()?;
            Some((entry.token.get(), (entry.version, *line)))
        });
        Highest::new(written.chain(found).collect())
    }

    /// Finds the unacknowledged write that produced an entry. Returns `None` if an acknowledged
    /// write did, and an error if no write can have done so.
    fn writer(&self, key: &str, entry: &Entry, read: Span) -> Result<Option<&Effort<'_>>, String> {
        if let Some(effort) = self.acknowledged.get(&entry.version) {
            return if wrote(effort, key, entry) {
                Ok(None)
            } else {
                Err(format!("does not read as write {} left it", entry.version))
            };
        }
        let sent_before = |effort: &&&Effort<'_>| effort.span.invoked_ns <= read.answered_ns;
        let mut unknown = self.unknown.iter().filter(sent_before);
        match unknown.find(|effort| wrote(effort, key, entry)) {
            Some(effort) => Ok(Some(effort)),
            None => Err(format!("has a value of version {} that nobody wrote", entry.version)),
        }
    }

    /// Checks a read that found nothing. Either the last write before it was a deletion, or a
    /// deletion may have come later. `fenced_off` is the last version under a smaller token than
    /// that of the read, with its line.
    fn lost(
        &self,
        title: &str,
        key: &str,
        (line, read): (usize, Span),
        fenced_off: Option<(u64, usize)>,
    ) -> Option<Violation> {
        let before = |(_, effort): &(_, &&Effort<'_>)| effort.span.answered_ns < read.invoked_ns;
        let last = self.acknowledged.iter().rfind(before);
        let (revision, written) = last.map(|(at, effort)| (*at, effort.line)).max(fenced_off)?;
        let later = self.acknowledged.range(revision..).map(|(_, effort)| effort);
        let mut candidates = later.chain(&self.unknown);
        let deleted = candidates.any(|effort| {
            effort.span.invoked_ns <= read.answered_ns
                && effort.last_changes(key).any(|one| matches!(one, Mutation::Delete { .. }))
        });
        (!deleted).then(|| {
            let story = format!("{title} was not there after write {revision}");
            violation(&[written, line], story)
        })
    }
}

/// Checks rule (f) for a read that found an entry.
fn out_of_token_order(
    title: &str,
    (line, read): (usize, &Read),
    entry: &Entry,
    fenced_off: Option<(u64, usize)>,
) -> Option<Violation> {
    let token = read.token?;
    if entry.token > token {
        let story = format!("a read with token {token} found {title} with token {}", entry.token);
        return Some(violation(&[line], story));
    }
    let (version, written) = fenced_off.filter(|(version, _)| *version > entry.version)?;
    let story = format!(
        "a read with token {token} found version {} of {title}, but a smaller token wrote version \
         {version}",
        entry.version
    );
    Some(violation(&[written, line], story))
}

fn wrote(effort: &Effort<'_>, key: &str, entry: &Entry) -> bool {
    let fits = |change: &Mutation| match change {
        Mutation::Put { value, .. } => *value == entry.value,
        Mutation::Append { value, .. } => entry.value.ends_with(value.as_str()),
        Mutation::Delete { .. } => false,
    };
    effort.token == entry.token && effort.last_changes(key).any(fits)
}
