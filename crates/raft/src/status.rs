//! A node's status. It may be outdated, so no decision about leases relies on it.

use std::collections::BTreeSet;
use std::sync::Arc;

use leasehold_host::TaskFailure;
use leasehold_types::{FencingToken, LeaseTime, NodeId, Revision};

use crate::config::Member;
use crate::watched::{Publisher, watched};

/// The status of a node, as of its last update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// This node's id.
    pub node_id: NodeId,
    /// Its role in the cluster.
    pub role: Role,
    /// The leader, as far as this node knows. It may be this node itself.
    pub leader: Option<Member>,
    /// The node's current Raft term.
    pub term: u64,
    /// Last index of its log.
    pub last_log_index: Option<u64>,
    /// Last index applied to its state.
    pub applied_index: Option<u64>,
    /// Last index covered by its snapshot.
    pub snapshot_index: Option<u64>,
    /// Revision of its state.
    pub revision: Revision,
    /// Lease time of its state: the replicated clock by which leases expire.
    pub at: LeaseTime,
    /// The number of claims in its state: leases, and requests that wait for a lease.
    pub claims: u64,
    /// The last fencing token issued in its state.
    pub last_token: Option<FencingToken>,
    /// On the leader: whether a majority answered lately. On a follower:
    /// whether it knows a leader.
    pub has_quorum: bool,
    /// Whether this node accepts requests now. A leader must have applied an entry of its term, and
    /// a majority must answer it. A follower must know the leader.
    pub serving: bool,
    /// The members as this node knows them, ascending by id.
    pub members: Vec<Member>,
    /// The members that vote. New members vote only when they have the whole log.
    pub voters: BTreeSet<NodeId>,
    /// The failure that stopped the node permanently.
    pub failed: Option<NodeFailure>,
}

/// A node's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Role {
    /// It belongs to no cluster yet, or does not vote.
    #[default]
    Learner,
    /// It replicates the log of the leader.
    Follower,
    /// It has started an election and asks the others for their votes.
    Candidate,
    /// It leads.
    Leader,
    /// It was shut down or has failed.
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
    /// The cluster goes on without this node.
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
        Self(Arc::new(watched(None).0))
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
