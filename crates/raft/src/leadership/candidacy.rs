//! The rules of elections, as a state machine: the time and an [`Observation`] go in, and an
//! [`Action`] comes out. It reads no clock and no shared state.
//!
//! An election begins with a pre-vote (Ongaro, PhD thesis, 9.6), so that a node that cannot win
//! does not depose a leader. Three rules let elections succeed even with slow disks and links:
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

use std::sync::Arc;
use std::time::Duration;

use leasehold_types::NodeId;
use openraft_rt::Instant;

use super::quorum_gate::Majority;
use crate::config::timing::Timing;
use crate::library::types::{LogId, StoredMembership, Vote};
use crate::peer::failure_detector::LastContactTimer;
use crate::peer::latency::Priority;

/// The duration of an election, as a multiple of the latency: two vote writes and three messages.
const LATENCIES_PER_ELECTION: u32 = 4;

/// What a node knows about itself and its cluster at one instant.
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) id: NodeId,
    pub(super) vote: Vote,
    pub(super) last_log_id: Option<LogId>,
    pub(super) members: Arc<StoredMembership>,
    pub(super) committed_members: Arc<StoredMembership>,
    pub(super) leads: bool,
    /// Whether a majority responds to this node. Only used if the node leads.
    pub(super) majority: Majority,
    /// Whether the failure detector considers a leader alive.
    pub(super) trusts_leader: bool,
    pub(super) majority_latency: Duration,
    /// The latency of this node's own disk.
    pub(super) sync_latency: Duration,
    pub(super) priority: Priority,
}

impl Observation {
    /// A removed voter may campaign until its removal is committed, because it may have the only
    /// log that can complete the change.
    fn may_campaign(&self) -> bool {
        let mut voters = self.members.voter_ids().chain(self.committed_members.voter_ids());
        voters.any(|id| id == self.id) && !self.leads && !self.trusts_leader
    }

    fn is_only_voter(&self) -> bool {
        self.members.voter_ids().eq([self.id])
    }

    /// Whether this node trusts a leader, or leads and has not lost its majority.
    fn has_leader(&self) -> bool {
        if self.leads { self.majority != Majority::Lost } else { self.trusts_leader }
    }
}

/// The reason for a [step](Candidacy::step).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A heartbeat interval has passed.
    Tick,
    /// The crash detector has reported the leader.
    LeaderCrashed,
    /// A majority has granted a round of pre-votes.
    PreVoteWon,
    /// A round of pre-votes has ended without a majority.
    PreVoteLost,
}

/// What the caller of [`Candidacy::step`] must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Start another round of pre-votes, and choose a new random delay.
    RequestPreVotes,
    /// Become a candidate in the next term.
    RequestVotes,
}

/// The election state of a node.
#[derive(Debug)]
pub(super) struct Candidacy<I> {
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
    timing: Timing,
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
    pub(super) fn new(now: I, timing: Timing) -> Self {
        Self {
            phase: Phase::Waiting,
            since: LastContactTimer::since(now),
            has_yielded: false,
            decided_term: 0,
            abstains_until: now + timing.election_min,
            timing,
        }
    }

    /// Enters the next phase, if it is due. `delay` is the random delay before the next pre-vote.
    pub(super) fn step(
        &mut self,
        now: I,
        event: Event,
        node: &Observation,
        mut delay: Duration,
    ) -> Option<Action> {
        match event {
            Event::Tick => self.since.tick(now, self.timing.heartbeat),
            Event::LeaderCrashed => (self.abstains_until, delay) = (now, Duration::ZERO),
            Event::PreVoteWon | Event::PreVoteLost => {}
        }
        // Reset the phase as soon as an election has a winner, because the new leader may crash
        // right away.
        if node.vote.committed && node.vote.leader_id.term > self.decided_term {
            (self.decided_term, self.has_yielded) = (node.vote.leader_id.term, false);
            self.enter(now, Phase::Waiting);
        }
        let latency = node.majority_latency.max(node.sync_latency);
        let election = self.timing.election_min + latency * LATENCIES_PER_ELECTION;
        // A node with a lower priority would have to transfer leadership after winning, so it lets
        // the others campaign first.
        let delay = if node.priority == Priority::HIGH { delay } else { (delay + election) * 2 };
        let lasted = self.since.elapsed(now, self.timing.heartbeat);
        let may_campaign = node.may_campaign();
        let next = match self.phase {
            Phase::Yielding | Phase::Voting if lasted < election => return None,
            Phase::Yielding | Phase::Voting => Phase::Waiting,
            _ if !may_campaign => Phase::Waiting,
            Phase::PreVoting if event == Event::PreVoteWon => Phase::Voting,
            _ if lasted >= delay || node.is_only_voter() => Phase::PreVoting,
            _ => return None,
        };
        self.has_yielded &= may_campaign && next != Phase::Voting;
        self.enter(now, next);
        match next {
            Phase::PreVoting => Some(Action::RequestPreVotes),
            Phase::Voting => Some(Action::RequestVotes),
            Phase::Waiting | Phase::Yielding => None,
        }
    }

    /// Whether the rounds of pre-votes in flight still count.
    pub(super) fn awaits_pre_votes(&self) -> bool {
        self.phase == Phase::PreVoting
    }

    /// Returns whether to grant a pre-vote to `candidate`, whose log ends at `last_log_id`. Terms
    /// do not matter here, because a candidate learns of a higher term from the real votes.
    pub(super) fn answer_pre_vote(
        &mut self,
        now: I,
        node: &Observation,
        candidate: NodeId,
        last_log_id: Option<LogId>,
    ) -> bool {
        let abstains = self.phase == Phase::Voting || now < self.abstains_until;
        let grants = !node.has_leader() && !abstains && last_log_id >= node.last_log_id;
        let outranks = (last_log_id, candidate) > (node.last_log_id, node.id);
        if grants && !self.has_yielded && (outranks || self.phase == Phase::Waiting) {
            self.enter(now, Phase::Yielding);
            self.has_yielded = true;
        }
        grants
    }

    /// Returns whether a vote request may be granted. With a live leader, it must be part of a
    /// leadership transfer.
    pub(super) fn admit_vote(&mut self, now: I, node: &Observation, is_transfer: bool) -> bool {
        let admits = is_transfer || !node.has_leader();
        if admits {
            self.expect_election(now);
        }
        admits
    }

    /// Keeps this node from disturbing an election that begins now.
    pub(super) fn expect_election(&mut self, now: I) {
        self.enter(now, Phase::Voting);
    }

    fn enter(&mut self, now: I, phase: Phase) {
        (self.phase, self.since) = (phase, LastContactTimer::since(now));
    }
}
