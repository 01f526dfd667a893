//! A shared counter of the record groups that a record stream has synced.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of the newest record group that is known to be synced. It only grows. All clones
/// share one atomic number.
#[derive(Clone, Debug, Default)]
pub struct SyncedGroup(Arc<AtomicU64>);

impl SyncedGroup {
    /// A counter that starts at `group`.
    #[must_use]
    pub fn new(group: u64) -> Self {
        Self(Arc::new(AtomicU64::new(group)))
    }

    /// Raises the number to `group`. A smaller `group` changes nothing.
    pub fn raise(&self, group: u64) {
        self.0.fetch_max(group, Ordering::AcqRel);
    }

    /// The newest record group known to be synced; 0 if there is none.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }
}
