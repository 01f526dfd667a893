//! The numbers of the taken slots of one resource. Finds the lowest free one in O(log n).

use alloc::collections::BTreeMap;

/// The taken slots as half-open ranges, from start to end. Adjacent ranges are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slots(BTreeMap<u32, u32>);

impl Slots {
    pub(crate) fn lowest_free(&self) -> u32 {
        self.0.get(&0).copied().unwrap_or(0)
    }

    /// Takes a free slot.
    pub(crate) fn take(&mut self, slot: u32) {
        let end = self.0.remove(&(slot + 1)).unwrap_or(slot + 1);
        match self.0.range_mut(..slot).next_back() {
            Some((_, before)) if *before == slot => *before = end,
            _ => drop(self.0.insert(slot, end)),
        }
    }

    /// Frees a taken slot.
    pub(crate) fn free(&mut self, slot: u32) {
        let Some((&start, &end)) = self.0.range(..=slot).next_back() else { return };
        if start == slot {
            self.0.remove(&start);
        } else {
            self.0.insert(start, slot);
        }
        if slot + 1 < end {
            self.0.insert(slot + 1, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeSet;
    use alloc::vec::Vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn lowest_free_returns_the_first_unused_slot(
            steps in prop::collection::vec(prop::option::of(0..40_u32), 1..200),
        ) {
            let (mut slots, mut taken) = (Slots::default(), BTreeSet::new());
            for step in steps {
                let lowest = (0..).find(|slot| !taken.contains(slot)).expect("an end");
                prop_assert_eq!(slots.lowest_free(), lowest);
                match step {
                    Some(slot) if taken.remove(&slot) => slots.free(slot),
                    Some(slot) => {
                        slots.take(slot);
                        taken.insert(slot);
                    }
                    None => {
                        slots.take(lowest);
                        taken.insert(lowest);
                    }
                }
                let found = Vec::from_iter(slots.0.iter().flat_map(|(start, end)| *start..*end));
                prop_assert_eq!(found, taken.iter().copied().collect::<Vec<_>>());
                // Two nodes with the same slots must have the same ranges.
                let mut same = Slots::default();
                taken.iter().for_each(|slot| same.take(*slot));
                prop_assert_eq!(&slots, &same);
            }
        }
    }
}
