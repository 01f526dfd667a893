//! Starts elections, and decides how to respond to other candidates.
//!
//! Openraft counts the votes, but its election timers are disabled, because they cannot adapt to
//! the measured latencies. An election begins with a pre-vote (Ongaro, PhD thesis, 9.6), so that a
//! node that cannot win does not depose a leader. Three rules let elections succeed even with slow
//! disks and links:
//!
//! * A new pre-vote round does not cancel earlier rounds, so late responses can still form a
//!   majority.
//! * While an election is in progress, a node neither grants nor requests pre-votes. The election's
//!   duration is estimated from the measured latency.
//! * If two nodes request pre-votes concurrently, the one with the shorter log or the smaller id
//!   yields. It does so only once, because the other may be unable to win.
//!
//! A node waits for a random delay before its pre-vote, unless its leader has crashed.
//!
//! These rules affect only liveness, not safety.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::Notify;

use super::crash_detector;
use crate::config::timing::Timing;
use crate::library::types::{Vote, VoteRequest, VoteResponse, is_majority};
use crate::library::wire;
use crate::peer::failure_detector::LastContactTimer;
use crate::peer::latency::Priority;
use crate::peer::leader_view::LeaderView;
use crate::peer::quorum_gate::Majority;
use crate::peer::transport::{Lane, rpc};
use crate::replica::Replica;

/// The duration of an election, as a multiple of the latency: two vote writes and three messages.
const LATENCIES_PER_ELECTION: u32 = 4;

pub(crate) struct Elections<RT: AsyncRuntime> {
    replica: Arc<Replica<RT>>,
    candidacy: Mutex<Candidacy<RT::Instant>>,
}

/// The election state of this node.
#[derive(Debug)]
struct Candidacy<I> {
    phase: Phase,
    /// The time in this phase, or since the last round of pre-votes.
    since: LastContactTimer<I>,
    /// Whether this node has yielded to another candidate. Reset when this node becomes a candidate
    /// or has a leader.
    has_yielded: bool,
    /// The last term whose leader this node knows.
    decided_term: u64,
    /// After a start, the node refuses pre-votes until this instant, because the leader's first
    /// heartbeat may be on its way. This period ends early if the node sees the leader crash.
    abstains_until: I,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The node has a leader, or is in the random delay before a pre-vote.
    Waiting,
    /// The node has requested pre-votes.
    PreVoting,
    /// The node leaves the next election to another node.
    Yielding,
    /// The node is a candidate, or was asked for its vote.
    Voting,
}

impl<I: Instant> Candidacy<I> {
    fn enter(&mut self, phase: Phase) {
        (self.phase, self.since) = (phase, LastContactTimer::since(I::now()));
    }
}

impl<RT: AsyncRuntime> Elections<RT> {
    pub(crate) fn new(replica: Arc<Replica<RT>>) -> Self {
        let now = RT::Instant::now();
        let (since, abstains_until) =
            (LastContactTimer::since(now), now + replica.timing.election_min);
        let candidacy = Candidacy {
            phase: Phase::Waiting,
            since,
            has_yielded: false,
            decided_term: 0,
            abstains_until,
        };
        Self { replica, candidacy: Mutex::new(candidacy) }
    }

    /// Ticks the failure detectors and starts elections, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut rounds, mut delay) = (FuturesUnordered::new(), self.random_delay());
        let mut next_tick = RT::Instant::now();
        let refusals = Notify::new();
        let mut crashes = pin!(crash_detector::run(&self.replica, &refusals).fuse());
        loop {
            let mut wait = delay;
            let won = tokio::select! {
                biased;
                () = self.replica.stopped() => return,
                Some(won) = rounds.next() => won,
                () = &mut crashes => false,
                () = refusals.notified() => {
                    self.replica.leader_view.detector.suspect();
                    self.candidacy.lock().abstains_until = RT::Instant::now();
                    wait = Duration::ZERO;
                    false
                }
                () = RT::sleep_until(next_tick) => {
                    next_tick = RT::Instant::now() + self.replica.timing.heartbeat;
                    self.tick();
                    false
                }
            };
            match self.advance(won, wait) {
                Some(Phase::PreVoting) => {
                    rounds.push(self.pre_vote());
                    delay = self.random_delay();
                }
                // Fails only if this node is stopping.
                Some(Phase::Voting) => drop(self.replica.raft.trigger().elect(false).await),
                _ => {}
            }
            if self.candidacy.lock().phase != Phase::PreVoting {
                rounds.clear();
            }
        }
    }

    fn random_delay(&self) -> Duration {
        let Timing { election_min, election_max, .. } = self.replica.timing;
        RT::thread_rng().random_range(election_min..election_max)
    }

    fn tick(&self) {
        let Replica { latencies, leader_view, quorum, timing, .. } = &*self.replica;
        let metrics = self.replica.metrics();
        latencies.tick(metrics.membership_config.membership());
        let latency = latencies.majority();
        leader_view.detector.tick(timing.suspicion_timeout(latency));
        let answers = |id| latencies.answers(id);
        let is_heard = is_majority(metrics.membership_config.membership(), answers);
        quorum.tick(&metrics, latency, is_heard);
        self.candidacy.lock().since.tick(RT::Instant::now(), timing.heartbeat);
    }

    /// Enters and returns the next phase, if it is due. `won` is true if a pre-vote round has just
    /// succeeded.
    fn advance(&self, won: bool, delay: Duration) -> Option<Phase> {
        let (may_campaign, is_alone) = self.may_campaign();
        let latency =
            self.replica.latencies.majority().max(self.replica.latencies.max_sync_latency());
        let election = self.replica.timing.election_min + latency * LATENCIES_PER_ELECTION;
        // A node with a lower priority would have to transfer leadership after winning, so it lets
        // the others campaign first.
        let is_first = self.replica.latencies.own_priority() == Priority::HIGH;
        let delay = if is_first { delay } else { (delay + election) * 2 };
        let vote = self.replica.leader_view.metrics.borrow_watched().vote;
        let mut candidacy = self.candidacy.lock();
        // Reset the phase as soon as an election has a winner, because the new leader may crash
        // right away.
        if vote.committed && vote.leader_id.term > candidacy.decided_term {
            (candidacy.decided_term, candidacy.has_yielded) = (vote.leader_id.term, false);
            candidacy.enter(Phase::Waiting);
        }
        let lasted = candidacy.since.elapsed(RT::Instant::now(), self.replica.timing.heartbeat);
        let next = match candidacy.phase {
            Phase::Yielding | Phase::Voting if lasted < election => return None,
            Phase::Yielding | Phase::Voting => Phase::Waiting,
            _ if !may_campaign => Phase::Waiting,
            Phase::PreVoting if won => Phase::Voting,
            _ if lasted >= delay || is_alone => Phase::PreVoting,
            _ => return None,
        };
        candidacy.has_yielded &= may_campaign && next != Phase::Voting;
        candidacy.enter(next);
        Some(next)
    }

    /// Whether this node may campaign, and whether it is the only voter. A removed voter may
    /// campaign until its removal is committed, because it may have the only log that can complete
    /// the change.
    fn may_campaign(&self) -> (bool, bool) {
        let leader_view = &self.replica.leader_view;
        let leads = matches!(leader_view.now(), LeaderView::Leading { .. });
        let now = leader_view.metrics.borrow_watched();
        let mut voters =
            now.membership_config.voter_ids().chain(now.committed_membership_config.voter_ids());
        let may_campaign =
            voters.any(|id| id == now.id) && !leads && !leader_view.detector.trusts();
        (may_campaign, now.membership_config.voter_ids().eq([now.id]))
    }

    /// Asks all voters whether they would vote for this node. True as soon as a majority would.
    async fn pre_vote(&self) -> bool {
        let now = self.replica.leader_view.metrics.borrow_watched().clone();
        let members = now.membership_config.membership();
        let vote = Vote::new(now.vote.leader_id.term.saturating_add(1), now.id);
        let request =
            wire::vote_request_to_wire::<RT>(&VoteRequest::new(vote, self.replica.log.last()));
        let others = members.voter_ids().filter(|id| *id != now.id);
        let calls = others.filter_map(|id| members.get_node(&id)).map(|logged| async move {
            let voter = self.replica.member(logged);
            let (call, within) = (rpc::PreVote(request), self.replica.timing.rpc_timeout);
            let reply = self.replica.peers.call(&voter, Lane::Urgent, call, within).await;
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

    /// Handles a pre-vote. Terms do not matter here, because a candidate learns of a higher term
    /// from the real votes.
    pub(crate) fn answer_pre_vote(&self, request: &VoteRequest<RT>) -> VoteResponse<RT> {
        let now = self.replica.leader_view.metrics.borrow_watched().clone();
        let (last, has_leader) = (self.replica.log.last(), self.has_leader());
        let mut candidacy = self.candidacy.lock();
        let abstains =
            candidacy.phase == Phase::Voting || RT::Instant::now() < candidacy.abstains_until;
        let grants = !has_leader && !abstains && request.last_log_id >= last;
        let outranks = (request.last_log_id, request.vote.leader_id.voted_for) > (last, now.id);
        if grants && !candidacy.has_yielded && (outranks || candidacy.phase == Phase::Waiting) {
            candidacy.enter(Phase::Yielding);
            candidacy.has_yielded = true;
        }
        VoteResponse::new(now.vote, last, grants)
    }

    /// Prepares a vote request for openraft. Its leader lease is configured never to expire, so
    /// openraft grants votes only for a leadership transfer. If this node has no live leader, the
    /// request is therefore marked as a transfer.
    pub(crate) fn admit_vote(&self, request: &mut VoteRequest<RT>, is_transfer: bool) {
        if is_transfer || !self.has_leader() {
            let own_vote = self.replica.leader_view.metrics.borrow_watched().vote;
            request.leadership_transfer_from = Some(own_vote);
            self.expect_election();
        }
    }

    /// Keeps this node from disturbing an election that begins now.
    pub(crate) fn expect_election(&self) {
        self.candidacy.lock().enter(Phase::Voting);
    }

    /// Whether this node trusts a leader, or leads and has not lost its majority.
    fn has_leader(&self) -> bool {
        let Replica { leader_view, quorum, .. } = &*self.replica;
        match leader_view.now() {
            LeaderView::Leading { .. } => quorum.majority() != Majority::Lost,
            LeaderView::Following { .. } | LeaderView::Leaderless => leader_view.detector.trusts(),
        }
    }
}
