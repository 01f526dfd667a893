//! A sorted set for finding the largest item. The most recently updated item is cached outside the
//! tree, because it is likely to be updated again.

use alloc::collections::BTreeSet;

#[derive(Clone, Debug)]
pub(crate) struct Ranking<T> {
    latest: Option<T>,
    others: BTreeSet<T>,
}

impl<T> Default for Ranking<T> {
    fn default() -> Self {
        Self { latest: None, others: BTreeSet::new() }
    }
}

impl<T: Copy + Ord> Ranking<T> {
    pub(crate) fn len(&self) -> usize {
        self.others.len() + usize::from(self.latest.is_some())
    }

    pub(crate) fn contains(&self, item: T) -> bool {
        self.latest == Some(item) || self.others.contains(&item)
    }

    pub(crate) fn largest(&self) -> Option<T> {
        self.latest.max(self.others.last().copied())
    }

    /// Removes `old` if it is there, and adds `new`.
    #[inline]
    pub(crate) fn replace(&mut self, old: T, new: Option<T>) {
        if self.latest != Some(old) {
            self.others.remove(&old);
            self.others.extend(self.latest);
        }
        self.latest = new;
    }
}
