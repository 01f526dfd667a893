//! Starts elections, and decides whether this node takes part in those of others.
//!
//! The consensus library counts the votes, but its timers are off, because they cannot follow the
//! [`Latencies`]. An election begins with a pre-vote (Ongaro, PhD thesis, 9.6), so that a node that
//! cannot win does not depose a leader. Three rules make it succeed however slow disks and links
//! are:
//!
//! * A round of pre-votes does not end the rounds before it. A late majority still counts.
//! * A node that is voting refuses pre-votes and asks for none, for as long as an election takes at
//!   the measured latency.
//! * Of two nodes that ask at the same time, the one with the shorter log or the smaller id yields.
//!   It does so only once, because the other may be unable to win.
//!
//! None of this matters for safety.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leasehold_types::NodeId;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;
use rand::RngExt;

use crate::config::timing::Timing;
use crate::library::types::{Membership, Types, Vote, VoteRequest, VoteResponse};
use crate::library::wire;
use crate::log::store::LogReader;
use crate::peer::calls::Peers;
use crate::peer::failure_detector::{LeaderDetector, Silence};
use crate::peer::latency::Latencies;
use crate::peer::leader_view::{LeaderView, LeaderWatch};
use crate::peer::quorum_gate::{Majority, QuorumGate};
use crate::peer::transport::{Lane, rpc};
use crate::state_machine::StateMachine;
use crate::watched::Watched;

/// An election takes this many latencies: the candidate and the voters each write a vote, and three
/// messages travel.
const LATENCIES_PER_ELECTION: u32 = 4;

/// Whether the voters that fulfil `agrees` are a majority. While the members change, they must be
/// one in both sets.
pub(crate) fn is_majority(members: &Membership, agrees: impl Fn(NodeId) -> bool) -> bool {
    let sets = members.get_joint_config();
    sets.iter().all(|set| set.iter().filter(|id| agrees(**id)).count() > set.len() / 2)
}

pub(crate) struct Elections<RT: AsyncRuntime> {
    pub(crate) raft: Raft<Types<RT>, StateMachine>,
    pub(crate) leader: Arc<LeaderDetector<RT>>,
    pub(crate) leader_view: LeaderWatch<RT>,
    pub(crate) quorum: Arc<QuorumGate<RT>>,
    pub(crate) latencies: Arc<Latencies<RT>>,
    pub(crate) peers: Arc<Peers<RT>>,
    pub(crate) log: LogReader,
    pub(crate) timing: Timing,
    pub(crate) candidacy: Mutex<Candidacy<RT::Instant>>,
}

/// What this node does towards becoming the leader.
#[derive(Debug)]
pub(crate) struct Candidacy<I> {
    phase: Phase,
    /// The time in this phase, or since the last round of pre-votes.
    since: Silence<I>,
    /// Whether this node has yielded since it last was a candidate or had a leader.
    has_yielded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It has a leader, or waits for a random time before it asks for pre-votes.
    Waiting,
    /// It has asked for pre-votes.
    Asking,
    /// It leaves the next election to another node.
    Yielding,
    /// It is a candidate, or was asked for its vote.
    Voting,
}

impl<I: Instant> Candidacy<I> {
    pub(crate) fn new() -> Self {
        Self { phase: Phase::Waiting, since: Silence::since(I::now()), has_yielded: false }
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.since) = (phase, Silence::since(I::now()));
    }
}

impl<RT: AsyncRuntime> Elections<RT> {
    /// Ticks the failure detectors and stands for election, until the node stops.
    pub(crate) async fn run(self: Arc<Self>, mut stop: Watched<bool>) {
        let (mut rounds, mut delay) = (FuturesUnordered::new(), self.random_delay());
        let mut next_tick = RT::Instant::now();
        loop {
            let stopped = async { drop(stop.wait_for(|stop| *stop).await) };
            let won = tokio::select! {
                biased;
                () = stopped => return,
                Some(won) = rounds.next() => won,
                () = RT::sleep_until(next_tick) => {
                    next_tick = RT::Instant::now() + self.timing.heartbeat;
                    self.tick();
                    false
                }
            };
            match self.advance(won, delay) {
                Some(Phase::Asking) => {
                    rounds.push(self.pre_vote());
                    delay = self.random_delay();
                }
                // Fails only if this node is stopping.
                Some(Phase::Voting) => drop(self.raft.trigger().elect(false).await),
                _ => {}
            }
            if self.candidacy.lock().phase != Phase::Asking {
                rounds.clear();
            }
        }
    }

    fn random_delay(&self) -> Duration {
        RT::thread_rng().random_range(self.timing.election_min..self.timing.election_max)
    }

    fn tick(&self) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.latencies.tick(&metrics.membership_config.voter_ids().collect());
        let latency = self.latencies.majority();
        self.leader.tick(self.timing.trust(latency));
        let answers = |id| self.latencies.can_call(metrics.id, id);
        let is_heard = is_majority(metrics.membership_config.membership(), answers);
        self.quorum.tick(&metrics, latency, is_heard);
        drop(metrics);
        self.candidacy.lock().since.tick(RT::Instant::now(), self.timing.heartbeat);
    }

    /// Enters the next phase and returns it, if it is time. `won` says that a round of pre-votes
    /// has just succeeded.
    fn advance(&self, won: bool, delay: Duration) -> Option<Phase> {
        let (may_stand, is_alone) = self.may_stand();
        let latency = self.latencies.majority().max(self.latencies.own_sync());
        let election = self.timing.election_min + latency * LATENCIES_PER_ELECTION;
        // A node that the majority cannot call would have to hand over again, so the others go
        // first.
        let delay = if self.can_be_called() { delay } else { (delay + election) * 2 };
        let mut candidacy = self.candidacy.lock();
        let lasted = candidacy.since.lasted(RT::Instant::now(), self.timing.heartbeat);
        let next = match candidacy.phase {
            Phase::Yielding | Phase::Voting if lasted < election => return None,
            Phase::Yielding | Phase::Voting => Phase::Waiting,
            _ if !may_stand => Phase::Waiting,
            Phase::Asking if won => Phase::Voting,
            _ if lasted >= delay || is_alone => Phase::Asking,
            _ => return None,
        };
        candidacy.has_yielded &= may_stand && next != Phase::Voting;
        candidacy.enter(next);
        Some(next)
    }

    fn can_be_called(&self) -> bool {
        let members = self.raft.server_metrics().borrow_watched().membership_config.clone();
        is_majority(members.membership(), |voter| !self.latencies.misses_this_node(voter))
    }

    /// Whether this node may stand for election, and whether it is the only voter. A removed voter
    /// may stand until its removal is committed, because it may have the only log that can complete
    /// the change.
    fn may_stand(&self) -> (bool, bool) {
        let leads = matches!(self.leader_view.now(), LeaderView::Leading { .. });
        let metrics = self.raft.server_metrics();
        let now = metrics.borrow_watched();
        let mut voters =
            now.membership_config.voter_ids().chain(now.committed_membership_config.voter_ids());
        let may_stand = voters.any(|id| id == now.id) && !leads && !self.leader.trusts();
        (may_stand, now.membership_config.voter_ids().eq([now.id]))
    }

    /// Asks all voters whether they would vote for this node. True as soon as a majority would.
    async fn pre_vote(&self) -> bool {
        let now = self.raft.server_metrics().borrow_watched().clone();
        let members = now.membership_config.membership();
        let vote = Vote::new(now.vote.leader_id.term.saturating_add(1), now.id);
        let request = wire::vote_request_to_wire::<RT>(&VoteRequest::new(vote, self.log.last()));
        let others = members.voter_ids().filter(|id| *id != now.id);
        let calls = others.filter_map(|id| members.get_node(&id)).map(|logged| async move {
            let voter = self.leader_view.directory().member(&logged.member);
            let (call, within) = (rpc::PreVote(request), self.timing.answer_max);
            let reply = self.peers.call(&voter, Lane::Urgent, call, within).await;
            reply.is_ok_and(|reply| reply.granted).then(|| voter.node_id())
        });
        let mut calls: FuturesUnordered<_> = calls.collect();
        let mut granted = BTreeSet::from([now.id]);
        while !is_majority(members, |id| granted.contains(&id)) {
            let Some(voter) = calls.next().await else { return false };
            granted.extend(voter);
        }
        true
    }

    /// Answers a pre-vote. Terms do not matter here, because a candidate learns a higher one from
    /// the real votes.
    pub(crate) fn answer_pre_vote(&self, request: &VoteRequest<RT>) -> VoteResponse<RT> {
        let now = self.raft.server_metrics().borrow_watched().clone();
        let (last, has_leader) = (self.log.last(), self.has_leader());
        let mut candidacy = self.candidacy.lock();
        let grants = !has_leader && candidacy.phase != Phase::Voting && request.last_log_id >= last;
        let outranks = (request.last_log_id, request.vote.leader_id.voted_for) > (last, now.id);
        if grants && !candidacy.has_yielded && (outranks || candidacy.phase == Phase::Waiting) {
            candidacy.enter(Phase::Yielding);
            candidacy.has_yielded = true;
        }
        VoteResponse::new(now.vote, last, grants)
    }

    /// Prepares a request for a vote for the consensus library. The library refuses it while its
    /// own, endless trust in the leader lasts, unless the request is marked as a transfer. So this
    /// function marks it if this node has no leader.
    pub(crate) fn admit_vote(&self, request: &mut VoteRequest<RT>) {
        request.leadership_transfer |= !self.has_leader();
        if request.leadership_transfer {
            self.expect_election();
        }
    }

    /// Keeps this node from disturbing an election that begins now.
    pub(crate) fn expect_election(&self) {
        self.candidacy.lock().enter(Phase::Voting);
    }

    /// Whether this node trusts a leader, or leads and has not lost its majority.
    fn has_leader(&self) -> bool {
        match self.leader_view.now() {
            LeaderView::Leading { .. } => self.quorum.majority() != Majority::Lost,
            LeaderView::Following { .. } | LeaderView::Leaderless => self.leader.trusts(),
        }
    }
}
