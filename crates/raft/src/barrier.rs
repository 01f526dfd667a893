//! Linearizable reads, by Raft's ReadIndex (Ongaro, PhD thesis, 6.4).
//!
//! Each read needs a read index: a log position that covers all requests that completed before the
//! read. A leader may return a read index only after a majority has confirmed its leadership. A
//! node can answer the read when it has applied the log up to the read index. Reads that wait at
//! the same time share one read index.
//!
//! Reads do not use leader leases, because leader leases rely on the election timers of other
//! machines.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::Command;
use leasehold_types::{Fault, Source};
use openraft::errors::RaftError;
use openraft::{LinearizerOption, ReadPolicy};
use openraft_rt::{AsyncRuntime, Instant};
use tokio::sync::{mpsc, oneshot};

use crate::config::Member;
use crate::library::types::LogId;
use crate::library::wire::{self, fault_from_wire};
use crate::peer::leader_view::LeaderView;
use crate::peer::transport::{Lane, rpc};
use crate::propose::proposal::Proposal;
use crate::propose::queue::Queue;
use crate::propose::queued::Origin;
use crate::replica::Replica;
use crate::state_machine::progress::Progress;

/// Reports to a caller of [`crate::Node::barrier`] that its barrier has passed or failed.
pub(crate) type BarrierWaiter = oneshot::Sender<Result<(), Fault>>;
pub(crate) type BarrierPassed = oneshot::Receiver<Result<(), Fault>>;

/// The largest number of barriers that can wait at the same time.
pub(crate) const WAITERS_MAX: usize = leasehold_limits::table::READS_WAITING.value;

/// Gets read indexes: from this node if it is the leader, otherwise from the leader.
pub(crate) struct ReadIndexes<RT: AsyncRuntime> {
    pub(crate) replica: Arc<Replica<RT>>,
    pub(crate) queue: Arc<Queue<RT::Instant>>,
}

impl<RT: AsyncRuntime> ReadIndexes<RT> {
    /// Gets a read index from this node. Fails if this node is not the leader.
    pub(crate) async fn as_leader(&self) -> Result<LogId, Fault> {
        let wait = self.replica.timing.barrier_deadline + self.replica.latencies.allowance();
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(wait);
        match self.replica.raft.get_read_linearizer(option).await {
            Ok(point) => Ok(*point.read_log_id().log_id()),
            Err(RaftError::APIError(_)) => Err(self.replica.no_leader()),
            Err(RaftError::Fatal(_)) => Err(Fault::ShuttingDown),
        }
    }

    /// Gets a read index by committing a pulse, an entry without client commands.
    pub(crate) async fn commit_pulse(&self) -> Result<LogId, Fault> {
        let (reply, proposal) = Proposal::with_reply();
        self.queue.submit(Command::Pulse, Source::NODE, Origin::Peer, Duration::ZERO, reply)?;
        // After `NoLeader` the caller retries. That is safe even if the outcome is unknown, because
        // a second pulse does no harm.
        proposal.await.map_err(|_| self.replica.no_leader())?;
        self.replica.progress.borrow().applied.ok_or_else(|| self.replica.no_leader())
    }

    async fn ask_leader(&self, leader: &Member) -> Result<LogId, Fault> {
        use pb::read_index_reply::Outcome;
        let Replica { peers, leader_view, timing, .. } = &*self.replica;
        let call = rpc::ReadIndex(pb::ReadIndexRequest {});
        let asked = peers.call(leader, Lane::Urgent, call, timing.rpc_timeout);
        let asked = tokio::select! {
            biased;
            asked = self.replica.timeout(timing.barrier_deadline, asked) => asked,
            () = leader_view.superseded(leader) => None,
        };
        match asked.and_then(|reply| reply.ok()?.outcome) {
            Some(Outcome::ReadLogId(at)) => {
                wire::log_id_from_wire(at).map_err(|_| self.replica.no_leader())
            }
            Some(Outcome::Fault(fault)) => Err(fault_from_wire(&fault)),
            // No response. After `NoLeader` the caller retries, which is safe because reading
            // changes nothing.
            None => Err(self.replica.no_leader()),
        }
    }

    async fn fetch_read_index(&self) -> Result<LogId, Fault> {
        match self.replica.leader_view.now() {
            LeaderView::Leading { .. } => self.as_leader().await,
            LeaderView::Following { leader } => self.ask_leader(&leader).await,
            LeaderView::Leaderless => Err(self.replica.no_leader()),
        }
    }

    /// Serves read barriers in rounds. All barriers that wait when a round starts share one read
    /// index. Ends when every sender is dropped.
    pub(crate) async fn serve(self: Arc<Self>, mut waiting: mpsc::Receiver<BarrierWaiter>) {
        let mut round = Vec::new();
        while waiting.recv_many(&mut round, WAITERS_MAX).await > 0 {
            let outcome = self.run_round().await;
            for waiter in round.drain(..) {
                // An error only means that the caller has stopped waiting.
                let _ = waiter.send(outcome.clone());
            }
        }
    }

    /// Gets a read index, with retries until the deadline. Waits until the log is applied up to
    /// that index.
    async fn run_round(&self) -> Result<(), Fault> {
        let Replica { latencies, timing, progress, .. } = &*self.replica;
        let deadline = RT::Instant::now() + timing.barrier_deadline;
        let is_in_time = || RT::Instant::now() < deadline + latencies.allowance();
        let point = loop {
            match self.fetch_read_index().await {
                Err(Fault::NoLeader { .. }) if is_in_time() => {
                    RT::sleep(timing.heartbeat / 2).await
                }
                point => break point?,
            }
        };
        let mut progress = progress.clone();
        let caught_up = |now: &Progress| now.applied.is_some_and(|at| at.index >= point.index);
        let applied = latencies.timeout_at(deadline, progress.wait_for(caught_up)).await;
        applied.ok_or_else(|| self.replica.no_leader())?.map(drop).map_err(|_| Fault::ShuttingDown)
    }
}
