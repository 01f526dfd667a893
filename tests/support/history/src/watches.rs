//! Merges the events of all watches, and finds the ranges of revisions in which none is missing.

use std::collections::BTreeMap;

use super::History;
use super::record::{Event, Record, WatchedRange};

/// An event and its line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EventLine<'a> {
    pub(crate) line: usize,
    pub(crate) event: &'a Event,
}

/// A range of revisions in which every event of a resource was delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RevisionRange {
    pub(crate) after: u64,
    pub(crate) through: u64,
}

impl RevisionRange {
    pub(crate) fn has(self, revision: u64) -> bool {
        self.after < revision && revision <= self.through
    }
}

/// The events of all watches in a history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watches<'a> {
    /// The events by resource and revision.
    events: BTreeMap<&'a str, BTreeMap<u64, EventLine<'a>>>,
    /// Pairs of different events with the same revision.
    pub(crate) conflicts: Vec<(EventLine<'a>, EventLine<'a>)>,
    watched: Vec<&'a WatchedRange>,
}

impl<'a> Watches<'a> {
    pub(crate) fn of(history: &'a History) -> Self {
        let mut watches = Self::default();
        let mut by_revision: BTreeMap<u64, EventLine<'_>> = BTreeMap::new();
        for line in &history.lines {
            match &line.record {
                Record::Event(event) => {
                    let seen = EventLine { line: line.number, event };
                    let first = *by_revision.entry(event.revision).or_insert(seen);
                    if !is_same(first.event, event) {
                        watches.conflicts.push((first, seen));
                    }
                    let events = watches.events.entry(event.resource.as_str()).or_default();
                    events.entry(event.revision).or_insert(seen);
                }
                Record::Watched(watched) => watches.watched.push(watched),
                _ => {}
            }
        }
        watches.watched.sort_by_key(|watched| watched.after_revision);
        watches
    }

    /// The ranges in which every event of a resource was delivered. They are sorted, and adjacent
    /// ones are merged.
    pub(crate) fn watched_ranges(&self, resource: &str) -> Vec<RevisionRange> {
        let mut watched_ranges: Vec<RevisionRange> = Vec::new();
        for watched in self.watched.iter().filter(|watched| resource.starts_with(&watched.prefix)) {
            let (after, through) = (watched.after_revision, watched.through_revision);
            match watched_ranges.last_mut() {
                Some(last) if after <= last.through => last.through = last.through.max(through),
                _ => watched_ranges.push(RevisionRange { after, through }),
            }
        }
        watched_ranges
    }

    /// The resources that have events.
    pub(crate) fn resources(&self) -> impl Iterator<Item = &'a str> + '_ {
        self.events.keys().copied()
    }

    /// A resource's events in a range, in revision order.
    pub(crate) fn events_in(
        &self,
        resource: &str,
        watched_range: RevisionRange,
    ) -> impl Iterator<Item = EventLine<'a>> + '_ {
        let RevisionRange { after, through } = watched_range;
        let range = move |events: &'_ BTreeMap<u64, EventLine<'a>>| {
            let within = events.range(after..=through);
            within.filter(move |(revision, _)| **revision > after).map(|(_, seen)| *seen).collect()
        };
        self.events.get(resource).map_or_else(Vec::new, range).into_iter()
    }
}

fn is_same(one: &Event, other: &Event) -> bool {
    let fields = |event: &Event| {
        (event.event, event.token, event.resource.clone(), event.request_id.clone())
    };
    fields(one) == fields(other)
}
