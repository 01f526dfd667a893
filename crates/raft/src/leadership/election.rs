//! The election task: passes the time and the node's state to [`Candidacy`], and performs its
//! actions.
//!
//! Openraft counts the votes, but its election timers are disabled, because they cannot adapt to
//! the measured latencies.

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

use super::candidacy::{Action, Candidacy, Event, Observation};
use super::crash_detector;
use crate::config::timing::Timing;
use crate::library::types::{Vote, VoteRequest, VoteResponse, is_majority};
use crate::library::wire;
use crate::peer::leader_view::LeaderView;
use crate::peer::transport::{Lane, rpc};
use crate::replica::Replica;

pub(crate) struct Elections<RT: AsyncRuntime> {
    replica: Arc<Replica<RT>>,
    candidacy: Mutex<Candidacy<RT::Instant>>,
}

impl<RT: AsyncRuntime> Elections<RT> {
    pub(crate) fn new(replica: Arc<Replica<RT>>) -> Self {
        let candidacy = Candidacy::new(RT::Instant::now(), replica.timing.clone());
        Self { replica, candidacy: Mutex::new(candidacy) }
    }

    /// Ticks the failure detectors and starts elections, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut rounds, mut delay) = (FuturesUnordered::new(), self.random_delay());
        let mut next_tick = RT::Instant::now();
        let refusals = Notify::new();
        let mut crashes = pin!(crash_detector::run(&self.replica, &refusals).fuse());
        loop {
            let event = tokio::select! {
                biased;
                () = self.replica.stopped() => return,
                Some(outcome) = rounds.next() => outcome,
                // The consensus task has ended, so the node is about to stop.
                () = &mut crashes => continue,
                () = refusals.notified() => {
                    self.replica.leader_view.detector.suspect();
                    Event::LeaderCrashed
                }
                () = RT::sleep_until(next_tick) => {
                    let now = RT::Instant::now();
                    next_tick = now + self.replica.timing.heartbeat;
                    self.tick_detectors(now);
                    Event::Tick
                }
            };
            let node = self.observe();
            let action = self.candidacy.lock().step(RT::Instant::now(), event, &node, delay);
            match action {
                Some(Action::RequestPreVotes) => {
                    rounds.push(self.pre_vote());
                    delay = self.random_delay();
                }
                // Fails only if this node is stopping.
                Some(Action::RequestVotes) => drop(self.replica.raft.trigger().elect(false).await),
                None => {}
            }
            // Checked after every step, because a peer's request can also end the pre-vote.
            if !self.candidacy.lock().awaits_pre_votes() {
                rounds.clear();
            }
        }
    }

    fn random_delay(&self) -> Duration {
        let Timing { election_min, election_max, .. } = self.replica.timing;
        RT::thread_rng().random_range(election_min..election_max)
    }

    fn tick_detectors(&self, now: RT::Instant) {
        let Replica { latencies, leader_view, quorum, timing, .. } = &*self.replica;
        let metrics = self.replica.metrics();
        latencies.tick(now, metrics.membership_config.membership());
        let latency = latencies.majority();
        leader_view.detector.tick(now, timing.suspicion_timeout(latency));
        let answers = |id| latencies.answers(id);
        let is_heard = is_majority(metrics.membership_config.membership(), answers);
        quorum.tick(now, &metrics, latency, is_heard);
    }

    /// Reads the node's state. The result is outdated after the next `await`.
    fn observe(&self) -> Observation {
        let Replica { leader_view, quorum, latencies, log, .. } = &*self.replica;
        let leads = matches!(leader_view.now(), LeaderView::Leading { .. });
        let (majority, trusts_leader) = (quorum.majority(), leader_view.detector.trusts());
        let metrics = leader_view.metrics.borrow_watched().clone();
        Observation {
            id: metrics.id,
            vote: metrics.vote,
            last_log_id: log.last(),
            members: metrics.membership_config,
            committed_members: metrics.committed_membership_config,
            leads,
            majority,
            trusts_leader,
            majority_latency: latencies.majority(),
            sync_latency: latencies.max_sync_latency(),
            priority: latencies.own_priority(),
        }
    }

    /// Asks all voters whether they would vote for this node. Ends as soon as a majority would.
    async fn pre_vote(&self) -> Event {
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
            let Some(voter) = calls.next().await else { return Event::PreVoteLost };
            granted.extend(voter);
        }
        Event::PreVoteWon
    }

    pub(crate) fn answer_pre_vote(&self, request: &VoteRequest<RT>) -> VoteResponse<RT> {
        let (candidate, log) = (request.vote.leader_id.voted_for, request.last_log_id);
        let (node, mut candidacy) = (self.observe(), self.candidacy.lock());
        let grants = candidacy.answer_pre_vote(RT::Instant::now(), &node, candidate, log);
        VoteResponse::new(node.vote, node.last_log_id, grants)
    }

    /// Prepares a vote request for openraft. Its leader lease is configured never to expire, so
    /// openraft grants votes only for a leadership transfer. If this node has no live leader, the
    /// request is therefore marked as a transfer.
    pub(crate) fn admit_vote(&self, request: &mut VoteRequest<RT>, is_transfer: bool) {
        let node = self.observe();
        if self.candidacy.lock().admit_vote(RT::Instant::now(), &node, is_transfer) {
            request.leadership_transfer_from = Some(node.vote);
        }
    }

    /// Keeps this node from disturbing an election that begins now.
    pub(crate) fn expect_election(&self) {
        self.candidacy.lock().expect_election(RT::Instant::now());
    }
}
