//! A node's status. It may be outdated, so no decision about leases relies on it.

use std::collections::BTreeSet;
use std::sync::Arc;

use leasehold_host::TaskFailure;
use leasehold_types::{FencingToken, LeaseTime, NodeId, Revision};

use crate::config::Member;
use crate::watch::{Publisher, watch_channel};

/// The status of a node, as of its last update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// This node's id.
    pub node_id: NodeId,
    /// The node's Raft role.
    pub role: Role,
    /// The leader, as far as this node knows. It may be this node itself.
    pub leader: Option<Member>,
    /// The node's current Raft term.
    pub term: u64,
    /// The last index of the log.
    pub last_log_index: Option<u64>,
    /// The last applied log index.
    pub applied_index: Option<u64>,
    /// The last log index that the snapshot covers.
    pub snapshot_index: Option<u64>,
    /// Revision of the applied state.
    pub revision: Revision,
    /// Lease time of the applied state: the replicated clock by which leases expire.
    pub at: LeaseTime,
    /// The end of the grace period. `None` until the node has applied the cluster's first entry.
    pub grace_period_end: Option<LeaseTime>,
    /// The number of claims: waiting, held or in lock-delay.
    pub claims: u64,
    /// The last fencing token issued or skipped, according to the applied state.
    pub last_token: Option<FencingToken>,
    /// On the leader: whether a majority responded recently. On a follower: whether it knows a
    /// leader.
    pub has_quorum: bool,
    /// Whether this node accepts requests now. A leader must have applied an entry of its term, and
    /// a majority must answer it. A follower must know the leader.
    pub serving: bool,
    /// The members as this node knows them, ascending by id.
    pub members: Vec<Member>,
    /// The members that vote. New members vote only after they have caught up with the log.
    pub voters: BTreeSet<NodeId>,
    /// The failure that stopped the node permanently.
    pub failed: Option<NodeFailure>,
}

/// A node's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Role {
    /// The node belongs to no cluster yet, or does not vote.
    #[default]
    Learner,
    /// The node replicates the log of the leader.
    Follower,
    /// The node has started an election and is requesting votes.
    Candidate,
    /// The node is the leader.
    Leader,
    /// The node was shut down or has failed.
    Stopped,
}

/// Why a node stopped permanently. Its process should exit and be restarted, unless the node was
/// removed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeFailure {
    /// The disk failed, or its contents are damaged. The node no longer writes or answers.
    #[error("storage failed: {why}")]
    Storage {
        /// The disk's error.
        why: String,
    },
    /// The node was removed from its cluster.
    #[error(
        "this node was removed from its cluster; to add it again, stop it, empty its data \
         directory, start it, and run `leasehold cluster add`"
    )]
    Removed,
    /// An essential background task has ended.
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

/// The first failure of a node, if there was one. All clones share one value.
#[derive(Clone, Debug)]
pub(crate) struct Failure(Arc<Publisher<Option<NodeFailure>>>);

impl Failure {
    pub(crate) fn none() -> Self {
        Self(Arc::new(watch_channel(None).0))
    }

    /// Records a failure. Only the first one is kept, because later ones are often its
    /// consequences.
    pub(crate) fn record(&self, failure: NodeFailure) {
        self.0.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(failure);
            is_first
        });
    }

    pub(crate) fn get(&self) -> Option<NodeFailure> {
        self.0.borrow().clone()
    }

    pub(crate) async fn wait(&self) -> NodeFailure {
        let failure = self.0.subscribe().wait_for(Option::is_some).await;
        failure.ok().flatten().expect("`self` keeps the channel open")
    }
}
