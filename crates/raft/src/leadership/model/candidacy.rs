//! When a node suspects its leader, campaigns, and supports other candidates.

use std::mem::take;

use leasehold_sequences::{States, check};
use leasehold_sim_runtime::SimInstant;
use leasehold_types::NodeId;
use openraft_rt::Instant;
use proptest::collection::vec;
use proptest::sample::select;

use super::{ELECTION_MAX, ELECTION_MIN, OWN, TICK, VOTERS, Voters, log_id, members, ms};
use crate::config::timing::Timing;
use crate::leadership::candidacy::{Action, Candidacy, Event, Observation};
use crate::leadership::quorum_gate::Majority;
use crate::library::types::Vote;
use crate::peer::failure_detector::LeaderDetector;
use crate::peer::latency::Priority;

/// The term and index of the node's last log entry.
const OWN_LOG: (u64, u64) = (2, 5);
/// The random delay before a pre-vote.
const DELAY: u64 = 200;

#[derive(Clone, Copy, Debug)]
enum Input {
    Ticks(u32),
    /// The process gets no CPU time for five seconds.
    Pause,
    Heartbeat,
    Step(Event),
    PreVoteRequest {
        from: u64,
        log: (u64, u64),
    },
    VoteRequest {
        is_transfer: bool,
    },
    TransferAnnounced,
    Elected(u64),
    Quorum(Majority),
    Members(Voters),
    MembersCommitted,
    Latency {
        majority: u64,
        disk: u64,
    },
    Rated(Priority),
}

fn inputs() -> Vec<Input> {
    use Input::*;
    let mut all = vec![Pause, Heartbeat, TransferAnnounced, MembersCommitted, Elected(1)];
    all.extend([1, 1, 1, 2, 2, 3, 3, 4, 4, 6, 9, 15].map(Ticks));
    all.extend([Event::LeaderCrashed, Event::PreVoteWon].map(Step).repeat(3));
    all.extend([Step(Event::PreVoteLost), Elected(OWN), Elected(3)]);
    for log in [(1, 9), (2, 4), OWN_LOG, (2, 6), (3, 1)] {
        all.extend([1, 3].map(|from| PreVoteRequest { from, log }));
    }
    all.extend([false, true].map(|is_transfer| VoteRequest { is_transfer }));
    all.extend([Majority::Answers, Majority::Silent, Majority::Lost].map(Quorum));
    all.extend([VOTERS[0], VOTERS[1], VOTERS[6], &[&[1]]].map(Members));
    all.extend([(0, 0), (50, 0), (25, 75)].map(|(majority, disk)| Latency { majority, disk }));
    all.extend([0, 1, 2, 2].map(|priority| Rated(Priority(priority))));
    all
}

/// What has happened to the node. The times exclude pauses.
#[derive(Default)]
struct History {
    time: u64,
    /// The last message of a leader that is not suspected yet.
    heard_at: Option<u64>,
    /// The start of the election in progress.
    election_at: Option<u64>,
    /// When the node began to leave the next election to another node.
    yielded_at: Option<u64>,
    /// The start of the random delay.
    delay_from: u64,
    has_open_round: bool,
    has_used_yield: bool,
    has_seen_crash: bool,
    has_new_leader: bool,
}

impl History {
    fn begin_election(&mut self) {
        (self.election_at, self.yielded_at, self.has_open_round) = (Some(self.time), None, false);
    }

    fn restart_delay(&mut self) {
        (self.election_at, self.yielded_at, self.has_open_round) = (None, None, false);
        self.delay_from = self.time;
    }
}

struct Model<'a> {
    candidacy: Candidacy<SimInstant>,
    detector: LeaderDetector<SimInstant>,
    node: Observation,
    started: SimInstant,
    now: SimInstant,
    voters: Voters,
    committed_voters: Voters,
    history: History,
    states: &'a States,
}

impl<'a> Model<'a> {
    fn new(states: &'a States) -> Self {
        let (now, voters, members) = (SimInstant::now(), VOTERS[0], members(VOTERS[0]));
        let node = Observation {
            id: NodeId(OWN),
            vote: Vote::new(0, NodeId(OWN)),
            last_log_id: log_id(OWN_LOG.0, OWN_LOG.1),
            members: members.clone(),
            committed_members: members,
            leads: false,
            majority: Majority::Answers,
            trusts_leader: false,
            majority_latency: ms(0),
            sync_latency: ms(0),
            priority: Priority::HIGH,
        };
        Self {
            candidacy: Candidacy::new(now, Timing::quick()),
            detector: LeaderDetector::new(ms(TICK)),
            node,
            started: now,
            now,
            voters,
            committed_voters: voters,
            history: History::default(),
            states,
        }
    }

    fn apply(&mut self, input: Input) {
        let next_term = self.node.vote.leader_id.term + 1;
        match input {
            Input::Ticks(count) => (0..count).for_each(|_| self.tick(TICK)),
            Input::Pause => {
                self.tick(5_000);
                self.states.reach_if(self.node.trusts_leader, "trusts its leader after a pause");
            }
            Input::Heartbeat => {
                self.detector.record_contact(self.now);
                self.history.heard_at = Some(self.history.time);
            }
            Input::Step(Event::LeaderCrashed) => {
                self.detector.suspect();
                (self.history.heard_at, self.history.has_seen_crash) = (None, true);
                self.step(Event::LeaderCrashed);
            }
            Input::Step(event) => self.step(event),
            Input::PreVoteRequest { from, log } => self.request_pre_vote(from, log),
            Input::VoteRequest { is_transfer } => {
                let admits = self.candidacy.admit_vote(self.now, &self.node, is_transfer);
                assert_eq!(admits, is_transfer || self.is_leaderless(), "L12: admits a vote");
                if admits {
                    (self.node.vote, self.node.leads) = (Vote::new(next_term, NodeId(1)), false);
                    self.history.has_new_leader = false;
                    self.history.begin_election();
                }
            }
            Input::TransferAnnounced => {
                self.candidacy.expect_election(self.now);
                self.history.begin_election();
            }
            Input::Elected(id) => {
                self.node.vote = Vote::new_committed(next_term, NodeId(id));
                (self.node.leads, self.history.has_new_leader) = (id == OWN, true);
                if id != OWN {
                    self.apply(Input::Heartbeat);
                }
            }
            Input::Quorum(majority) => self.node.majority = majority,
            Input::Members(voters) => (self.voters, self.node.members) = (voters, members(voters)),
            Input::MembersCommitted => {
                self.committed_voters = self.voters;
                self.node.committed_members = self.node.members.clone();
            }
            Input::Latency { majority, disk } => {
                (self.node.majority_latency, self.node.sync_latency) = (ms(majority), ms(disk));
            }
            Input::Rated(priority) => self.node.priority = priority,
        }
        self.observe();
        assert_eq!(self.candidacy.awaits_pre_votes(), self.history.has_open_round, "open round");
    }

    fn observe(&mut self) {
        self.node.trusts_leader = self.detector.trusts();
        assert_eq!(self.node.trusts_leader, self.history.heard_at.is_some(), "trusts its leader");
    }

    fn is_leaderless(&self) -> bool {
        match self.node.leads {
            true => self.node.majority == Majority::Lost,
            false => self.history.heard_at.is_none(),
        }
    }

    fn tick(&mut self, after: u64) {
        self.now += ms(after);
        self.history.time += TICK;
        let (time, latency) = (self.history.time, self.node.majority_latency);
        self.detector.tick(self.now, Timing::quick().suspicion_timeout(latency));
        self.history.heard_at.take_if(|at| ms(time - *at) >= ms(ELECTION_MAX) + 2 * latency);
        self.step(Event::Tick);
    }

    /// Checks that the node acts exactly when it should.
    fn step(&mut self, event: Event) {
        self.observe();
        let action = self.candidacy.step(self.now, event, &self.node, ms(DELAY));
        let Self { history, node, states, .. } = self;
        let crashed = event == Event::LeaderCrashed;
        if take(&mut history.has_new_leader) {
            states.reach_if(crashed && history.election_at.is_some(), "a new leader crashes");
            history.restart_delay();
            history.has_used_yield = false;
        }
        let votes_in = |voters: Voters| voters.iter().any(|set| set.contains(&OWN));
        let is_learner = !votes_in(self.voters) && !votes_in(self.committed_voters);
        let is_passive = is_learner || node.leads || node.trusts_leader;
        let election = ms(ELECTION_MIN) + 4 * node.majority_latency.max(node.sync_latency);
        let election_at = history.election_at.or(history.yielded_at);
        if is_passive || election_at.is_some() {
            assert_eq!(action, None, "L12: the node disturbs a leader or an election");
            states.reach_if(is_learner && crashed, "a learner sees a crash");
            states.reach_if(history.has_open_round && event == Event::PreVoteWon, "wins too late");
            if election_at.is_none_or(|at| ms(history.time - at) >= election) {
                history.restart_delay();
                history.has_used_yield &= !is_passive;
            }
        } else if event == Event::PreVoteWon && history.has_open_round {
            assert_eq!(action, Some(Action::RequestVotes), "the node has won the pre-vote");
            states.reach_if(!votes_in(self.voters), "a removed voter is a candidate");
            history.begin_election();
            history.has_used_yield = false;
        } else {
            let delay = ms(if crashed { 0 } else { DELAY });
            let (due, state) = match node.priority {
                _ if self.voters == [[OWN]] => (ms(0), "the only voter campaigns"),
                Priority::HIGH => (delay, "campaigns first"),
                _ => (2 * delay + 2 * election, "campaigns after the others"),
            };
            let waited = ms(history.time - history.delay_from);
            let expected = (waited >= due).then_some(Action::RequestPreVotes);
            assert_eq!(action, expected, "after {waited:?} of {due:?}");
            if action.is_some() {
                states.reach(state);
                (history.delay_from, history.has_open_round) = (history.time, true);
            }
        }
    }

    fn request_pre_vote(&mut self, from: u64, log: (u64, u64)) {
        let last = log_id(log.0, log.1);
        let grants = self.candidacy.answer_pre_vote(self.now, &self.node, NodeId(from), last);
        let is_new = self.now - self.started < ms(ELECTION_MIN);
        let objections = [
            (!self.is_leaderless(), "refuses: has a leader"),
            (log < OWN_LOG, "refuses: older log"),
            (self.history.election_at.is_some(), "refuses: election in progress"),
            (is_new && !self.history.has_seen_crash, "refuses: just started"),
        ];
        let objection = objections.iter().find_map(|(holds, why)| holds.then_some(*why));
        assert_eq!(grants, objection.is_none(), "{objection:?}");
        let Self { history, states, .. } = self;
        states.reach_if(grants && is_new, "grants after a start and a crash");
        states.reach_if(grants && self.node.leads, "a leader without a majority grants");
        if let Some(objection) = objection {
            states.reach(objection);
        } else if history.has_open_round && log == OWN_LOG && from < OWN {
            states.reach("outranks a rival");
        } else if history.has_used_yield {
            states.reach_if(history.has_open_round, "does not yield twice");
        } else {
            states.reach_if(history.has_open_round, "yields to a rival");
            history.yielded_at = Some(history.time);
            (history.has_used_yield, history.has_open_round) = (true, false);
        }
    }
}

#[test]
fn a_node_campaigns_and_grants_votes_exactly_when_the_election_rules_say_so() {
    let required = [
        "trusts its leader after a pause",
        "a new leader crashes",
        "a learner sees a crash",
        "wins too late",
        "a removed voter is a candidate",
        "the only voter campaigns",
        "campaigns first",
        "campaigns after the others",
        "refuses: has a leader",
        "refuses: older log",
        "refuses: election in progress",
        "refuses: just started",
        "grants after a start and a crash",
        "a leader without a majority grants",
        "outranks a rival",
        "does not yield twice",
        "yields to a rival",
    ];
    check(1_500, vec(select(inputs()), 1..80), &required, |inputs, states| {
        let mut model = Model::new(states);
        inputs.into_iter().for_each(|input| model.apply(input));
    });
}
