//! [`SlotMap`]: the holders of a semaphore's slots.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::names::Holder;

/// The slots of a resource grouped by holder, such as the shards of each worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotMap {
    /// The number of slots. If the leases specify different counts, this is the maximum.
    pub slots: u32,
    /// The slots of each holder, in ascending order.
    pub holders: BTreeMap<Holder, Vec<u32>>,
    /// The map covers only the slots below this number. It equals `slots`, unless the map was
    /// truncated, for example at [`Self::LEASES_MAX`] taken slots.
    pub complete_below: u32,
}

impl SlotMap {
    /// The maximum number of leases and lock-delays in all maps of one response.
    #[doc(hidden)]
    pub const LEASES_MAX: usize = 4_096;

    /// The slots below `complete_below` that are free or in lock-delay, in ascending order.
    pub fn unowned(&self) -> impl Iterator<Item = u32> {
        let owned = BTreeSet::from_iter(self.holders.values().flatten());
        (0..self.complete_below).filter(move |slot| !owned.contains(slot))
    }
}
