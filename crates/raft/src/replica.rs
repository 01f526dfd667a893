//! The parts of a node that its tasks share.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_clock::Reading;
use leasehold_types::{Fault, NodeId};
use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};

use crate::config::Member;
use crate::config::timing::Timing;
use crate::leadership::quorum_gate::QuorumGate;
use crate::library::types::{MemberRecord, Metrics, Types, Vote, VoteRequest};
use crate::log::store::LogReader;
use crate::peer::calls::Peers;
use crate::peer::directory::Directory;
use crate::peer::latency::{Latencies, Priority};
use crate::peer::leader_view::{LeaderView, LeaderWatch};
use crate::peer::transport::{Lane, PeerFault, rpc};
use crate::state_machine::StateMachine;
use crate::state_machine::progress::Progress;
use crate::status::Failure;
use crate::watch::Subscriber;

pub(crate) type Raft<RT> = openraft::Raft<Types<RT>, StateMachine>;

/// The openraft handle, the log, and what this node knows about the other members.
pub(crate) struct Replica<RT: AsyncRuntime> {
    pub(crate) raft: Raft<RT>,
    pub(crate) log: LogReader,
    pub(crate) progress: Subscriber<Progress>,
    pub(crate) peers: Arc<Peers<RT>>,
    pub(crate) directory: Directory,
    pub(crate) leader_view: LeaderWatch<RT>,
    pub(crate) quorum: Arc<QuorumGate<RT>>,
    pub(crate) latencies: Arc<Latencies<RT>>,
    pub(crate) timing: Timing,
    /// The clock reading at this node's start.
    pub(crate) started: Reading,
    pub(crate) failure: Failure,
    pub(crate) stop: Subscriber<bool>,
}

impl<RT: AsyncRuntime> Replica<RT> {
    pub(crate) fn own(&self) -> &Member {
        &self.peers.auth.own
    }

    /// How long this node has run, by the slower of its clocks.
    pub(crate) fn uptime(&self) -> Duration {
        self.peers.auth.clock.read().leader_elapsed_since(&self.started)
    }

    /// A copy of openraft's newest metrics.
    pub(crate) fn metrics(&self) -> Metrics<RT> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// A member from the log, at its current addresses.
    pub(crate) fn member(&self, record: &MemberRecord) -> Member {
        self.directory.member(&record.member)
    }

    /// The other members, at their current addresses.
    pub(crate) fn others(&self) -> Vec<Member> {
        let metrics = self.metrics();
        let others = metrics.membership_config.nodes().filter(|(id, _)| **id != metrics.id);
        others.map(|(_, record)| self.member(record)).collect()
    }

    /// The time since a member last responded to this leader.
    pub(crate) fn silence(&self, member: NodeId) -> Duration {
        self.quorum.silence(RT::Instant::now(), member)
    }

    /// Picks the target of a leadership transfer, by priority and then by log length. Considers
    /// only reachable voters that could win an election and for which `fit` returns true.
    pub(crate) fn successor(
        &self,
        metrics: &Metrics<RT>,
        fit: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let reached = metrics.replication.as_ref()?;
        let silence_max = self.timing.election_max + self.latencies.allowance();
        let priority = |id| self.latencies.priority(id);
        let is_healthy =
            |id| self.silence(id) < silence_max && priority(id) != Some(Priority::UNFIT);
        let voters = metrics.membership_config.voter_ids();
        let voters = voters.filter(|id| *id != metrics.id && fit(*id) && is_healthy(*id));
        let logs = voters.filter_map(|id| Some((reached.get(&id).copied().flatten()?, id)));
        logs.max_by_key(|(log, id)| (priority(*id), *log, Reverse(self.silence(*id))))
            .map(|(_, id)| id)
    }

    /// Starts a leadership transfer, if this node is the leader.
    ///
    /// From then on, openraft refuses all requests, and the transfer cannot be aborted. So this
    /// node steps down if the successor has not taken over after [`Timing::transfer_leadership`].
    /// An ordinary election follows, which this node may win.
    pub(crate) fn transfer_leadership(&self, successor: NodeId) {
        let LeaderView::Leading { term } = self.leader_view.now() else { return };
        let own_vote = Vote::new_committed(term, self.own().node_id());
        let (raft, log, timeout) =
            (self.raft.clone(), self.log.clone(), self.timing.transfer_leadership);
        // The calls fail only if this node is stopping.
        drop(RT::spawn(async move {
            let _ = raft.trigger().transfer_leader(successor).await;
            let mut metrics = raft.server_metrics();
            if RT::timeout(timeout, metrics.wait_until(|now| now.vote != own_vote)).await.is_ok() {
                return;
            }
            tracing::warn!(%successor, "the leadership transfer timed out; stepping down");
            // Step down by voting for the successor in the next term. A slow successor can still
            // get this vote, if its log is up to date.
            let mut request = VoteRequest::new(Vote::new(term + 1, successor), log.last());
            request.leadership_transfer_from = Some(own_vote);
            let _ = raft.vote(request).await;
        }));
    }

    /// Probes a node. A node of another cluster refuses the call.
    pub(crate) async fn introduce_to(
        &self,
        node: &Member,
        lane: Lane,
    ) -> Result<pb::IntroduceReply, PeerFault> {
        let call = rpc::Introduce(pb::IntroduceRequest::default());
        self.peers.call(node, lane, call, self.timing.rpc_timeout).await
    }

    /// Runs `work` with a timeout, which is extended if disks or links are slow.
    pub(crate) async fn timeout<F>(&self, timeout: Duration, work: F) -> Option<F::Output>
    where
        F: Future + Send,
    {
        self.latencies.timeout_at(RT::Instant::now() + timeout, work).await
    }

    /// Waits until the node stops.
    pub(crate) async fn stopped(&self) {
        // An error means that the last handle of the node was dropped, which stops it too.
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }

    /// Starts a snapshot in the background.
    pub(crate) async fn take_snapshot(&self) {
        if let Err(error) = self.raft.trigger().snapshot().await {
            tracing::debug!(%error, "no snapshot was taken, because the node is stopping");
        }
    }

    /// Stops openraft.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the consensus task did not stop cleanly");
        }
    }

    pub(crate) fn no_leader(&self) -> Fault {
        Fault::NoLeader { leader_address: self.leader_view.now().leader_address() }
    }
}
