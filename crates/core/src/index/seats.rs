//! The numbers of the taken seats of one resource. Finds the lowest free one in O(log n).

use alloc::collections::BTreeMap;

/// The taken seats as runs: the first seat of each run, and the free seat after it. Two runs never touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seats(BTreeMap<u32, u32>);

impl Seats {
    pub(crate) fn lowest_free(&self) -> u32 {
        self.0.get(&0).copied().unwrap_or(0)
    }

    pub(crate) fn is_taken(&self, seat: u32) -> bool {
        self.0.range(..=seat).next_back().is_some_and(|(_, end)| seat < *end)
    }

    /// Takes a free seat.
    pub(crate) fn take(&mut self, seat: u32) {
        let end = self.0.remove(&(seat + 1)).unwrap_or(seat + 1);
        match self.0.range_mut(..seat).next_back() {
            Some((_, before)) if *before == seat => *before = end,
            _ => drop(self.0.insert(seat, end)),
        }
    }

    /// Frees a taken seat.
    pub(crate) fn free(&mut self, seat: u32) {
        let Some((&start, &end)) = self.0.range(..=seat).next_back() else { return };
        if start == seat {
            self.0.remove(&start);
        } else {
            self.0.insert(start, seat);
        }
        if seat + 1 < end {
            self.0.insert(seat + 1, end);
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
        fn the_lowest_free_seat_is_the_first_that_nobody_has(
            steps in prop::collection::vec(prop::option::of(0..40_u32), 1..200),
        ) {
            let (mut seats, mut taken) = (Seats::default(), BTreeSet::new());
            for step in steps {
                let lowest = (0..).find(|seat| !taken.contains(seat)).expect("an end");
                prop_assert_eq!(seats.lowest_free(), lowest);
                match step {
                    Some(seat) if taken.remove(&seat) => seats.free(seat),
                    Some(seat) => {
                        seats.take(seat);
                        taken.insert(seat);
                    }
                    None => {
                        seats.take(lowest);
                        taken.insert(lowest);
                    }
                }
                let found: Vec<u32> = (0..250).filter(|seat| seats.is_taken(*seat)).collect();
                prop_assert_eq!(found, taken.iter().copied().collect::<Vec<_>>());
                // Two nodes with the same seats must have the same runs.
                let mut same = Seats::default();
                taken.iter().for_each(|seat| same.take(*seat));
                prop_assert_eq!(&seats, &same);
            }
        }
    }
}
