//! The methods of [`Node`](crate::Node) that call openraft.
//!
//! Openraft's types are generic over the runtime. This trait hides that type parameter from the
//! other crates.

use std::any::Any;
use std::collections::BTreeSet;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_core::{Command, LeaseState};
use leasehold_types::{ClusterId, Fault, NodeId, Source};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};

use crate::barrier::BarrierPassed;
use crate::config::{ClusterInit, Member};
use crate::membership::{CommittedMembers, Members, MembersChange};
use crate::peer::calls::LinkTest;
use crate::peer::latency::{LatencyReport, Measurements};
use crate::propose::proposal::Reply;
use crate::propose::queued::{Origin, QueuedCommand};
use crate::replica::Replica;

type NodeIds = BTreeSet<NodeId>;

/// A closure that reads the state. The state is `None` before the cluster is initialised.
pub(crate) type Read = Box<dyn FnOnce(Option<&LeaseState>) + Send>;

/// See the methods of the same names on [`Node`](crate::Node).
#[tonic::async_trait]
pub(crate) trait Consensus: Any + Send + Sync {
    fn propose(
        &self,
        source: Source,
        command: Command,
        max_commit_delay: Duration,
        reply: Reply,
    ) -> Result<(), Fault>;
    fn wake_proposer(&self);
    fn proof_epoch(&self) -> u64;
    fn uptime(&self) -> Duration;
    fn latencies(&self) -> LatencyReport;
    fn measurements(&self) -> Measurements;
    fn committed_members(&self) -> Option<CommittedMembers>;
    fn successor(&self, fit: &dyn Fn(NodeId) -> bool) -> Option<NodeId>;
    /// Waits for a read barrier. Returns `None` on timeout.
    async fn barrier(&self, passed: BarrierPassed) -> Option<Result<(), Fault>>;
    /// Drops `read` if the node is stopping.
    async fn query(&self, read: Read);
    async fn state_at_end_of_log(&self) -> Option<LeaseState>;
    async fn init(&self, cluster_init: ClusterInit) -> Result<ClusterId, Problem>;
    async fn change(&self, add: Vec<Member>, remove: &NodeIds) -> Result<MembersChange, Problem>;
    async fn readdress(&self, nodes: &[Member]) -> Result<bool, Problem>;
    async fn ping(&self, node_id: NodeId) -> Option<LinkTest>;
    async fn transfer_leadership_to(&self, successor: Option<NodeId>) -> bool;
    async fn take_snapshot(&self);
    async fn shutdown(&self);
}

#[tonic::async_trait]
impl<RT: AsyncRuntime> Consensus for Members<RT> {
    fn propose(
        &self,
        source: Source,
        command: Command,
        max_commit_delay: Duration,
        reply: Reply,
    ) -> Result<(), Fault> {
        let now = RT::Instant::now();
        let queued =
            QueuedCommand::new(command, source, Origin::Client, now, Duration::ZERO, reply);
        self.read_indexes.queue.put(queued.with_commit_delay(max_commit_delay))
    }

    fn wake_proposer(&self) {
        self.read_indexes.queue.wake_proposer();
    }

    fn proof_epoch(&self) -> u64 {
        self.replica.progress.borrow().summary.as_ref().map_or(0, |summary| summary.proof_epoch)
    }

    fn uptime(&self) -> Duration {
        self.replica.uptime()
    }

    fn latencies(&self) -> LatencyReport {
        self.replica.latencies.report()
    }

    fn measurements(&self) -> Measurements {
        let metrics = self.replica.metrics();
        let lag_of = |id| {
            let matched = metrics.replication.as_ref()?.get(&id)?.map_or(0, |at| at.index);
            Some(metrics.last_log_index?.saturating_sub(matched))
        };
        self.replica.latencies.measurements(self.read_indexes.queue.longest_lane_len(), lag_of)
    }

    fn committed_members(&self) -> Option<CommittedMembers> {
        self.committed()
    }

    fn successor(&self, fit: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        self.replica.successor(&self.replica.metrics(), fit)
    }

    async fn barrier(&self, passed: BarrierPassed) -> Option<Result<(), Fault>> {
        let passed = self.replica.timeout(self.replica.timing.barrier_deadline, passed).await?;
        Some(passed.unwrap_or(Err(Fault::ShuttingDown)))
    }

    async fn state_at_end_of_log(&self) -> Option<LeaseState> {
        let log = self.replica.log.clone();
        let state = self.replica.raft.with_state_machine(move |machine| {
            Box::pin(std::future::ready(machine.state_at_end_of(&log)))
        });
        state.await.ok()?
    }

    async fn query(&self, read: Read) {
        let done = self.replica.raft.with_state_machine(|machine| {
            read(machine.state());
            Box::pin(async {})
        });
        drop(done.await);
    }

    async fn init(&self, cluster_init: ClusterInit) -> Result<ClusterId, Problem> {
        Members::init(self, cluster_init).await
    }

    async fn change(&self, add: Vec<Member>, remove: &NodeIds) -> Result<MembersChange, Problem> {
        Members::change(self, add, remove).await
    }

    async fn readdress(&self, nodes: &[Member]) -> Result<bool, Problem> {
        Members::readdress(self, nodes).await
    }

    async fn ping(&self, node_id: NodeId) -> Option<LinkTest> {
        let member = self.replica.others().into_iter().find(|other| other.node_id() == node_id);
        // The handshakes and TCP's slow start need about seven round trips.
        let within = match self.replica.latencies.report().round_trips.remove(&node_id) {
            Some(None) => Duration::from_secs(1),
            measured => Duration::from_secs(4) + measured.flatten().unwrap_or_default() * 10,
        };
        Some(self.replica.peers.test_link(&member?, within).await)
    }

    async fn transfer_leadership_to(&self, successor: Option<NodeId>) -> bool {
        let Replica { raft, timing, .. } = &*self.replica;
        let leads = || self.replica.metrics().state == ServerState::Leader;
        let Some(successor) = successor else { return !leads() };
        tracing::info!(%successor, "transferring leadership");
        let term = self.replica.metrics().current_term;
        self.replica.transfer_leadership(successor);
        let mut metrics = raft.metrics();
        let elected = metrics.wait_until(|now| {
            let is_new_term = now.last_applied.is_some_and(|id| id.leader_id.term > term);
            now.current_leader.is_some_and(|id| id != now.id || is_new_term)
        });
        matches!(self.replica.timeout(timing.transfer_leadership, elected).await, Some(Err(_)))
            || !leads()
    }

    async fn take_snapshot(&self) {
        self.replica.take_snapshot().await;
    }

    async fn shutdown(&self) {
        self.replica.shutdown().await;
    }
}
