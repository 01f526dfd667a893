//! All events of a run, as one type. The oracles check them, and the trace prints them.

use std::sync::Weak;
use std::time::Duration;

use leasehold_client::LeaseGuard;
use leasehold_raft::{Change, Node, NodeFailure, Role};
use leasehold_types::{FencingToken, Revision};
use tokio::sync::mpsc;

use super::log_on_disk::Kept;
use super::process::true_time;
use leasehold_history::record::Record;

/// An event.
#[derive(Clone, Debug)]
pub(crate) enum Seen {
    /// A fault, described in words.
    Fault(String),
    /// A node has started, or refused to start.
    Booted { node: u64, outcome: Result<Node, String> },
    /// A node has failed and stopped by itself.
    Failed { node: u64, why: String },
    /// A disk gets a fault. From now on, its node may stop or refuse to start.
    DiskHurt { node: u64 },
    /// A machine has got an empty disk, and so another node.
    NewDisk { node: u64 },
    /// The operator begins to remove a node from the cluster.
    Leaves { node: u64 },
    /// The operator got an answer to its request for a change of members.
    ChangeAnswered { change: u64, done: bool, answer: String },
    /// A node was shut down.
    LeftInOrder { node: u64 },
    /// A node has applied a change.
    Applied { node: u64, change: Change },
    /// The state of a node between two batches.
    State { node: u64, state: StateSeen },
    /// What the disks of the voters durably have at a log index that a node has just applied. There
    /// are two lists while the voters change: one of the voters before, and one of those
    /// afterwards.
    LogsOnDisk { index: u64, logs: Vec<Vec<(u64, Kept)>> },
    /// The services of a node have lost changes, because they were behind.
    FellBehind { node: u64 },
    /// The role or the term of a node has changed.
    Stands { node: u64, term: u64, role: Role, applied: Option<u64>, serves: bool },
    /// A client got a lease.
    Leased { lease: Weak<LeaseGuard> },
    /// A client recorded what it did. Each journal belongs to one run of a client's process.
    Recorded { journal: u64, record: Record },
    /// From now on, nothing disturbs the cluster, or something may do so again.
    Calm { is_calm: bool },
    /// An operator has pruned the store.
    Pruned { deleted: u64, is_held_back: bool },
    /// The store has stopped because its disk failed.
    StoreFailed { why: String },
}

/// Whether a node has stopped because it was removed from the cluster.
pub(crate) fn is_removal(why: &str) -> bool {
    why == NodeFailure::Removed.to_string()
}

/// A summary of a node's state between two batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateSeen {
    pub(crate) revision: Revision,
    pub(crate) digest: u64,
    pub(crate) broken: Vec<&'static str>,
    pub(crate) claims: usize,
    pub(crate) ended: usize,
    pub(crate) next_token: FencingToken,
    /// Whether the last entry left expired claims to the next one.
    pub(crate) ends_left: bool,
}

/// Sends events to the world, in order and with their true time.
#[derive(Clone, Debug)]
pub(crate) struct Reporter(mpsc::UnboundedSender<(Duration, Seen)>);

impl Reporter {
    pub(crate) fn new() -> (Self, mpsc::UnboundedReceiver<(Duration, Seen)>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    pub(crate) fn say(&self, seen: Seen) {
        // Fails only after the end of the run.
        let _ = self.0.send((true_time(), seen));
    }
}
