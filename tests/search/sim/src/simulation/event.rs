//! All events of a run, as one type. The oracles check them, and the trace prints them.

use std::sync::Weak;
use std::time::Duration;

use leasehold_client::LeaseGuard;
use leasehold_raft::{Change, Node, NodeFailure, Role};
use leasehold_types::{FencingToken, Revision};
use tokio::sync::mpsc;

use super::forger::Attempt;
use super::log_on_disk::DurableEntry;
use super::network::Host;
use super::process::true_time;
use leasehold_history::record::Record;

/// An event in a simulation run.
#[derive(Clone, Debug)]
pub(crate) enum SimEvent {
    /// A fault, described in words.
    Fault(String),
    /// A node has started, or refused to start.
    Booted { node: u64, outcome: Result<Node, String> },
    /// A node has failed and stopped by itself.
    Failed { node: u64, why: String },
    /// A disk fault was injected. From now on, the node may stop or refuse to start.
    DiskFaultInjected { node: u64 },
    /// A machine got an empty disk, and with it a new node id.
    NewDisk { node: u64 },
    /// The operator begins to remove a node from the cluster.
    RemovalStarted { node: u64 },
    /// The operator got a response to its request for a membership change.
    ChangeAnswered { change: u64, done: bool, answer: String },
    /// A node was shut down.
    ShutDown { node: u64 },
    /// A node has applied a change.
    Applied { node: u64, change: Change },
    /// The state of a node between two batches.
    State { node: u64, state: StateSummary },
    /// The durable entry of each voter at a log index that was just applied. During a membership
    /// change, there is one list per voter set.
    LogsOnDisk { index: u64, logs: Vec<Vec<(u64, DurableEntry)>> },
    /// A node's client-facing services lagged behind its state machine, and missed changes.
    FellBehind { node: u64 },
    /// The role or the term of a node has changed.
    RoleChanged { node: u64, term: u64, role: Role, applied: Option<u64>, serves: bool },
    /// A client got a lease.
    Leased { lease: Weak<LeaseGuard> },
    /// A client has written a history record. `journal` identifies the incarnation of the client's
    /// process.
    Recorded { journal: u64, record: Record },
    /// The fault-free period begins or ends.
    FaultFree { is_fault_free: bool },
    /// An operator has pruned the store.
    Pruned { deleted: u64, is_held_back: bool },
    /// An operator is about to raise the floor of the store above all live leases, as a restore does.
    RaisingFloor { floor: u64 },
    /// The store has stopped because its disk failed.
    StoreFailed { why: String },
    /// A store's process begins.
    StoreStarted { host: Host },
    /// The status of a store, at its start and then at intervals.
    StoreState { host: Host, state: StoreSummary },
    /// The stopped store got a snapshot of its disk.
    StoreWentBack,
    /// A second store is about to start on a snapshot of the first one's disk.
    StoreCloned,
    /// An operator begins to adopt the unbound store.
    Adopting,
    /// The store is bound, and the only one on its counter. From now on, it must stay bound.
    StoreSettled,
    /// All nodes were stopped, and got a snapshot of their disks.
    ClusterWentBack,
    /// An operator has replaced the key for proofs.
    ProofKeyRotated,
    /// A store has answered the forger.
    Forged { attempt: Attempt, is_accepted: bool },
}

/// What the status of a store says about its binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreSummary {
    pub(crate) is_bound: bool,
    pub(crate) floor: u64,
    pub(crate) counter_id: u64,
    /// The number of steps of the counter. The cluster knows all of them but the last.
    pub(crate) count: u64,
}

/// Whether a node has stopped because it was removed from the cluster.
pub(crate) fn is_removal(why: &str) -> bool {
    why == NodeFailure::Removed.to_string()
}

/// A summary of a node's state between two batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateSummary {
    pub(crate) revision: Revision,
    pub(crate) digest: u64,
    pub(crate) broken: Vec<&'static str>,
    pub(crate) claims: usize,
    pub(crate) ended: usize,
    pub(crate) next_token: FencingToken,
    /// Whether the last entry deferred some expiries to the next entry.
    pub(crate) ends_left: bool,
}

/// Sends timestamped events to the simulator's main loop, in order.
#[derive(Clone, Debug)]
pub(crate) struct EventSender(mpsc::UnboundedSender<(Duration, SimEvent)>);

impl EventSender {
    pub(crate) fn new() -> (Self, mpsc::UnboundedReceiver<(Duration, SimEvent)>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    pub(crate) fn emit(&self, sim_event: SimEvent) {
        // Fails only after the end of the run.
        let _ = self.0.send((true_time(), sim_event));
    }
}
