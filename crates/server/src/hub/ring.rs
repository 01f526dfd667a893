//! A bounded buffer of recent events, so that watches can resume.
//!
//! It stores whole batches and shares them by reference count. A reader gets the references and
//! filters the events on its own task. A watch can resume after any revision, also between two
//! events of one batch.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use leasehold_raft::AppliedBatch;
use leasehold_types::{Event, Revision, WatchRefusal};

use super::batch::{Claims, IndexedBatch, events_after};

/// The target number of events per read.
const CHUNK_EVENTS: usize = 1_000;

/// Recent batches, oldest first. Batches without events are not stored.
#[derive(Debug)]
pub(super) struct Ring {
    batches: VecDeque<IndexedBatch>,
    events: usize,
    events_max: usize,
    /// The ring has every event after this revision, so a watch can resume here or later. It is the
    /// revision of the last dropped event, or the ring's initial revision.
    oldest: Revision,
    /// The latest revision that the ring has received.
    reached: Revision,
    /// The revisions that new leaders have skipped, oldest first. A watch cannot resume there,
    /// because its client has seen events that the cluster forgot when it went back.
    skipped: VecDeque<Range<Revision>>,
}

impl Ring {
    pub(super) fn new(revision: Revision, events_max: usize) -> Self {
        let (batches, skipped) = (VecDeque::new(), VecDeque::new());
        Self { batches, events: 0, events_max, oldest: revision, reached: revision, skipped }
    }

    /// Drops all events, because the state jumped to `revision` and the events in between are not
    /// known.
    pub(super) fn restart(&mut self, revision: Revision) {
        *self = Self::new(revision, self.events_max);
    }

    /// Adds the next batch. Skips a batch that the starting state already contained.
    pub(super) fn push(&mut self, batch: Arc<AppliedBatch>) {
        if batch.revision <= self.reached {
            return;
        }
        self.reached = batch.revision;
        if let Some(skipped) = &batch.skipped_revisions {
            self.skipped.retain(|older| older.end > self.oldest);
            self.skipped.push_back(skipped.clone());
        }
        if batch.events.is_empty() {
            return;
        }
        self.events += batch.events.len();
        self.batches.push_back(IndexedBatch::new(batch));
        while self.batches.len() > 1
            && self.events - self.batches[0].batch.events.len() >= self.events_max
            && let Some(IndexedBatch { batch, .. }) = self.batches.pop_front()
        {
            self.events -= batch.events.len();
            self.oldest = batch.events.last().map_or(self.oldest, |event| event.revision);
        }
    }

    pub(super) const fn reached(&self) -> Revision {
        self.reached
    }

    /// The first batches with events after this revision.
    ///
    /// # Errors
    /// [`WatchRefusal::NotRetained`] if some of these events were dropped.
    pub(super) fn read(&self, after: Revision) -> Result<Chunk, WatchRefusal> {
        self.read_some(after, CHUNK_EVENTS)
    }

    /// Like [`Self::read`], but returns whole batches until they have `enough` events together.
    pub(super) fn read_some(&self, after: Revision, enough: usize) -> Result<Chunk, WatchRefusal> {
        let next_skip = self.skipped.get(self.skipped.partition_point(|it| it.end <= after));
        let skipped_to = next_skip.filter(|it| it.contains(&after)).map(|it| it.end);
        let oldest = self.oldest.max(skipped_to.unwrap_or_default());
        if after < oldest {
            return Err(WatchRefusal::NotRetained { asked: after.0, oldest_revision: oldest.0 });
        }
        let mut events = 0;
        let mut batches = Vec::new();
        for IndexedBatch { batch, .. } in self.batches_after(after) {
            if events >= enough {
                break;
            }
            events += batch.events.len();
            batches.push(batch.clone());
        }
        let cut = events >= enough;
        let reached = match batches.last() {
            Some(last) if cut => last.revision,
            _ => self.reached.max(after),
        };
        Ok(Chunk { batches, after, reached })
    }

    /// The stored events of each claim after its start revision.
    pub(super) fn events_of(&self, claims: &Claims) -> impl Iterator<Item = &Event> {
        let first = claims.iter().map(|(_, after)| *after).min().unwrap_or(self.reached);
        self.batches_after(first).flat_map(move |batch| batch.events_of(claims, first))
    }

    /// Whether all events after this revision are still here.
    pub(super) fn retains(&self, after: Revision) -> bool {
        after >= self.oldest
    }

    fn batches_after(&self, after: Revision) -> impl Iterator<Item = &IndexedBatch> {
        let first = self.batches.partition_point(|indexed| indexed.batch.revision <= after);
        self.batches.range(first..)
    }
}

#[derive(Debug)]
pub(crate) struct Chunk {
    batches: Vec<Arc<AppliedBatch>>,
    after: Revision,
    reached: Revision,
}

impl Chunk {
    /// Up to `limit` events of resources whose names start with `prefix`, in order. Also returns
    /// the revision up to which this result is complete.
    pub(crate) fn matching(&self, prefix: &str, limit: usize) -> (Vec<&Event>, Revision) {
        let mut found: Vec<&Event> = self
            .batches
            .iter()
            .flat_map(|batch| events_after(batch, self.after))
            .filter(|event| event.resource.as_str().starts_with(prefix))
            .take(limit.saturating_add(1))
            .collect();
        if found.len() <= limit {
            return (found, self.reached);
        }
        found.truncate(limit);
        let reached = found.last().map_or(self.after, |event| event.revision);
        (found, reached)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use leasehold_types::{EndReason, EventKind, Holder, LeaseTime, RequestId, ResourceName};

    pub(crate) fn request(number: u8) -> RequestId {
        RequestId::from_bytes([number; 16])
    }

    pub(crate) fn ended(revision: u64, resource: &str, number: u8) -> Event {
        Event {
            revision: Revision(revision),
            at: LeaseTime(0),
            resource: ResourceName::new(resource).expect("a good name"),
            holder: Holder::new("h").expect("a good holder"),
            request: request(number),
            kind: EventKind::Ended { token: None, why: EndReason::Cancelled },
            principal: Default::default(),
            lease_kind: Default::default(),
            note: Default::default(),
            slot: None,
            details: Default::default(),
        }
    }

    /// A batch that ends at `revision`. Its events are at or before that revision.
    pub(crate) fn batch(revision: u64, events: Vec<Event>) -> Arc<AppliedBatch> {
        let (log_index, at) = (revision, LeaseTime(revision));
        let batch = AppliedBatch {
            log_index,
            revision: Revision(revision),
            at,
            events,
            ..Default::default()
        };
        Arc::new(batch)
    }

    fn ring_of_three() -> Ring {
        let mut ring = Ring::new(Revision(10), 100);
        ring.push(batch(13, vec![ended(11, "a", 1), ended(12, "b", 2), ended(13, "a", 3)]));
        ring.push(batch(14, vec![]));
        ring.push(batch(16, vec![ended(16, "a", 4)]));
        ring
    }

    fn revisions(ring: &Ring, after: u64, prefix: &str) -> (Vec<u64>, u64) {
        let chunk = ring.read(Revision(after)).expect("retained");
        let (events, reached) = chunk.matching(prefix, 100);
        (events.iter().map(|event| event.revision.0).collect(), reached.0)
    }

    #[test]
    fn a_watch_resumes_between_two_events_of_one_batch() {
        let ring = ring_of_three();
        assert_eq!(revisions(&ring, 10, ""), (vec![11, 12, 13, 16], 16));
        assert_eq!(revisions(&ring, 11, ""), (vec![12, 13, 16], 16));
        assert_eq!(revisions(&ring, 12, ""), (vec![13, 16], 16));
        assert_eq!(revisions(&ring, 13, ""), (vec![16], 16));
        assert_eq!(revisions(&ring, 16, ""), (vec![], 16));
    }

    #[test]
    fn a_watch_resumes_before_and_after_skipped_revisions_but_not_among_them() {
        let mut ring = ring_of_three();
        for (skipped, revision) in [(17..99, 100), (101..199, 200)] {
            let skipped_revisions = Some(Revision(skipped.start)..Revision(skipped.end));
            let plain = Arc::unwrap_or_clone(batch(revision, vec![ended(revision, "a", 5)]));
            ring.push(Arc::new(AppliedBatch { skipped_revisions, ..plain }));
        }
        assert_eq!(revisions(&ring, 16, ""), (vec![100, 200], 200));
        assert_eq!(revisions(&ring, 99, ""), (vec![100, 200], 200));
        assert_eq!(revisions(&ring, 100, ""), (vec![200], 200));
        for (asked, oldest_revision) in [(17, 99), (98, 99), (101, 199)] {
            let refusal = ring.read(Revision(asked)).expect_err("skipped");
            assert_eq!(refusal, WatchRefusal::NotRetained { asked, oldest_revision });
        }
    }

    #[test]
    fn events_outside_the_prefix_are_skipped_but_advance_the_revision() {
        let ring = ring_of_three();
        assert_eq!(revisions(&ring, 10, "b"), (vec![12], 16));
        assert_eq!(revisions(&ring, 10, "c"), (vec![], 16));
    }

    #[test]
    fn a_limit_inside_a_batch_returns_the_revision_to_resume_from() {
        let ring = ring_of_three();
        let chunk = ring.read(Revision(10)).expect("retained");
        let (events, reached) = chunk.matching("a", 1);
        assert_eq!((events.len(), reached), (1, Revision(11)));
        assert_eq!(revisions(&ring, reached.0, "a"), (vec![13, 16], 16));
    }

    #[test]
    fn a_read_that_exactly_reaches_the_limit_does_not_skip_events() {
        let ring = ring_of_three();
        let chunk = ring.read(Revision(10)).expect("retained");
        let (events, reached) = chunk.matching("", 4);
        assert_eq!((events.len(), reached), (4, Revision(16)));
    }

    #[test]
    fn the_ring_evicts_the_oldest_batches_and_refuses_watches_that_need_them() {
        let mut ring = Ring::new(Revision(0), 2);
        for revision in 1..=5 {
            ring.push(batch(revision, vec![ended(revision, "a", 1)]));
        }
        assert_eq!(revisions(&ring, 3, ""), (vec![4, 5], 5));
        let refusal = ring.read(Revision(2)).expect_err("forgotten");
        assert_eq!(refusal, WatchRefusal::NotRetained { asked: 2, oldest_revision: 3 });
    }

    #[test]
    fn a_watch_can_resume_from_a_revision_without_an_event() {
        let mut ring = Ring::new(Revision(0), 1);
        ring.push(batch(9, vec![ended(3, "a", 1)]));
        ring.push(batch(20, vec![]));
        assert_eq!(revisions(&ring, 0, ""), (vec![3], 20));
        ring.push(batch(30, vec![ended(25, "a", 1)]));
        assert_eq!(revisions(&ring, 3, ""), (vec![25], 30));
        assert!(!ring.retains(Revision(2)));
    }

    #[test]
    fn an_oversized_batch_is_kept_until_the_next_batch_arrives() {
        let mut ring = Ring::new(Revision(0), 2);
        ring.push(batch(3, vec![ended(1, "a", 1), ended(2, "a", 1), ended(3, "a", 1)]));
        assert_eq!(revisions(&ring, 0, ""), (vec![1, 2, 3], 3));
        ring.push(batch(5, vec![ended(4, "a", 1), ended(5, "a", 1)]));
        assert!(!ring.retains(Revision(0)));
        assert_eq!(revisions(&ring, 3, ""), (vec![4, 5], 5));
    }

    #[test]
    fn batches_covered_by_the_starting_state_are_skipped() {
        let mut ring = Ring::new(Revision(10), 100);
        ring.push(batch(9, vec![ended(9, "a", 1)]));
        ring.push(batch(10, vec![ended(10, "a", 1)]));
        assert_eq!(revisions(&ring, 10, ""), (vec![], 10));
        assert!(ring.read(Revision(9)).is_err());
    }

    #[test]
    fn a_watch_cannot_start_before_an_installed_snapshot() {
        let mut ring = ring_of_three();
        ring.restart(Revision(50));
        let refusal = ring.read(Revision(16)).expect_err("a gap");
        assert_eq!(refusal, WatchRefusal::NotRetained { asked: 16, oldest_revision: 50 });
        ring.push(batch(51, vec![ended(51, "a", 1)]));
        assert_eq!(revisions(&ring, 50, ""), (vec![51], 51));
    }

    #[test]
    fn a_reader_at_a_future_revision_keeps_its_position() {
        assert_eq!(revisions(&ring_of_three(), 20, ""), (vec![], 20));
    }

    #[test]
    fn a_long_history_is_read_in_chunks_without_gaps() {
        let mut ring = Ring::new(Revision(0), 10_000);
        for revision in 1..=2_500 {
            ring.push(batch(revision, vec![ended(revision, "a", 1)]));
        }
        let (mut at, mut seen) = (0, Vec::new());
        while at < 2_500 {
            let (events, reached) = revisions(&ring, at, "");
            assert!(reached > at, "no progress at {at}");
            seen.extend(events);
            at = reached;
        }
        assert_eq!(seen, (1..=2_500).collect::<Vec<_>>());
    }

    #[test]
    fn the_events_of_one_claim_are_found_after_a_revision() {
        let ring = ring_of_three();
        let found = |number, after| ring.events_of(&[(request(number), Revision(after))]).count();
        assert_eq!(found(3, 10), 1);
        assert_eq!(found(3, 12), 1);
        assert_eq!(found(3, 13), 0);
        assert_eq!(found(9, 10), 0);
    }
}
