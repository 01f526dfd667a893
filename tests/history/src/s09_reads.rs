//! S9: a read shows the holder at its revision. The check of the revision order proves that this
//! revision was current during the read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::evidence::Evidence;
use super::lives::Lives;
use super::record::{EventKind, List, Listed, Record, Token};
use super::report::{Property, Violation};
use super::watches::{SeenEvent, Stretch};

/// The state of one resource in one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct View {
    revision: u64,
    token: Option<Token>,
    line: usize,
}

/// Compares reads with the known leases, with events, and with each other.
pub(crate) fn check(evidence: &Evidence<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (resource, mut views) in views(evidence) {
        views.sort_unstable();
        if let Some(lives) = evidence.lives.get(resource) {
            against_leases(resource, lives, &views, &mut violations);
        }
        for stretch in evidence.watches.stretches(resource) {
            against_events(evidence, resource, stretch, &views, &mut violations);
        }
        against_each_other(resource, &views, &mut violations);
    }
    violations
}

fn violation(lines: &[usize], story: String) -> Violation {
    Violation::new(Property::S9Reads, lines, story)
}

fn views<'a>(evidence: &Evidence<'a>) -> BTreeMap<&'a str, Vec<View>> {
    let mut views: BTreeMap<&str, Vec<View>> = BTreeMap::new();
    for line in &evidence.history.lines {
        let number = line.number;
        let mut view = |resource, token, revision| {
            let view = View { revision, token, line: number };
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
                for resource in listed_free(evidence, call, page) {
                    view(resource, None, revision);
                }
            }
            _ => {}
        }
    }
    views
}

/// The resources that were free, because they belong to the page but are not on it.
fn listed_free<'a>(evidence: &Evidence<'a>, call: &List, page: &Listed) -> Vec<&'a str> {
    let held: BTreeSet<&str> = page.resources.iter().map(|held| held.resource.as_str()).collect();
    let last = held.last().copied();
    let is_covered = |resource: &str| !page.more || last.is_some_and(|last| resource <= last);
    let start = call.prefix.as_str().max(call.after.as_str());
    let from_start = evidence.lives.range::<str, _>((Bound::Included(start), Bound::Unbounded));
    let names = from_start.map(|(resource, _)| *resource);
    let asked = names.take_while(|name| name.starts_with(&call.prefix) && is_covered(name));
    asked.filter(|name| *name > call.after.as_str() && !held.contains(name)).collect()
}

/// Compares each read with the last lease that was live at or before its revision. One comparison
/// is enough, because the leases of a resource follow each other in the order of their tokens.
fn against_leases(resource: &str, lives: &Lives, views: &[View], violations: &mut Vec<Violation>) {
    let leases: Vec<_> =
        lives.iter().filter_map(|(t, n)| Some((t, *n.life, n.life.live?))).collect();
    for view in views {
        let before = leases.partition_point(|(_, _, (first, _))| first.0 <= view.revision);
        let Some((token, life, (first, last))) = before.checked_sub(1).map(|at| leases[at]) else {
            continue;
        };
        let is_live = view.revision <= last.0;
        let has_ended = life.ended.is_some_and(|ended| ended.0 <= view.revision);
        let (lines, story) = match view.token {
            Some(seen) if seen < token => {
                let story = format!("after token {token} had been granted at {}", first.0);
                ([view.line, first.1], format!("token {seen} was read as the holder {story}"))
            }
            Some(seen) if seen == token && has_ended => {
                let ended = life.ended.map_or(first, |ended| ended);
                let story = format!("token {seen} was read as the holder after it ended");
                ([view.line, ended.1], format!("{story} at {}", ended.0))
            }
            Some(seen) if seen > token && is_live => {
                let story = format!("token {seen} was read as the holder while token {token} was");
                ([view.line, last.1], story)
            }
            None if is_live => {
                let story = format!("it was read as free while token {token} was live");
                ([view.line, last.1], story)
            }
            _ => continue,
        };
        let story = format!("{resource} at revision {}: {story}", view.revision);
        violations.push(violation(&lines, story));
    }
    too_early(resource, lives, views, violations);
}

/// A read must not show a lease at a revision before its grant.
fn too_early(resource: &str, lives: &Lives, views: &[View], violations: &mut Vec<Violation>) {
    let granted: BTreeMap<Token, (u64, usize)> =
        lives.iter().filter_map(|(token, around)| Some((token, around.life.granted?))).collect();
    for view in views {
        if let Some(granted) = view.token.and_then(|token| granted.get(&token))
            && view.revision < granted.0
        {
            let story = format!(
                "{resource} was read as held at revision {}, before the grant at {}",
                view.revision, granted.0
            );
            violations.push(violation(&[view.line, granted.1], story));
        }
    }
}

/// If a watch delivered every event, the holder at each revision is known.
fn against_events(
    evidence: &Evidence<'_>,
    resource: &str,
    stretch: Stretch,
    views: &[View],
    violations: &mut Vec<Violation>,
) {
    let mut events = evidence.watches.events_in(resource, stretch).peekable();
    // The holder, or that there is none. Unknown until the first event, if the watch did not begin
    // with the first revision.
    let mut holder = (stretch.after == 0).then_some((None, None));
    for view in views.iter().filter(|view| stretch.has(view.revision)) {
        while let Some(SeenEvent { line, event }) =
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
        let told = |token: Option<Token>| match token {
            Some(token) => format!("held with token {token}"),
            None => "free".to_owned(),
        };
        let (read, seen) = (told(view.token), told(token));
        let revision = view.revision;
        let story =
            format!("{resource} at revision {revision}: it was read as {read} and was {seen}");
        violations.push(violation(&[view.line, since.unwrap_or(view.line)], story));
    }
}

/// In the order of revisions, tokens only increase, and reads of the same revision agree.
fn against_each_other(resource: &str, views: &[View], violations: &mut Vec<Violation>) {
    let mut latest: Option<(Token, usize)> = None;
    let mut freed: Option<Token> = None;
    for pair in views.windows(2) {
        let (one, next) = (pair[0], pair[1]);
        if one.revision == next.revision && one.token != next.token {
            let story = format!("{resource} was read in two ways at revision {}", one.revision);
            violations.push(violation(&[one.line, next.line], story));
        }
    }
    for view in views {
        match (view.token, latest) {
            (Some(token), Some((before, line))) if token < before || freed == Some(token) => {
                let story = format!("{resource} went back to token {token} after it was over");
                violations.push(violation(&[line, view.line], story));
            }
            (Some(token), _) => latest = Some((token, view.line)),
            (None, Some((before, _))) => freed = Some(before),
            (None, None) => {}
        }
    }
}
