//! Applied batches, as the hub stores them for watches and sessions.

use std::sync::{Arc, OnceLock};

use hashbrown::HashMap;
use leasehold_raft::AppliedBatch;
use leasehold_types::{Event, RequestId, Revision};

/// A batch with at most this many events has no index, because reading them all is faster.
const UNINDEXED_EVENTS_MAX: usize = 16;

/// Claims, sorted by request id. Each has a start revision: the subscriber wants only later events.
pub(super) type Claims = [(RequestId, Revision)];

/// The events after this revision. The first one is found by binary search, because a watch may
/// read a batch of a hundred thousand events in many pieces.
pub(super) fn events_after(batch: &AppliedBatch, after: Revision) -> &[Event] {
    let first = batch.events.partition_point(|event| event.revision <= after);
    &batch.events[first..]
}

/// A batch in the ring, with an index of the last event of each claim.
///
/// After each grant, a session or a waiting call asks for later events of its claim. Under load, a
/// batch has hundreds of grants and events, so a scan of all events for each grant would take
/// quadratic time.
#[derive(Debug)]
pub(super) struct IndexedBatch {
    pub(super) batch: Arc<AppliedBatch>,
    /// The revision of each claim's last event. It is built lazily, because most batches on a Raft
    /// follower are never queried.
    last: OnceLock<HashMap<RequestId, Revision>>,
}

impl IndexedBatch {
    pub(super) fn new(batch: Arc<AppliedBatch>) -> Self {
        Self { batch, last: OnceLock::new() }
    }

    /// The events of each claim after its start revision. `first` is the smallest start revision.
    pub(super) fn events_of(
        &self,
        claims: &Claims,
        first: Revision,
    ) -> impl Iterator<Item = &Event> {
        let events = if self.may_contain(claims) { events_after(&self.batch, first) } else { &[] };
        events.iter().filter(|event| {
            let found = claims.binary_search_by_key(&event.request, |(id, _)| *id);
            found.is_ok_and(|at| event.revision > claims[at].1)
        })
    }

    /// Whether the batch may have a wanted event of these claims. There are no false negatives. The
    /// cost is bounded by the batch size, because a session can ask for thousands of claims.
    fn may_contain(&self, claims: &Claims) -> bool {
        let events = &self.batch.events;
        // A later event of a claim replaces the earlier one in the map.
        let index = || events.iter().map(|event| (event.request, event.revision)).collect();
        let last = |id| self.last.get_or_init(index).get(id);
        events.len() <= UNINDEXED_EVENTS_MAX.max(claims.len())
            || claims.iter().any(|(id, after)| last(id).is_some_and(|at| at > after))
    }
}

#[cfg(test)]
mod tests {
    use super::super::ring::tests::{batch, ended, request};
    use super::*;

    #[test]
    fn events_after_a_revision_are_found_with_and_without_the_index() {
        for count in [1, 16, 17, 200] {
            // The events belong to claims 1 to 9 in turn. Claim 0 has no events.
            let events: Vec<Event> = (1..=count)
                .map(|n| ended(n, "a", u8::try_from(n % 9 + 1).expect("small")))
                .collect();
            let indexed = IndexedBatch::new(batch(count, events));
            for number in 0..=9 {
                for after in 0..=count {
                    let (request, after) = (request(number), Revision(after));
                    let claims = [(request, after)];
                    let state: Vec<&Event> = indexed.events_of(&claims, after).collect();
                    let happened = indexed.batch.events.iter();
                    let happened = happened.filter(|e| e.request == request && e.revision > after);
                    assert!(state.iter().copied().eq(happened), "{number} {after:?} {count}");
                    let (may, has) = (indexed.may_contain(&claims), !state.is_empty());
                    assert!(may || !has, "claim {number} after {after:?} of {count}");
                    assert!(
                        count <= UNINDEXED_EVENTS_MAX as u64 || may == has,
                        "{number} {after:?} {count}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_lookup_scans_the_batch_once_if_claims_outnumber_events() {
        let indexed = IndexedBatch::new(batch(40, (1..=40).map(|n| ended(n, "a", 7)).collect()));
        let after = |number| Revision(if number == 7 { 38 } else { 5 });
        let claims: Vec<_> = (0..200).map(|number| (request(number), after(number))).collect();
        assert_eq!(indexed.events_of(&claims, Revision(5)).count(), 2);
        assert!(indexed.last.get().is_none(), "no claim was looked up");
    }
}
