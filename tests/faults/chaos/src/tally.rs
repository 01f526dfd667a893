//! Counts the events of a run by name.

use std::collections::BTreeMap;
use std::fmt;

/// Counts by name. A name that was never counted is 0.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventCounts {
    counts: BTreeMap<String, u64>,
}

impl EventCounts {
    pub(crate) fn add(&mut self, name: &str, more: u64) {
        *self.counts.entry(name.to_owned()).or_default() += more;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (name, count) in other.iter() {
            self.add(name, count);
        }
    }

    pub(crate) fn get(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or_default()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.counts.iter().map(|(name, count)| (name.as_str(), *count))
    }
}

impl fmt::Display for EventCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|(name, count)| writeln!(f, "{name:>32}  {count}"))
    }
}
