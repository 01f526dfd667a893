//! Linearizable reads, by Raft's ReadIndex (Ongaro, PhD thesis, 6.4).
//!
//! Each read needs a read point: a log position that covers everything answered before the read. A
//! leader may return a read point only after a majority has confirmed its leadership. A node can
//! answer the read when it has applied the log up to the read point. Reads that wait at the same
//! time share one read point.
//!
//! Deliberately absent: leader leases for reads, because they rely on the election timers of other
//! machines.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::Command;
use leasehold_types::{Fault, Source};
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{LinearizerOption, Raft, ReadPolicy};
use openraft_rt::{AsyncRuntime, Instant, Select2};
use tokio::sync::{mpsc, oneshot};

use crate::config::Member;
use crate::config::timing::Timing;
use crate::library::types::{LogId, Types};
use crate::library::wire::{self, fault_from_wire};
use crate::peer::calls::Peers;
use crate::peer::latency::Latencies;
use crate::peer::leader_view::{LeaderView, LeaderWatch};
use crate::peer::transport::{Lane, rpc};
use crate::propose::Intake;
use crate::propose::proposal::Proposal;
use crate::propose::queued::Origin;
use crate::state_machine::StateMachine;
use crate::state_machine::progress::Progress;
use crate::watched::Watched;

/// Gets read points: from this node if it leads, otherwise from the leader.
pub(crate) struct ReadPoints<RT: AsyncRuntime> {
    pub(crate) raft: Raft<Types<RT>, StateMachine>,
    pub(crate) leader_view: LeaderWatch<RT>,
    pub(crate) peers: Arc<Peers<RT>>,
    pub(crate) latencies: Arc<Latencies<RT>>,
    pub(crate) intake: Intake<RT>,
    pub(crate) progress: Watched<Progress>,
    pub(crate) timing: Timing,
}

impl<RT: AsyncRuntime> Clone for ReadPoints<RT> {
    fn clone(&self) -> Self {
        let Self { raft, leader_view, peers, latencies, intake, progress, timing } = self;
        Self {
            raft: raft.clone(),
            leader_view: leader_view.clone(),
            peers: peers.clone(),
            latencies: latencies.clone(),
            intake: intake.clone(),
            progress: progress.clone(),
            timing: timing.clone(),
        }
    }
}

impl<RT: AsyncRuntime> fmt::Debug for ReadPoints<RT> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReadPoints")
    }
}

impl<RT: AsyncRuntime> ReadPoints<RT> {
    /// Gets a read point from this node. Fails if this node does not lead.
    pub(crate) async fn as_leader(&self) -> Result<LogId, Fault> {
        let is_slow = self.latencies.majority() >= self.timing.heartbeat;
        let wait = if is_slow { Duration::ZERO } else { self.timing.election_max };
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(wait);
        match self.raft.get_read_linearizer(option).await {
            Ok(point) => Ok(*point.read_log_id().log_id()),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                self.through_the_log().await
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(self.no_leader())
            }
            Err(RaftError::Fatal(_)) => Err(Fault::ShuttingDown),
        }
    }

    /// Gets a read point by committing a pulse, an entry without client commands. Needed with slow
    /// links or disks, where the library cannot confirm the leadership: it ignores answers to
    /// heartbeats that take longer than one heartbeat interval.
    pub(crate) async fn through_the_log(&self) -> Result<LogId, Fault> {
        let (reply, proposal) = Proposal::promised();
        self.intake.take_in(Command::Pulse, Source::NODE, Origin::Peer, Duration::ZERO, reply)?;
        // After `NoLeader` the caller retries. That is safe even if the outcome is unknown, because
        // a second pulse does no harm.
        proposal.await.map_err(|_| self.no_leader())?;
        self.progress.borrow().applied.ok_or_else(|| self.no_leader())
    }

    async fn ask_leader(&self, leader: &Member) -> Result<LogId, Fault> {
        use pb::read_index_reply::Outcome;
        let (rpc, within) = (rpc::ReadIndex(pb::ReadIndexRequest {}), self.timing.answer_max);
        let asked = self.peers.call(leader, Lane::Urgent, rpc, within);
        let asked =
            self.latencies.timeout_at(RT::Instant::now() + self.timing.barrier_deadline, asked);
        let asked = match RT::select2(asked, self.leader_view.clone().superseded(leader)).await {
            Select2::First(asked) => asked,
            Select2::Second(()) => None,
        };
        match asked.and_then(|reply| reply.ok()?.outcome) {
            Some(Outcome::ReadLogId(at)) => {
                wire::log_id_from_wire(at).map_err(|_| self.no_leader())
            }
            Some(Outcome::Fault(fault)) => Err(fault_from_wire(&fault)),
            // No answer. After `NoLeader` the caller retries, which is safe because reading changes
            // nothing.
            None => Err(self.no_leader()),
        }
    }

    async fn once(&self) -> Result<LogId, Fault> {
        match self.leader_view.now() {
            LeaderView::Leading { .. } => self.as_leader().await,
            LeaderView::Following { leader } => self.ask_leader(&leader).await,
            LeaderView::Leaderless => Err(self.no_leader()),
        }
    }

    fn no_leader(&self) -> Fault {
        Fault::NoLeader { leader_address: self.leader_view.now().leader_address() }
    }
}

/// Reports to a caller of [`crate::Node::barrier`] that its barrier has passed or failed.
pub(crate) type BarrierWaiter = oneshot::Sender<Result<(), Fault>>;
pub(crate) type BarrierPassed = oneshot::Receiver<Result<(), Fault>>;

/// The largest number of barriers that can wait at the same time.
pub(crate) const WAITERS_MAX: usize = leasehold_limits::table::READS_WAITING.value;

/// Serves barriers in rounds. All barriers that wait when a round starts share one read point. Ends
/// when every sender is dropped.
pub(crate) async fn serve<RT: AsyncRuntime>(
    points: ReadPoints<RT>,
    mut progress: Watched<Progress>,
    mut waiting: mpsc::Receiver<BarrierWaiter>,
) {
    let mut round = Vec::new();
    while waiting.recv_many(&mut round, WAITERS_MAX).await > 0 {
        let outcome = pass_one(&points, &mut progress).await;
        for waiter in round.drain(..) {
            // An error only means that the caller has stopped waiting.
            let _ = waiter.send(outcome.clone());
        }
    }
}

/// Gets a read point, with retries until the deadline. Waits until the log is applied up to that
/// point.
async fn pass_one<RT: AsyncRuntime>(
    points: &ReadPoints<RT>,
    progress: &mut Watched<Progress>,
) -> Result<(), Fault> {
    let deadline = RT::Instant::now() + points.timing.barrier_deadline;
    let point = loop {
        match points.once().await {
            Ok(point) => break point,
            Err(fault @ Fault::NoLeader { .. })
                if RT::Instant::now() >= deadline + points.latencies.allowance() =>
            {
                return Err(fault);
            }
            Err(Fault::NoLeader { .. }) => RT::sleep(points.timing.heartbeat / 2).await,
            Err(fault) => return Err(fault),
        }
    };
    let caught_up =
        |progress: &Progress| progress.applied.is_some_and(|at| at.index >= point.index);
    let applied = async { progress.wait_for(caught_up).await.map(drop) };
    let applied = points.latencies.timeout_at(deadline, applied).await;
    applied.ok_or_else(|| points.no_leader())?.map_err(|_| Fault::ShuttingDown)
}
