//! The hub's subscription to the changes that its node applies.

use std::sync::Arc;

use leasehold_raft::Change;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

/// An applied change. `after_gap` is set if changes directly before it were lost.
#[derive(Debug)]
pub(super) struct Update {
    pub(super) change: Change,
    pub(super) after_gap: bool,
}

/// The receiving end of a node's change feed.
#[derive(Debug)]
pub(crate) struct Feed {
    changes: Receiver<Change>,
    /// Whether changes were lost since the last one that was returned.
    missed: bool,
}

impl Feed {
    /// `changes` must be subscribed before the node starts. Otherwise the feed misses the changes
    /// that the node replays from its log.
    pub(crate) const fn new(changes: Receiver<Change>) -> Self {
        Self { changes, missed: false }
    }

    /// Waits for the next change. `None` when the node has ended. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Update> {
        loop {
            match self.changes.recv().await {
                Ok(change) => return Some(self.update(change)),
                Err(RecvError::Lagged(changes)) => self.miss(changes),
                Err(RecvError::Closed) => return None,
            }
        }
    }

    pub(super) fn try_next(&mut self) -> Option<Update> {
        loop {
            match self.changes.try_recv() {
                Ok(change) => return Some(self.update(change)),
                Err(TryRecvError::Lagged(changes)) => self.miss(changes),
                Err(TryRecvError::Empty | TryRecvError::Closed) => return None,
            }
        }
    }

    fn update(&mut self, change: Change) -> Update {
        Update { change, after_gap: std::mem::take(&mut self.missed) }
    }

    fn miss(&mut self, changes: u64) {
        tracing::warn!(
            changes,
            "the hub fell behind and lost changes; clients must list and watch again"
        );
        self.missed = true;
    }
}
