//! A lazily updated heap of the times at which claims are due.
//!
//! A claim's due time only gets later: by a renewal, a longer wait or a grant. So the heap need not
//! be updated at once. Each claim has one entry, whose time is never later than the claim's due
//! time. [`Deadlines::settle`] corrects the entry at the front: it gives the entry its claim's due
//! time, or drops it if the claim has ended. So a renewal costs nothing here, unless its claim was
//! at the front. Entries of claims that ended early would pile up if ttls are long, so they are
//! removed when they are the majority. The heap is also built anew when very many entries at its
//! front are out of date, because one log entry must not take long.

use alloc::collections::BinaryHeap;
use alloc::collections::binary_heap::PeekMut;
use core::cmp::Reverse;

use leasehold_types::{LeaseTime, Revision};

use crate::index::slab::{ClaimSlab, Handle};

/// A heap with fewer entries is never searched for ended claims.
const SWEEP_MIN: usize = 64;
/// [`Deadlines::settle`] corrects at most this many entries, and a 32nd of all, one by one. Then it
/// rebuilds the heap, because that is several times faster.
const STEPS_MIN: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct Deadlines {
    heap: BinaryHeap<Reverse<Due>>,
}

/// A claim, and the earliest time at which it can be due. Ordered by time, then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: LeaseTime,
    age: Revision,
    handle: Handle,
}

impl Due {
    /// The claim's due time, or `None` if the claim has ended. The age must match, because the
    /// handle may name another claim by now.
    fn now(&self, slab: &ClaimSlab) -> Option<LeaseTime> {
        let claim = slab.find(self.handle).filter(|claim| claim.age == self.age)?;
        Some(claim.due())
    }
}

impl Deadlines {
    pub(crate) fn push(&mut self, at: LeaseTime, age: Revision, handle: Handle) {
        self.heap.push(Reverse(Due { at, age, handle }));
    }

    /// The claim that is due first, and its due time. If several are due at that time, this is the
    /// oldest. The result is only correct if [`Self::settle`] was called after the last change.
    pub(crate) fn first(&self) -> Option<(LeaseTime, Handle)> {
        self.heap.peek().map(|Reverse(due)| (due.at, due.handle))
    }

    /// Corrects the front of the heap: afterwards the first entry is a live claim with its due
    /// time.
    pub(crate) fn settle(&mut self, slab: &ClaimSlab) {
        let mut steps_left = STEPS_MIN + self.heap.len() / 32;
        while steps_left > 0
            && let Some(mut first) = self.heap.peek_mut()
        {
            steps_left -= 1;
            match first.0.now(slab) {
                Some(now) if now == first.0.at => break,
                Some(now) => first.0.at = now,
                None => drop(PeekMut::pop(first)),
            }
        }
        if steps_left == 0 || self.heap.len() >= SWEEP_MIN && self.heap.len() > 2 * slab.len() {
            let mut entries = core::mem::take(&mut self.heap).into_vec();
            entries.retain_mut(|Reverse(due)| due.now(slab).map(|now| due.at = now).is_some());
            self.heap = entries.into();
        }
    }

    /// Whether every live claim has one entry that is not later than its due time, and the first
    /// entry is correct.
    pub(crate) fn mirror(&self, slab: &ClaimSlab) -> bool {
        let live = self.heap.iter().filter(|Reverse(due)| due.now(slab).is_some());
        live.count() == slab.len()
            && self.heap.iter().all(|Reverse(due)| due.now(slab).is_none_or(|now| due.at <= now))
            && self.heap.peek().is_none_or(|Reverse(first)| first.now(slab) == Some(first.at))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::claim::{Claim, Phase};
    use leasehold_types::{Caller, FencingToken, Holder, LeaseTtl, RequestId, ResourceName};

    fn claim(age: u64, deadline: u64) -> Claim {
        Claim {
            resource: ResourceName::new("resource").expect("a name"),
            holder: Holder::new("holder").expect("a holder"),
            request: RequestId::from_bytes([0; 16]),
            caller: Caller::NODE,
            connection: Default::default(),
            age: Revision(age),
            ttl_asked: LeaseTtl::MAX,
            ttl: LeaseTtl::MAX,
            deadline: LeaseTime(deadline),
            extra: None,
            phase: Phase::Held {
                token: FencingToken::new(age).expect("a token"),
                since: LeaseTime(0),
            },
        }
    }

    fn insert(slab: &mut ClaimSlab, deadlines: &mut Deadlines, age: u64, deadline: u64) -> Handle {
        let handle = slab.insert(claim(age, deadline));
        deadlines.push(LeaseTime(deadline), Revision(age), handle);
        handle
    }

    #[test]
    fn of_claims_that_are_due_together_the_oldest_is_first() {
        let (mut slab, mut deadlines) = (ClaimSlab::default(), Deadlines::default());
        let younger = insert(&mut slab, &mut deadlines, 2, 10);
        let older = insert(&mut slab, &mut deadlines, 1, 10);
        assert_eq!(deadlines.first(), Some((LeaseTime(10), older)));
        slab.remove(older);
        deadlines.settle(&slab);
        assert_eq!(deadlines.first(), Some((LeaseTime(10), younger)));
    }

    #[test]
    fn a_claim_that_was_moved_on_is_first_when_its_time_comes() {
        let (mut slab, mut deadlines) = (ClaimSlab::default(), Deadlines::default());
        let moved = insert(&mut slab, &mut deadlines, 1, 10);
        let next = insert(&mut slab, &mut deadlines, 2, 20);
        slab.get_mut(moved).deadline = LeaseTime(30);
        deadlines.settle(&slab);
        assert_eq!(deadlines.first(), Some((LeaseTime(20), next)));
        slab.remove(next);
        deadlines.settle(&slab);
        assert_eq!(deadlines.first(), Some((LeaseTime(30), moved)));
        assert!(deadlines.mirror(&slab));
    }

    #[test]
    fn the_first_claim_is_found_when_all_entries_are_out_of_date() {
        let (mut slab, mut deadlines) = (ClaimSlab::default(), Deadlines::default());
        let all: Vec<_> = (1..500).map(|age| insert(&mut slab, &mut deadlines, age, age)).collect();
        for (handle, earlier) in all.iter().zip(0..) {
            slab.get_mut(*handle).deadline = LeaseTime(2_000 - earlier);
        }
        deadlines.settle(&slab);
        assert_eq!(deadlines.first(), Some((LeaseTime(1_502), all[498])));
        assert!(deadlines.mirror(&slab));
    }

    #[test]
    fn a_handle_that_was_taken_again_is_due_when_its_new_claim_is() {
        let (mut slab, mut deadlines) = (ClaimSlab::default(), Deadlines::default());
        let handle = insert(&mut slab, &mut deadlines, 1, 10);
        slab.remove(handle);
        assert_eq!(insert(&mut slab, &mut deadlines, 2, 30), handle);
        deadlines.settle(&slab);
        assert_eq!((deadlines.first(), deadlines.heap.len()), (Some((LeaseTime(30), handle)), 1));
    }

    #[test]
    fn entries_of_what_ended_are_swept_when_they_are_the_majority_and_not_before() {
        for (entries, left_when_swept) in [(100, Some(49)), (SWEEP_MIN as u64 - 1, None)] {
            let (mut slab, mut deadlines) = (ClaimSlab::default(), Deadlines::default());
            // The first claim stays alive. Otherwise entries of ended claims would come to the
            // front, and `settle` would drop them one by one.
            let mut ending: alloc::vec::Vec<_> =
                (1..=entries).map(|n| insert(&mut slab, &mut deadlines, n, n)).skip(1).collect();
            let swept = loop {
                let Some(handle) = ending.pop() else { break None };
                slab.remove(handle);
                deadlines.settle(&slab);
                if deadlines.heap.len() < entries as usize {
                    break Some(slab.len());
                }
            };
            assert_eq!(swept, left_when_swept, "of {entries}");
        }
    }

    #[test]
    fn what_ended_long_before_it_was_due_does_not_pile_up() {
        let (mut slab, mut deadlines) = (ClaimSlab::default(), Deadlines::default());
        insert(&mut slab, &mut deadlines, 1, 5);
        for age in 2..10_000 {
            let handle = insert(&mut slab, &mut deadlines, age, 1_000_000 + age);
            slab.remove(handle);
            deadlines.settle(&slab);
            assert!(deadlines.heap.len() <= SWEEP_MIN, "{} entries", deadlines.heap.len());
        }
        let kept: alloc::vec::Vec<_> =
            (0..500).map(|age| insert(&mut slab, &mut deadlines, 10_000 + age, 7)).collect();
        kept.iter().take(300).for_each(|handle| {
            slab.remove(*handle);
            deadlines.settle(&slab);
        });
        assert!(deadlines.heap.len() <= 2 * slab.len(), "{} entries", deadlines.heap.len());
        assert!(deadlines.mirror(&slab));
    }
}
