//! What the cluster remembers for its stores: a counter for each database, and the epoch of the key
//! for proofs.

use alloc::collections::BTreeMap;

/// The maximum number of databases. Retired ones count too, because they are never forgotten.
pub(crate) const STORE_COUNTERS_MAX: usize = 10_000;

/// How far a store's database has advanced. A store that finds the cluster ahead of its own disk
/// knows that the disk went back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreCounter {
    /// The number of steps that the database has published.
    pub count: u64,
    /// A random value of the last step. It tells two copies with the same `count` apart.
    pub value: u64,
    /// The database's floor at the last step.
    pub floor: u64,
    /// Whether another database has replaced this one. That is final.
    pub is_retired: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stores {
    pub(crate) proof_epoch: u64,
    pub(crate) counters: BTreeMap<u64, StoreCounter>,
}

impl Stores {
    /// Returns whether the counter was changed.
    pub(crate) fn swap(&mut self, id: u64, from: Option<StoreCounter>, to: StoreCounter) -> bool {
        let stored = self.counters.get(&id).copied();
        let has_room = self.counters.len() < STORE_COUNTERS_MAX;
        let done = stored == from && stored.map_or(has_room, |stored| !stored.is_retired);
        if done {
            self.counters.insert(id, to);
        }
        done
    }

    /// Returns the new epoch.
    pub(crate) fn rotate_proof_key(&mut self) -> u64 {
        // Each rotation takes a revision, so the revisions are exhausted first.
        self.proof_epoch = self.proof_epoch.saturating_add(1);
        self.proof_epoch
    }
}
