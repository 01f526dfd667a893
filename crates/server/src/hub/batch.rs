//! Applied batches, as the hub stores them for watches and sessions.

use std::hash::BuildHasher;
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use leasehold_raft::{AppliedBatch, Change};
use leasehold_types::{Event, RequestId, Revision};

/// An applied batch, shared by reference count.
#[derive(Clone, Debug)]
pub(super) struct SharedBatch(Arc<Change>);

impl SharedBatch {
    /// `None` if the change is an installed snapshot.
    pub(super) fn new(change: Arc<Change>) -> Option<Self> {
        matches!(*change, Change::Batch(_)).then_some(Self(change))
    }

    /// The events after this revision. The first one is found by binary search, because a watch may
    /// read a batch of a hundred thousand events in many pieces.
    pub(super) fn events_after(&self, after: Revision) -> &[Event] {
        let first = self.events.partition_point(|event| event.revision <= after);
        &self.events[first..]
    }
}

impl std::ops::Deref for SharedBatch {
    type Target = AppliedBatch;

    fn deref(&self) -> &AppliedBatch {
        match &*self.0 {
            Change::Batch(batch) => batch,
            Change::SnapshotInstalled { .. } => unreachable!("the constructor took batches only"),
        }
    }
}

/// A batch with at most this many events has no index, because reading them all is faster.
const FEW: usize = 16;

/// A batch in the ring, with an index of the last event of each claim.
///
/// After each grant, a session or a waiting call asks for later events of its claim. Under load, a
/// batch has hundreds of grants and events, so a scan of all events for each grant would take
/// quadratic time.
#[derive(Debug)]
pub(super) struct Kept {
    pub(super) batch: SharedBatch,
    /// The position of each claim's last event. `None` for a batch with few events ([`FEW`]).
    last: Option<HashTable<usize>>,
}

impl Kept {
    /// [`Self::events_of`] must be called with the same hasher.
    pub(super) fn new(batch: SharedBatch, hasher: &impl BuildHasher) -> Self {
        let events = &batch.events;
        if events.len() <= FEW {
            return Self { batch, last: None };
        }
        let hash_of = |place: &usize| hasher.hash_one(events[*place].request);
        let mut places = HashTable::with_capacity(events.len());
        for (place, event) in events.iter().enumerate() {
            let same = |other: &usize| events[*other].request == event.request;
            match places.entry(hash_of(&place), same, hash_of) {
                Entry::Occupied(mut last) => *last.get_mut() = place,
                Entry::Vacant(first) => drop(first.insert(place)),
            }
        }
        Self { batch, last: Some(places) }
    }

    /// The events of one claim after this revision.
    pub(super) fn events_of(
        &self,
        hasher: &impl BuildHasher,
        request: RequestId,
        after: Revision,
    ) -> impl Iterator<Item = &Event> {
        let events: &[Event] = match self.may_tell_of(hasher, request, after) {
            true => self.batch.events_after(after),
            false => &[],
        };
        events.iter().filter(move |event| event.request == request)
    }

    /// Whether the claim may have an event after this revision. Never false if it has one.
    fn may_tell_of(&self, hasher: &impl BuildHasher, request: RequestId, after: Revision) -> bool {
        let (events, Some(places)) = (&self.batch.events, &self.last) else { return true };
        let same = |place: &usize| events[*place].request == request;
        let last = places.find(hasher.hash_one(request), same);
        last.is_some_and(|place| events[*place].revision > after)
    }
}

#[cfg(test)]
mod tests {
    use hashbrown::DefaultHashBuilder;

    use super::super::ring::tests::{batch, ended, request};
    use super::*;

    #[test]
    fn of_many_events_or_few_it_is_known_which_claims_have_one_after_a_revision() {
        let hasher = DefaultHashBuilder::default();
        for count in [1, 16, 17, 200] {
            // The events belong to claims 1 to 9 in turn. Claim 0 has no events.
            let events: Vec<Event> = (1..=count)
                .map(|n| ended(n, "a", u8::try_from(n % 9 + 1).expect("small")))
                .collect();
            let kept = Kept::new(batch(count, events), &hasher);
            for number in 0..=9 {
                for after in 0..=count {
                    let (request, after) = (request(number), Revision(after));
                    let state: Vec<&Event> = kept.events_of(&hasher, request, after).collect();
                    let happened = kept.batch.events.iter();
                    let happened = happened.filter(|e| e.request == request && e.revision > after);
                    assert!(state.iter().copied().eq(happened), "{number} {after:?} {count}");
                    let (may, has) = (kept.may_tell_of(&hasher, request, after), !state.is_empty());
                    assert!(may || !has, "claim {number} after {after:?} of {count}");
                    assert!(count <= FEW as u64 || may == has, "{number} {after:?} {count}");
                }
            }
        }
    }
}
