//! The snapshots of running backups.
//!
//! redb cannot reuse a page that a snapshot still sees, so each commit grows the file during a
//! backup. Writes are more important than a backup. So the writer cancels a backup when half of the
//! disk space that was free at its start is gone, and all backups before it refuses a write.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tracing::warn;

use super::reserve::Reserve;
use super::snapshot::Snapshot;

/// The snapshot of one backup. `None` after the writer has cancelled the backup.
pub(super) type SharedSnapshot = Mutex<Option<Snapshot>>;

#[derive(Debug)]
pub(super) struct Backups {
    reserve: Arc<Reserve>,
    /// Each backup's snapshot, and the free bytes of the disk at its start.
    running: Mutex<Vec<(Weak<SharedSnapshot>, u64)>>,
}

impl Backups {
    pub(super) fn new(reserve: Arc<Reserve>) -> Self {
        Self { reserve, running: Mutex::default() }
    }

    /// Registers a backup, which runs until the result is dropped.
    pub(super) fn begin(&self, snapshot: Snapshot) -> Arc<SharedSnapshot> {
        let snapshot = Arc::new(Mutex::new(Some(snapshot)));
        let (free, mut running) = (self.reserve.free_bytes().unwrap_or(0), self.running.lock());
        running.retain(|(snapshot, _)| snapshot.strong_count() > 0);
        running.push((Arc::downgrade(&snapshot), free));
        snapshot
    }

    /// Cancels the backups that have used up their disk space. Returns whether any backup was
    /// running.
    pub(super) fn limit(&self) -> bool {
        let mut free = None;
        self.cancel_if(|at_start| {
            free.get_or_insert_with(|| self.reserve.free_bytes())
                .is_some_and(|it| it < at_start / 2)
        })
    }

    pub(super) fn cancel_all(&self) {
        self.cancel_if(|_| true);
    }

    fn cancel_if(&self, mut must_end: impl FnMut(u64) -> bool) -> bool {
        let mut running = self.running.lock();
        let was_running = !running.is_empty();
        running.retain(|(snapshot, free_at_start)| {
            let Some(snapshot) = snapshot.upgrade() else { return false };
            let is_cancelled = must_end(*free_at_start);
            if is_cancelled {
                warn!("cancelling a backup, because the disk fills up while it keeps its snapshot");
                *snapshot.lock() = None;
            }
            !is_cancelled
        });
        was_running
    }
}
