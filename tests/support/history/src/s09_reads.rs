//! S9: a read shows the holder at its revision. The module `revision_order` checks that this
//! revision was current during the read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::index::IndexedHistory;
use super::lease_revisions::ResourceLeases;
use super::record::{EventKind, List, ListResult, Record, Token};
use super::report::{Property, Violation};
use super::watches::{EventLine, RevisionRange};

/// The state of one resource in one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReadView {
    revision: u64,
    token: Option<Token>,
    line: usize,
}

/// Compares reads with the known leases, with events, and with each other.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (resource, mut views) in views(index) {
        views.sort_unstable();
        if let Some(lease_revisions) = index.lease_revisions.get(resource) {
            check_against_leases(resource, lease_revisions, &views, &mut violations);
        }
        for watched_range in index.watches.watched_ranges(resource) {
            check_against_events(index, resource, watched_range, &views, &mut violations);
        }
        check_reads_agree(resource, &views, &mut violations);
    }
    violations
}

fn violation(lines: &[usize], message: String) -> Violation {
    Violation::new(Property::S9Reads, lines, message)
}

fn views<'a>(index: &IndexedHistory<'a>) -> BTreeMap<&'a str, Vec<ReadView>> {
    let mut views: BTreeMap<&str, Vec<ReadView>> = BTreeMap::new();
    for line in &index.history.lines {
        let number = line.number;
        let mut view = |resource, token, revision| {
            let view = ReadView { revision, token, line: number };
            views.entry(resource).or_default().push(view);
        };
        match &line.record {
            Record::Get(call) => {
                if let Some(seen) = call.outcome.ok()
                    && let Some(revision) = seen.revision
                {
                    view(call.resource.as_str(), seen.token, revision);
                }
            }
            Record::List(call) => {
                let Some(page) = call.outcome.ok() else { continue };
                let Some(revision) = page.revision else { continue };
                for held in &page.resources {
                    view(held.resource.as_str(), Some(held.token), revision);
                }
                for resource in listed_free(index, call, page) {
                    view(resource, None, revision);
                }
            }
            _ => {}
        }
    }
    views
}

/// Returns the resources that a list shows as free: those in the page's key range that it omits.
fn listed_free<'a>(index: &IndexedHistory<'a>, call: &List, page: &ListResult) -> Vec<&'a str> {
    let held: BTreeSet<&str> = page.resources.iter().map(|held| held.resource.as_str()).collect();
    let last = held.last().copied();
    let is_covered = |resource: &str| !page.more || last.is_some_and(|last| resource <= last);
    let start = call.prefix.as_str().max(call.after.as_str());
    let from_start =
        index.lease_revisions.range::<str, _>((Bound::Included(start), Bound::Unbounded));
    let names = from_start.map(|(resource, _)| *resource);
    let requested = names.take_while(|name| name.starts_with(&call.prefix) && is_covered(name));
    requested.filter(|name| *name > call.after.as_str() && !held.contains(name)).collect()
}

/// Compares each read with the last lease that was live at or before its revision. One comparison
/// is enough, because the leases of a resource follow each other in the order of their tokens.
fn check_against_leases(
    resource: &str,
    lease_revisions: &ResourceLeases,
    views: &[ReadView],
    violations: &mut Vec<Violation>,
) {
    let leases: Vec<_> = lease_revisions
        .iter()
        .filter_map(|(t, n)| Some((t, *n.revisions, n.revisions.live?)))
        .collect();
    for view in views {
        let before = leases.partition_point(|(_, _, (first, _))| first.0 <= view.revision);
        let Some((token, revisions, (first, last))) = before.checked_sub(1).map(|at| leases[at])
        else {
            continue;
        };
        let is_live = view.revision <= last.0;
        let has_ended = revisions.ended.is_some_and(|ended| ended.0 <= view.revision);
        let (lines, message) = match view.token {
            Some(seen) if seen < token => {
                let message = format!("after token {token} had been granted at {}", first.0);
                ([view.line, first.1], format!("token {seen} was read as the holder {message}"))
            }
            Some(seen) if seen == token && has_ended => {
                let ended = revisions.ended.unwrap_or(first);
                let message = format!("token {seen} was read as the holder after it ended");
                ([view.line, ended.1], format!("{message} at {}", ended.0))
            }
            Some(seen) if seen > token && is_live => {
                let message =
                    format!("token {seen} was read as the holder while token {token} was");
                ([view.line, last.1], message)
            }
            None if is_live => {
                let message = format!("it was read as free while token {token} was live");
                ([view.line, last.1], message)
            }
            _ => continue,
        };
        let message = format!("{resource} at revision {}: {message}", view.revision);
        violations.push(violation(&lines, message));
    }
    check_not_before_grant(resource, lease_revisions, views, violations);
}

/// A read must not show a lease at a revision before its grant.
fn check_not_before_grant(
    resource: &str,
    lease_revisions: &ResourceLeases,
    views: &[ReadView],
    violations: &mut Vec<Violation>,
) {
    let granted: BTreeMap<Token, (u64, usize)> = lease_revisions
        .iter()
        .filter_map(|(token, lease)| Some((token, lease.revisions.granted?)))
        .collect();
    for view in views {
        if let Some(granted) = view.token.and_then(|token| granted.get(&token))
            && view.revision < granted.0
        {
            let message = format!(
                "{resource} was read as held at revision {}, before the grant at {}",
                view.revision, granted.0
            );
            violations.push(violation(&[view.line, granted.1], message));
        }
    }
}

/// If a watch delivered every event, the holder at each revision is known.
fn check_against_events(
    index: &IndexedHistory<'_>,
    resource: &str,
    watched_range: RevisionRange,
    views: &[ReadView],
    violations: &mut Vec<Violation>,
) {
    let mut events = index.watches.events_in(resource, watched_range).peekable();
    // The current holder, if known. If the watch starts after the first revision, the holder is
    // unknown until a lease begins or ends.
    let mut holder = (watched_range.after == 0).then_some((None, None));
    for view in views.iter().filter(|view| watched_range.has(view.revision)) {
        while let Some(EventLine { line, event }) =
            events.next_if(|seen| seen.event.revision <= view.revision)
        {
            match (event.event, event.token) {
                (EventKind::Granted, token) => holder = Some((token, Some(line))),
                (EventKind::Released | EventKind::Expired, Some(_)) => {
                    holder = Some((None, Some(line)));
                }
                _ => {}
            }
        }
        let Some((token, since)) = holder.filter(|(token, _)| *token != view.token) else {
            continue;
        };
        let describe = |token: Option<Token>| match token {
            Some(token) => format!("held with token {token}"),
            None => "free".to_owned(),
        };
        let (read, seen) = (describe(view.token), describe(token));
        let revision = view.revision;
        let message =
            format!("{resource} at revision {revision}: it was read as {read} and was {seen}");
        violations.push(violation(&[view.line, since.unwrap_or(view.line)], message));
    }
}

/// In the order of revisions, tokens only increase, and reads of the same revision agree.
fn check_reads_agree(resource: &str, views: &[ReadView], violations: &mut Vec<Violation>) {
    let mut latest: Option<(Token, usize)> = None;
    let mut freed: Option<Token> = None;
    for pair in views.windows(2) {
        let (one, next) = (pair[0], pair[1]);
        if one.revision == next.revision && one.token != next.token {
            let message = format!("{resource} was read in two ways at revision {}", one.revision);
            violations.push(violation(&[one.line, next.line], message));
        }
    }
    for view in views {
        match (view.token, latest) {
            (Some(token), Some((before, line))) if token < before || freed == Some(token) => {
                let message = format!("{resource} went back to token {token} after it was over");
                violations.push(violation(&[line, view.line], message));
            }
            (Some(token), _) => latest = Some((token, view.line)),
            (None, Some((before, _))) => freed = Some(before),
            (None, None) => {}
        }
    }
}
