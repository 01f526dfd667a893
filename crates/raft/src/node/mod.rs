//! The handle through which the rest of the program uses a Raft node.

mod compactor;
mod consensus;
pub(crate) mod handler;
mod observer;
pub(crate) mod start;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use leasehold_api::Problem;
use leasehold_clock::Clock;
use leasehold_core::{Command, LeaseState};
use leasehold_limits::table::READS_WAITING;
use leasehold_types::{ClusterId, Fault, NodeId, Source};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{broadcast, mpsc, oneshot};

use self::consensus::Consensus;
use crate::barrier::BarrierWaiter;
use crate::config::{ClusterInit, Member};
use crate::membership::{CommittedMembers, MembersChange};
use crate::peer::auth::PeerAuth;
use crate::peer::calls::LinkTest;
use crate::peer::latency::{LatencyReport, Measurements};
use crate::peer::transport::PeerHandler;
use crate::propose::proposal::{Outcomes, Proposal};
use crate::propose::relay::Relay;
use crate::state_machine::change::Change;
use crate::status::{Failure, NodeFailure, NodeStatus, Role};
use crate::watch::{Publisher, Subscriber};

/// Resolves when a background task or thread has ended.
pub(crate) type TaskEnd = Shared<BoxFuture<'static, ()>>;

/// A handle to one member of a cluster. Clones share the node. Call [`Node::shutdown`] before you
/// drop the last clone.
#[derive(Clone)]
pub struct Node {
    pub(crate) inner: Arc<Inner>,
    relay: Option<Arc<Relay>>,
}

pub(crate) struct Inner {
    pub(crate) runtime: Arc<dyn leasehold_net::Runtime>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) barriers: mpsc::Sender<BarrierWaiter>,
    pub(crate) status: Subscriber<NodeStatus>,
    pub(crate) feed: broadcast::Sender<Change>,
    pub(crate) stop: Publisher<bool>,
    pub(crate) handler: Arc<dyn PeerHandler>,
    pub(crate) auth: Arc<PeerAuth>,
    pub(crate) proposer: TaskEnd,
    pub(crate) log_ended: TaskEnd,
    pub(crate) failure: Failure,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({})", self.own().name)
    }
}

impl Node {
    /// Queues a command, or fails immediately if the queue is full. A follower forwards its queued
    /// commands to the leader. The queue serves callers round-robin, and each caller's connections
    /// round-robin.
    ///
    /// # Errors
    /// [`Fault::QueueFull`], or [`Fault::ShuttingDown`] if the node is stopping or has failed. The
    /// [`Proposal`] returns all other faults.
    pub fn propose(&self, source: Source, command: Command) -> Result<Proposal, Fault> {
        self.propose_within(source, command, Duration::ZERO)
    }

    /// Like [`Node::propose`], but a renewal may wait up to `max_commit_delay` to share a log entry
    /// with other commands. Its outcome says how long it has waited.
    ///
    /// # Errors
    /// Same as [`Node::propose`].
    pub fn propose_within(
        &self,
        source: Source,
        command: Command,
        max_commit_delay: Duration,
    ) -> Result<Proposal, Fault> {
        let outcomes = self.outcomes();
        self.propose_into(source, command, max_commit_delay, &outcomes, 0)?;
        Ok(Proposal(outcomes))
    }

    /// Creates a channel for use with [`Node::propose_into`] on this handle.
    #[must_use]
    pub fn outcomes(&self) -> Outcomes {
        Outcomes::new(self.relay.clone())
    }

    /// Like [`Node::propose_within`], but sends the outcome to `outcomes`, labelled with `number`.
    /// Commands that are in flight at the same time must have different numbers. After an error,
    /// `number` may be used again.
    ///
    /// # Errors
    /// Same as [`Node::propose`].
    pub fn propose_into(
        &self,
        source: Source,
        command: Command,
        max_commit_delay: Duration,
        outcomes: &Outcomes,
        number: usize,
    ) -> Result<(), Fault> {
        if self.inner.failure.get().is_some() {
            return Err(Fault::ShuttingDown);
        }
        self.inner.consensus.propose(source, command, max_commit_delay, outcomes.reply_for(number))
    }

    /// Returns a handle for use on another thread. The handle batches cross-thread wake-ups. The
    /// returned task must run on that thread while the handle is used.
    pub fn relayed(&self) -> (Self, BoxFuture<'static, ()>) {
        let (relay, consensus) = (Arc::<Relay>::default(), self.inner.consensus.clone());
        let node = Self { inner: self.inner.clone(), relay: Some(relay.clone()) };
        (node, Box::pin(relay.run(move || consensus.wake_proposer())))
    }

    /// Waits until this node's state includes every outcome that any node had returned before the
    /// call. A [`Node::query`] after it is a linearizable read (ReadIndex; Ongaro, PhD thesis,
    /// 6.4). Calls that wait at the same time share one request to the leader.
    ///
    /// # Errors
    /// [`Fault::NoLeader`] if no leader confirmed its majority in time, [`Fault::QueueFull`],
    /// [`Fault::ShuttingDown`].
    pub async fn barrier(&self) -> Result<(), Fault> {
        let (waiter, passed) = oneshot::channel();
        self.inner.barriers.try_send(waiter).map_err(|refused| match refused {
            TrySendError::Full(_) => READS_WAITING.exceeded(),
            TrySendError::Closed(_) => Fault::ShuttingDown,
        })?;
        self.inner.consensus.barrier(passed).await.ok_or_else(|| self.no_leader())?
    }

    /// Runs `read` on this node's state, which may lag behind the leader's. After a
    /// [`Node::barrier`] the read is linearizable. Keep `read` short, because no batch is applied
    /// while it runs.
    ///
    /// # Errors
    /// [`Fault::NoLeader`] before the cluster is initialised, [`Fault::ShuttingDown`].
    pub async fn query<T, F>(&self, read: F) -> Result<T, Fault>
    where
        F: FnOnce(&LeaseState) -> T + Send + 'static,
        T: Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        self.inner.consensus.query(Box::new(|state| drop(reply.send(state.map(read))))).await;
        answer.await.map_err(|_| Fault::ShuttingDown)?.ok_or_else(|| self.no_leader())
    }

    /// A copy of the state with this node's whole log applied. Uncommitted entries are included,
    /// because a node without a leader cannot learn whether they are committed. No entry is applied
    /// while the copy is made.
    ///
    /// # Errors
    /// [`Fault::NoLeader`] if the node has no state, or is stopping.
    pub async fn state_at_end_of_log(&self) -> Result<LeaseState, Fault> {
        self.inner.consensus.state_at_end_of_log().await.ok_or_else(|| self.no_leader())
    }

    fn no_leader(&self) -> Fault {
        let status = self.inner.status.borrow();
        let leader = status.leader.as_ref().filter(|leader| leader.node_id() != status.node_id);
        Fault::NoLeader { leader_address: leader.map(|leader| leader.client_address.clone()) }
    }

    /// Subscribes to all changes of this node's state from now on. A receiver that is too slow gets
    /// [`broadcast::error::RecvError::Lagged`] and must then read the state again.
    pub fn applied(&self) -> broadcast::Receiver<Change> {
        self.inner.feed.subscribe()
    }

    /// Tasks and timers on the runtime of this node. Do not compare its instants with those of
    /// another clock.
    pub fn runtime(&self) -> &Arc<dyn leasehold_net::Runtime> {
        &self.inner.runtime
    }

    /// This node's status. It may be outdated.
    pub fn status(&self) -> NodeStatus {
        self.inner.status.borrow().clone()
    }

    /// The epoch of the key for proofs in this node's state, which may lag behind the leader's.
    pub fn proof_epoch(&self) -> u64 {
        self.inner.consensus.proof_epoch()
    }

    /// The measured latencies of this node's disk and of its links to the other members.
    pub fn latencies(&self) -> LatencyReport {
        self.inner.consensus.latencies()
    }

    /// The measurements behind this node's metrics and health probes.
    pub fn measurements(&self) -> Measurements {
        self.inner.consensus.measurements()
    }

    /// How long this node has run, by the slower of its clocks.
    pub fn uptime(&self) -> Duration {
        self.inner.consensus.uptime()
    }

    /// The clocks of this node.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.inner.clock
    }

    /// Watches [`Node::status`] for changes.
    pub fn watch_status(&self) -> Subscriber<NodeStatus> {
        self.inner.status.clone()
    }

    /// Waits until the node has failed permanently. The process should then exit with a non-zero
    /// status, unless the node was removed. Never returns if [`Node::shutdown`] stops a node that
    /// has not failed.
    pub async fn failed(&self) -> NodeFailure {
        self.inner.failure.wait().await
    }

    /// Whether this node has stopped because it was removed from its cluster.
    pub fn was_removed(&self) -> bool {
        self.inner.failure.get() == Some(NodeFailure::Removed)
    }

    /// This node's own disk id, name and addresses.
    pub fn own(&self) -> &Member {
        &self.inner.auth.own
    }

    /// The cluster that this node belongs to. `None` until the node has joined one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.inner.auth.cluster().map(|cluster| cluster.id.clone())
    }

    /// The initial state of this node's cluster. `None` if the node belongs to no cluster.
    pub fn initial_state(&self) -> Option<LeaseState> {
        let cluster = self.inner.auth.cluster()?;
        let state = LeaseState::restore(&cluster.initial_state);
        Some(state.expect("it was checked when the list of members was read"))
    }

    /// Initialises a cluster. This node must be one of its members, and all members must be up and
    /// belong to no cluster.
    ///
    /// # Errors
    /// [`Problem::Members`], [`Problem::BadField`], or [`Fault::ShuttingDown`].
    pub async fn init(&self, cluster_init: impl Into<ClusterInit>) -> Result<ClusterId, Problem> {
        self.inner.consensus.init(cluster_init.into()).await
    }

    /// Takes the next step of a membership change, if this node is the leader. Repeat the call
    /// until it returns [`MembersChange::Done`]. Adding a voter or removing a non-member is a
    /// no-op.
    ///
    /// # Errors
    /// [`Problem::Members`], or a [`Fault`].
    pub async fn change_members(
        &self,
        add: Vec<Member>,
        remove: &BTreeSet<NodeId>,
    ) -> Result<MembersChange, Problem> {
        self.inner.consensus.change(add, remove).await
    }

    /// Contacts members at their new addresses. Returns true if the log had these addresses
    /// already.
    ///
    /// # Errors
    /// [`Problem::Members`], if a node does not answer there or was removed.
    pub async fn readdress(&self, nodes: &[Member]) -> Result<bool, Problem> {
        self.inner.consensus.readdress(nodes).await
    }

    /// Tests the link to another member now. `None` if this node knows no such member.
    pub async fn ping(&self, node_id: NodeId) -> Option<LinkTest> {
        self.inner.consensus.ping(node_id).await
    }

    /// This node's view of the membership. `None` until the latest membership is known to be
    /// committed.
    pub fn committed_members(&self) -> Option<CommittedMembers> {
        self.inner.consensus.committed_members()
    }

    /// If this node is the leader, transfers leadership to the follower with the longest log. Waits
    /// for the election, but at most [`crate::Timing::transfer_leadership`]. Retries once if this
    /// node is re-elected. Returns true if this node is no longer the leader.
    pub async fn transfer_leadership(&self) -> bool {
        let term = self.status().term;
        self.transfer_leadership_to(|_| true).await
            || self.status().term > term && self.transfer_leadership_to(|_| true).await
    }

    /// Like [`Node::transfer_leadership`], but without a retry, and only to a node for which `fit`
    /// returns true.
    pub async fn transfer_leadership_to(&self, fit: impl Fn(NodeId) -> bool) -> bool {
        let successor = self.inner.consensus.successor(&fit);
        self.inner.consensus.transfer_leadership_to(successor).await
    }

    /// Starts a snapshot in the background, even if none is due.
    pub async fn take_snapshot(&self) {
        self.inner.consensus.take_snapshot().await;
    }

    /// Stops the node. Queued commands fail with [`Fault::ShuttingDown`], commands in flight with
    /// [`Fault::OutcomeUnknown`]. Returns when all tasks have ended and everything written is on
    /// disk.
    pub async fn shutdown(&self) {
        self.inner.stop.send_replace(true);
        self.inner.proposer.clone().await;
        self.inner.consensus.shutdown().await;
        let mut status = self.inner.status.clone();
        // The wait fails only if the observer has already ended.
        let _ = status.wait_for(|status| status.role == Role::Stopped).await;
        self.inner.log_ended.clone().await;
    }

    /// The identity of this node's cluster. A transport uses it to authenticate peers.
    pub fn identity(&self) -> &crate::ClusterIdentity {
        &self.inner.auth.identity
    }

    /// The handler for calls from peers, for the receiving end of a transport.
    pub fn peer_handler(&self) -> Arc<dyn PeerHandler> {
        self.inner.handler.clone()
    }
}
