//! The configuration of a node.

pub(crate) mod execution;
pub(crate) mod timing;

use std::time::Duration;

use leasehold_core::{LeaseState, Settings};
use leasehold_disk::{DiskId, StreamOptions};
use leasehold_limits::NodeLimits;
use leasehold_types::{Address, BadField, Name, NodeId};

use self::execution::Execution;
use self::timing::Timing;

/// A member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's disk id, from which its node id is derived.
    pub disk_id: DiskId,
    /// The member's human-readable name.
    pub name: Name,
    /// The address that clients connect to.
    pub client_address: Address,
    /// The address that other members connect to.
    pub peer_address: Address,
}

impl Member {
    /// The member's id.
    pub fn node_id(&self) -> NodeId {
        self.disk_id.node_id()
    }
}

#[cfg(test)]
impl Member {
    pub(crate) fn example(id: u8) -> Self {
        let address = |kind| Address::new("address", &format!("{kind}:{id}")).expect("a port");
        let mut disk_id = [id; 16];
        disk_id[1..8].fill(0);
        Self {
            disk_id: DiskId(disk_id),
            name: Name::new("name", &format!("node-{id}")).expect("a good name"),
            client_address: address("client"),
            peer_address: address("peer"),
        }
    }
}

/// The initial members and state of a new cluster. A `Vec<Member>` converts to it, with the default
/// state.
#[derive(Clone, Debug)]
pub struct ClusterInit {
    /// The first members. The node that initialises the cluster must be one of them.
    pub members: Vec<Member>,
    /// The initial state. `None` means an empty state with this node's settings and first token 1.
    pub state: Option<LeaseState>,
    /// The initialisation fails unless every member has run for this long.
    pub uptime_min: Duration,
}

impl From<Vec<Member>> for ClusterInit {
    fn from(members: Vec<Member>) -> Self {
        Self { members, state: None, uptime_min: Duration::ZERO }
    }
}

/// Limits on queues, batches, messages and files. When a queue is full, a request fails
/// immediately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The limits that an operator sets. This crate uses those for batches and queues.
    pub configured: NodeLimits,
    /// Maximum number of batches that a follower has in flight to the leader.
    pub forwards_in_flight_max: usize,
    /// Size of a snapshot chunk, in bytes.
    pub snapshot_chunk_bytes: usize,
    /// Maximum size of a message from a peer, in bytes. It must hold an append of 1 MiB plus one
    /// batch. The responses to a batch of renewals must fit too: 5,000 claims can take 3 MiB.
    pub message_bytes_max: usize,
    /// Maximum number of changes that are buffered for a slow receiver of [`crate::Node::applied`].
    /// A receiver that lags further gets an error.
    pub feed_lag_max: usize,
    /// Size of a log segment file, in bytes. An append that does not fit starts a new file.
    pub segment_bytes: u64,
    /// A segment file grows by this many bytes at a time, which are filled with zeros in advance.
    pub segment_step_bytes: u64,
    /// A peer's synced log position is persisted each time it has grown by this many record groups
    /// (one group per fsync). The position is used to detect a peer on an old copy of its disk.
    /// After this node restarts, a copy that lags by fewer groups can go unnoticed. At 1,000 groups
    /// a second, the default writes one small file every four seconds.
    pub groups_unsaved_max: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self::from(&NodeLimits::default())
    }
}

impl From<&NodeLimits> for Limits {
    fn from(configured: &NodeLimits) -> Self {
        Self {
            configured: configured.clone(),
            forwards_in_flight_max: 4,
            snapshot_chunk_bytes: 256 * KIB,
            message_bytes_max: 16 * MIB,
            feed_lag_max: 4096,
            segment_bytes: DISK_DEFAULTS.segment_bytes,
            segment_step_bytes: DISK_DEFAULTS.step_bytes,
            groups_unsaved_max: 4096,
        }
    }
}

/// Used only for its default sizes; the disk id is a placeholder.
const DISK_DEFAULTS: StreamOptions = StreamOptions::new(DiskId([0; 16]));

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// When to take a snapshot, and how much of the log to keep after it. Each node lowers `entries`
/// and `bytes` by a random jitter of up to a quarter.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct SnapshotPolicy {
    /// Take a snapshot when this many entries were applied since the last snapshot. The threshold
    /// grows by this value for every 200,000 claims.
    pub entries: u64,
    /// Take a snapshot when the log in memory exceeds this many bytes.
    pub bytes: u64,
    /// How many log entries to keep after a snapshot, so that slightly lagging followers can catch
    /// up.
    pub keep_entries: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        Self { entries: 10_000, bytes: 64 << 20, keep_entries: 1_000 }
    }
}

/// The configuration of a [`crate::Node`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The name of the cluster that this node initialises. The rest of the cluster's id is random.
    pub cluster_name: Name,
    /// This node's human-readable name.
    pub name: Name,
    /// The address at which clients reach this node.
    pub client_address: Address,
    /// The address at which the other members reach this node.
    pub peer_address: Address,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// Limits on queues and messages.
    pub limits: Limits,
    /// When snapshots are taken.
    pub snapshots: SnapshotPolicy,
    /// Where fsyncs and snapshot encoding run.
    pub execution: Execution,
    /// The settings of a cluster that this node initialises, unless the
    /// [`ClusterInit`](crate::ClusterInit) has an initial state with its own settings.
    pub settings: Settings,
}

impl NodeConfig {
    /// Checks that the values are allowed and consistent.
    ///
    /// # Errors
    /// [`BadField`] for the first invalid value.
    pub fn check(&self) -> Result<(), BadField> {
        self.settings.check().map_err(|bad| bad.inside("settings"))?;
        if self.snapshots.entries == 0 {
            return Err(BadField::new("snapshots.entries", "0", "1 or more"));
        }
        self.timing.check()
    }
}
