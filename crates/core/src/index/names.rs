//! The names of resources with live claims, in byte order.
//!
//! A sorted tree, plus a hash table that buffers recent changes. Only listings need the order, and
//! most leases are short. So a short-lived name never reaches the tree. A listing merges tree and
//! table. The table is bounded, so the merge is cheap.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::iter;
use core::ops::{Bound, RangeBounds};

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use leasehold_types::ResourceName;

/// Maximum number of buffered changes. When it is exceeded, the buffer is flushed to the tree.
const PENDING_MAX: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    sorted: BTreeSet<ResourceName>,
    pending: HashMap<ResourceName, Change>,
}

/// A change that is not in the tree yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// The name was added, but the tree does not have it yet.
    Insert,
    /// The name was removed, but the tree still has it.
    Remove,
}

impl Names {
    /// Adds a name that is not present.
    pub(crate) fn insert(&mut self, name: &ResourceName) {
        self.change(name, Change::Insert);
    }

    /// Removes a name that is present.
    pub(crate) fn remove(&mut self, name: &ResourceName) {
        self.change(name, Change::Remove);
    }

    pub(crate) fn len(&self) -> usize {
        let added = self.pending.values().filter(|pending| **pending == Change::Insert).count();
        self.sorted.len() + added - (self.pending.len() - added)
    }

    /// The names from `start` on, in byte order.
    pub(crate) fn from(&self, start: Bound<&str>) -> impl Iterator<Item = &ResourceName> {
        let range = (start, Bound::Unbounded);
        let pending = self
            .pending
            .iter()
            .filter(|(_, pending)| **pending == Change::Insert)
            .map(|(name, _)| name);
        let mut pending: Vec<&ResourceName> =
            pending.filter(|name| RangeBounds::<str>::contains(&range, name.as_str())).collect();
        pending.sort_unstable();
        let mut pending = pending.into_iter().peekable();
        let sorted = self.sorted.range::<str, _>(range);
        let mut sorted = sorted.filter(|name| !self.pending.contains_key(*name)).peekable();
        iter::from_fn(move || match (sorted.peek(), pending.peek()) {
            (Some(next), Some(other)) if other < next => pending.next(),
            (Some(_), _) => sorted.next(),
            (None, _) => pending.next(),
        })
    }

    /// Records that a name was added or removed. If the table already has a change of this name,
    /// the two changes cancel out, because inserts and removals of a name alternate.
    #[inline(always)]
    fn change(&mut self, name: &ResourceName, change: Change) {
        match self.pending.entry(name.clone()) {
            Entry::Occupied(before) => {
                before.remove();
            }
            Entry::Vacant(entry) => {
                entry.insert(change);
            }
        }
        if self.pending.len() > PENDING_MAX {
            self.flush();
        }
    }

    fn flush(&mut self) {
        for (name, pending) in self.pending.drain() {
            match pending {
                Change::Insert => self.sorted.insert(name),
                Change::Remove => self.sorted.remove(&name),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_name_index_behaves_like_a_sorted_set(
            changes in prop::collection::vec(0..400_u32, 0..4_000),
            start in 0..400_u32,
        ) {
            let name = |number: u32| ResourceName::new(&format!("n{number}")).expect("a name");
            let (mut names, mut set) = (Names::default(), BTreeSet::new());
            for change in changes {
                let name = name(change);
                match set.remove(&name) {
                    true => names.remove(&name),
                    false => {
                        names.insert(&name);
                        set.insert(name);
                    }
                }
                if names.pending.len() > 100 {
                    names.flush();
                }
            }
            let start = name(start);
            let start = start.as_str();
            for bound in [Bound::Included(start), Bound::Excluded(start), Bound::Unbounded] {
                let listed: Vec<_> = names.from(bound).collect();
                let expected: Vec<_> = set.range::<str, _>((bound, Bound::Unbounded)).collect();
                prop_assert_eq!(listed, expected);
            }
            prop_assert_eq!(names.len(), set.len());
        }
    }

    #[test]
    fn a_name_removed_before_the_flush_is_never_inserted_into_the_sorted_index() {
        let mut names = Names::default();
        let name = |number: usize| ResourceName::new(&format!("{number}")).expect("a name");
        for number in 0..10_000 {
            names.insert(&name(number));
            names.remove(&name(number));
        }
        assert_eq!((names.sorted.len(), names.pending.len()), (0, 0));
        (0..PENDING_MAX).for_each(|number| names.insert(&name(number)));
        assert_eq!((names.sorted.len(), names.pending.len()), (0, PENDING_MAX));
        names.insert(&name(PENDING_MAX));
        assert_eq!((names.sorted.len(), names.pending.len()), (PENDING_MAX + 1, 0));
    }

    #[test]
    fn the_number_of_pending_changes_is_bounded() {
        let mut names = Names::default();
        for number in 0..10_000 {
            names.insert(&ResourceName::new(&format!("{number}")).expect("a name"));
            assert!(names.pending.len() <= PENDING_MAX);
        }
        assert_eq!(names.len(), 10_000);
    }
}
