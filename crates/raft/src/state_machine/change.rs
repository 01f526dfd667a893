//! Notifications about changes of the replicated state.

use std::ops::Range;
use std::sync::Arc;

use leasehold_core::{Event, Renewals};
use leasehold_types::{LeaseTime, Revision};

/// A change of this node's state, in log order. All nodes report the same changes, but a node that
/// lags far behind gets a snapshot in place of some batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A batch was applied. All receivers share it.
    Batch(Arc<AppliedBatch>),
    /// A snapshot replaced the whole state. The events that it covers are not reported.
    SnapshotInstalled {
        /// The last log index that the snapshot covers.
        log_index: u64,
        /// The snapshot's revision.
        revision: Revision,
        /// The snapshot's lease time.
        at: LeaseTime,
    },
}

/// An applied batch of commands: one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedBatch {
    /// The batch's log index.
    pub log_index: u64,
    /// The revision of the state after the batch.
    pub revision: Revision,
    /// The lease time of the state after the batch.
    pub at: LeaseTime,
    /// The events of claims, ordered by revision. Empty if the batch only advanced lease time or
    /// extended leases.
    pub events: Vec<Event>,
    /// The renewed leases.
    pub renewals: Renewals,
    /// The revisions that the batch has skipped.
    pub skipped_revisions: Option<Range<Revision>>,
    /// Whether this process has proposed the batch as the leader. Only this field differs between
    /// nodes. It is false when the log is replayed, so that metrics do not count a batch twice.
    pub is_proposed_here: bool,
}
