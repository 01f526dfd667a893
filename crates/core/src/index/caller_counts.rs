//! Counts items per caller. A caller without items takes no space.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use leasehold_types::Caller;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CallerCounts(HashMap<Caller, u32>);

impl CallerCounts {
    pub(crate) fn count(&self, caller: Caller) -> u64 {
        self.0.get(&caller).copied().unwrap_or(0).into()
    }

    pub(crate) fn add(&mut self, caller: Caller) {
        *self.0.entry(caller).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, caller: Caller) {
        if let Entry::Occupied(mut entry) = self.0.entry(caller) {
            *entry.get_mut() -= 1;
            if *entry.get() == 0 {
                entry.remove();
            }
        }
    }
}

impl FromIterator<Caller> for CallerCounts {
    fn from_iter<I: IntoIterator<Item = Caller>>(callers: I) -> Self {
        let mut caller_counts = Self::default();
        callers.into_iter().for_each(|caller| caller_counts.add(caller));
        caller_counts
    }
}
