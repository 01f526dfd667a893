//! The calls of a [`Node`](crate::Node) that reach the consensus library.
//!
//! The library's types have the runtime as a parameter. This trait hides it from the other crates.

use std::any::Any;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_api::Problem;
use leasehold_core::{Command, LeaseState};
use leasehold_types::{ClusterId, Fault, NodeId, Source};
use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};

use crate::barrier::BarrierPassed;
use crate::config::{ClusterInit, Member};
use crate::membership::{CommittedMembers, Members, MembersChange};
use crate::peer::latency::LatencyReport;
use crate::propose::proposal::Reply;
use crate::propose::queued::Origin;

/// Reads the state, which is `None` before the cluster is initialised.
pub(crate) type Read = Box<dyn FnOnce(Option<&LeaseState>) + Send>;

/// The methods of [`Node`](crate::Node) with the same names have the documentation.
pub(crate) trait Consensus: Any + Send + Sync {
    fn propose(&self, source: Source, command: Command, reply: Reply) -> Result<(), Fault>;
    fn barrier(&self, passed: BarrierPassed) -> BoxFuture<'_, Option<Result<(), Fault>>>;
    fn latencies(&self) -> LatencyReport;
    /// Drops `read` if the node is stopping.
    fn query(&self, read: Read) -> BoxFuture<'_, ()>;
    fn init(&self, cluster_init: ClusterInit) -> BoxFuture<'_, Result<ClusterId, Problem>>;
    fn change_members<'a>(
        &'a self,
        add: Vec<Member>,
        remove: &'a BTreeSet<NodeId>,
    ) -> BoxFuture<'a, Result<MembersChange, Problem>>;
    fn readdress<'a>(&'a self, nodes: &'a [Member]) -> BoxFuture<'a, Result<bool, Problem>>;
    fn ping(&self, node_id: NodeId) -> BoxFuture<'_, bool>;
    fn committed_members(&self) -> Option<CommittedMembers>;
    fn hand_over_to(&self, fit: &dyn Fn(NodeId) -> bool) -> BoxFuture<'_, bool>;
    fn take_snapshot(&self) -> BoxFuture<'_, ()>;
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}

impl<RT: AsyncRuntime> Consensus for Members<RT> {
    fn propose(&self, source: Source, command: Command, reply: Reply) -> Result<(), Fault> {
        self.read_points.intake.take_in(command, source, Origin::Client, Duration::ZERO, reply)
    }

    fn barrier(&self, passed: BarrierPassed) -> BoxFuture<'_, Option<Result<(), Fault>>> {
        let deadline = RT::Instant::now() + self.timing.barrier_deadline;
        let passed = passed.map(|passed| passed.unwrap_or(Err(Fault::ShuttingDown)));
        self.latencies.timeout_at(deadline, passed).boxed()
    }

    fn latencies(&self) -> LatencyReport {
        self.latencies.report()
    }

    fn query(&self, read: Read) -> BoxFuture<'_, ()> {
        let done = self.raft.with_state_machine(|machine| {
            read(machine.state());
            Box::pin(async {})
        });
        done.map(drop).boxed()
    }

    fn init(&self, cluster_init: ClusterInit) -> BoxFuture<'_, Result<ClusterId, Problem>> {
        Self::init(self, cluster_init).boxed()
    }

    fn change_members<'a>(
        &'a self,
        add: Vec<Member>,
        remove: &'a BTreeSet<NodeId>,
    ) -> BoxFuture<'a, Result<MembersChange, Problem>> {
        self.change(add, remove).boxed()
    }

    fn readdress<'a>(&'a self, nodes: &'a [Member]) -> BoxFuture<'a, Result<bool, Problem>> {
        Self::readdress(self, nodes).boxed()
    }

    fn ping(&self, node_id: NodeId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let member = self.others().into_iter().find(|other| other.node_id() == node_id);
            let Some(member) = member else { return false };
            self.introduce_to(&member).await.is_ok()
        })
    }

    fn committed_members(&self) -> Option<CommittedMembers> {
        self.committed()
    }

    fn hand_over_to(&self, fit: &dyn Fn(NodeId) -> bool) -> BoxFuture<'_, bool> {
        let successor = self.successor(&self.raft.metrics().borrow_watched(), fit);
        let leads = || self.raft.metrics().borrow_watched().state == openraft::ServerState::Leader;
        Box::pin(async move {
            let Some(successor) = successor else { return !leads() };
            tracing::info!(%successor, "handing leadership over");
            if self.raft.trigger().transfer_leader(successor).await.is_err() {
                return true;
            }
            let id = self.auth.own().node_id();
            let mut metrics = self.raft.server_metrics();
            let taken =
                metrics.wait_until(|now| now.current_leader.is_some_and(|leader| leader != id));
            let deadline = RT::Instant::now() + self.timing.hand_over;
            matches!(self.latencies.timeout_at(deadline, taken).await, Some(Ok(_))) || !leads()
        })
    }

    fn take_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Err(error) = self.raft.trigger().snapshot().await {
                tracing::debug!(%error, "no snapshot, because the node is stopping");
            }
        })
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Err(error) = self.raft.shutdown().await {
                tracing::warn!(%error, "the consensus task did not stop cleanly");
            }
        })
    }
}
