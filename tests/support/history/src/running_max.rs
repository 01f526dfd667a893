//! The largest value that was known before a given time. Most real-time checks use this.

/// A running maximum over values that are sorted by time.
#[derive(Clone, Debug)]
pub(crate) struct RunningMax<T> {
    known: Vec<(u64, T)>,
}

impl<T: Ord + Copy> RunningMax<T> {
    /// Builds the index from `(time, value)` pairs. O(n log n).
    pub(crate) fn new(mut known: Vec<(u64, T)>) -> Self {
        known.sort_unstable();
        let mut greatest: Option<T> = None;
        for (_, value) in &mut known {
            *value = greatest.map_or(*value, |greatest| greatest.max(*value));
            greatest = Some(*value);
        }
        Self { known }
    }

    /// The largest value known before this time. O(log n).
    pub(crate) fn before(&self, ns: u64) -> Option<T> {
        let end = self.known.partition_point(|(known_ns, _)| *known_ns < ns);
        end.checked_sub(1).map(|last| self.known[last].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_running_max_returns_the_largest_earlier_value_not_the_latest() {
        let running_max = RunningMax::new(vec![(30, 2), (10, 1), (20, 5)]);
        let before = [10, 11, 20, 21, 99].map(|ns| running_max.before(ns));
        assert_eq!(before, [None, Some(1), Some(1), Some(5), Some(5)]);
    }
}
