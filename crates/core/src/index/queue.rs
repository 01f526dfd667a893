//! The FIFO queue of one resource.
//!
//! The response to a renewal contains the claim's position in the queue, and a claim can leave from
//! any position. A queue may have a hundred thousand waiters, so neither operation may scan it. The
//! waiters are stored in an array (`row`) in order of age, and a removed waiter leaves a gap. A
//! Fenwick tree ("A new data structure for cumulative frequency tables", 1994) counts the waiters
//! that are still there, and a second tree counts those that are connected. Joining, leaving,
//! finding a position and finding the first connected waiter cost O(log n). When more than half of
//! the array is gaps, it is compacted. That costs O(1) per removed waiter on average.

use alloc::vec::Vec;

use leasehold_types::Revision;

use crate::index::slab::Handle;

/// The minimum array length for compaction.
const COMPACT_MIN: usize = 32;

#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    row: Vec<Waiter>,
    present: FenwickTree,
    connected: FenwickTree,
    len: usize,
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    age: Revision,
    handle: Handle,
    gone: bool,
    is_connected: bool,
}

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn first_connected(&self) -> Option<Handle> {
        self.row.get(self.connected.leading_zeros()).map(|waiter| waiter.handle)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Revision, Handle)> {
        self.iter_from(self.present.leading_zeros())
    }

    /// The waiters that joined at revision `age` or later.
    pub(crate) fn since(&self, age: Revision) -> impl Iterator<Item = (Revision, Handle)> {
        self.iter_from(self.row.partition_point(|waiter| waiter.age < age))
    }

    fn iter_from(&self, start: usize) -> impl Iterator<Item = (Revision, Handle)> {
        let there = self.row[start..].iter().filter(|waiter| !waiter.gone);
        there.map(|waiter| (waiter.age, waiter.handle))
    }

    /// Adds a waiter at the end. Its `age` must be above every other in the queue.
    pub(crate) fn push(&mut self, age: Revision, handle: Handle, is_connected: bool) {
        debug_assert!(self.row.last().is_none_or(|last| last.age < age), "ages only grow");
        self.row.push(Waiter { age, handle, gone: false, is_connected });
        self.present.push(true);
        self.connected.push(is_connected);
        self.len += 1;
    }

    /// Removes a waiter from any position. `false` if it was not there.
    pub(crate) fn remove(&mut self, age: Revision) -> bool {
        let Some(index) = self.index_of(age) else { return false };
        self.set_connected_at(index, false);
        self.row[index].gone = true;
        self.present.add(index, -1);
        self.len -= 1;
        if self.row.len() >= COMPACT_MIN && self.len < self.row.len() / 2 {
            self.compact();
        }
        true
    }

    pub(crate) fn set_connected(&mut self, age: Revision, is_connected: bool) {
        if let Some(index) = self.index_of(age) {
            self.set_connected_at(index, is_connected);
        }
    }

    fn set_connected_at(&mut self, index: usize, is_connected: bool) {
        let was_connected = core::mem::replace(&mut self.row[index].is_connected, is_connected);
        self.connected.add(index, i32::from(is_connected) - i32::from(was_connected));
    }

    /// The waiter's position, from 1. Disconnected waiters count too. `None` if it is not there.
    pub(crate) fn position(&self, age: Revision) -> Option<u64> {
        let index = self.index_of(age)?;
        Some(u64::from(self.present.prefix_sum(index + 1)))
    }

    fn index_of(&self, age: Revision) -> Option<usize> {
        let index = self.row.binary_search_by_key(&age, |waiter| waiter.age).ok()?;
        (!self.row[index].gone).then_some(index)
    }

    fn compact(&mut self) {
        let row = core::mem::take(&mut self.row);
        *self = Self::default();
        row.iter()
            .filter(|waiter| !waiter.gone)
            .for_each(|waiter| self.push(waiter.age, waiter.handle, waiter.is_connected));
    }
}

/// A list of zeros and ones with prefix sums. Element `i` of the vector is the sum of the last
/// `(i + 1).isolate_lowest_one()` items of the list up to item `i`.
#[derive(Clone, Debug, Default)]
struct FenwickTree(Vec<u32>);

impl FenwickTree {
    fn push(&mut self, item: bool) {
        let end = self.0.len() + 1;
        let before = self.prefix_sum(end - 1) - self.prefix_sum(end - end.isolate_lowest_one());
        self.0.push(before + u32::from(item));
    }

    fn add(&mut self, index: usize, difference: i32) {
        let mut end = index + 1;
        while end <= self.0.len() {
            self.0[end - 1] = self.0[end - 1].wrapping_add_signed(difference);
            end += end.isolate_lowest_one();
        }
    }

    /// The sum of the first `end` items.
    fn prefix_sum(&self, mut end: usize) -> u32 {
        let mut sum = 0;
        while end > 0 {
            sum += self.0[end - 1];
            end -= end.isolate_lowest_one();
        }
        sum
    }

    /// Number of zeros at the start of the list, found by descending the tree.
    fn leading_zeros(&self) -> usize {
        let (mut end, mut step) = (0, self.0.len().checked_ilog2().map_or(0, |log| 1 << log));
        while step > 0 {
            if end + step <= self.0.len() && self.0[end + step - 1] == 0 {
                end += step;
            }
            step /= 2;
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Push,
        Remove(prop::sample::Index),
        RemoveFirst,
        SetConnected(prop::sample::Index, bool),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            3 => Just(Step::Push),
            2 => any::<prop::sample::Index>().prop_map(Step::Remove),
            1 => Just(Step::RemoveFirst),
            3 => any::<(prop::sample::Index, bool)>().prop_map(|(at, to)| Step::SetConnected(at, to)),
        ];
        prop::collection::vec(step, 0..300)
    }

    fn full(waiters: u64) -> Queue {
        let mut queue = Queue::default();
        (0..waiters).for_each(|age| queue.push(Revision(age), Handle::new(0), true));
        queue
    }

    #[test]
    fn a_queue_is_compacted_only_when_more_than_half_of_its_entries_are_removed() {
        let mut queue = full(1_000);
        (0..500).for_each(|age| assert!(queue.remove(Revision(age))));
        assert_eq!((queue.row.len(), queue.len()), (1_000, 500));
        assert!(queue.remove(Revision(700)));
        assert_eq!((queue.row.len(), queue.len()), (499, 499));
    }

    #[test]
    fn a_short_queue_is_not_compacted() {
        let mut queue = full(COMPACT_MIN as u64 - 1);
        (0..20).for_each(|age| assert!(queue.remove(Revision(age))));
        assert_eq!(queue.row.len(), COMPACT_MIN - 1);
        let mut queue = full(COMPACT_MIN as u64);
        (0..20).for_each(|age| assert!(queue.remove(Revision(age))));
        assert!(queue.row.len() < COMPACT_MIN);
    }

    proptest! {
        #[test]
        fn a_queue_behaves_like_a_list_with_removals(steps in steps()) {
            let (mut queue, mut list) = (Queue::default(), Vec::<u64>::new());
            let mut disconnected = alloc::collections::BTreeSet::new();
            for (age, step) in (0..).zip(steps) {
                match step {
                    Step::Push => {
                        queue.push(Revision(age), Handle::new(age as usize), true);
                        list.push(age);
                    }
                    Step::Remove(index) if !list.is_empty() => {
                        let gone = list.remove(index.index(list.len()));
                        prop_assert!(queue.remove(Revision(gone)));
                        prop_assert!(!queue.remove(Revision(gone)));
                    }
                    Step::RemoveFirst if !list.is_empty() => {
                        prop_assert!(queue.remove(Revision(list.remove(0))));
                    }
                    Step::SetConnected(index, is_connected) if !list.is_empty() => {
                        let age = *index.get(&list);
                        queue.set_connected(Revision(age), is_connected);
                        match is_connected {
                            true => disconnected.remove(&age),
                            false => disconnected.insert(age),
                        };
                    }
                    _ => prop_assert!(!queue.remove(Revision(age))),
                }
                prop_assert_eq!(queue.len(), list.len());
                let gaps = queue.row.iter().take_while(|waiter| waiter.gone).count();
                prop_assert_eq!(queue.present.leading_zeros(), gaps);
                let first = list.iter().find(|age| !disconnected.contains(age));
                prop_assert_eq!(queue.first_connected(), first.map(|it| Handle::new(*it as usize)));
                let ages: Vec<u64> = queue.iter().map(|(age, _)| age.0).collect();
                prop_assert_eq!(&ages, &list);
                for (position, age) in (1..).zip(&list) {
                    prop_assert_eq!(queue.position(Revision(*age)), Some(position));
                }
                prop_assert_eq!(queue.position(Revision(u64::MAX)), None);
            }
        }
    }
}
