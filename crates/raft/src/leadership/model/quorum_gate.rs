//! When a leader considers its majority lost, and pauses its heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_sequences::{States, check};
use leasehold_sim_runtime::{SimInstant, SimRuntime};
use leasehold_types::NodeId;
use openraft::ServerState;
use openraft_rt::Instant;
use proptest::collection::vec;
use proptest::sample::select;

use super::{
    ELECTION_MAX, OWN, PEERS, QUORUM_TIMEOUT, TICK, VOTERS, Voters, is_quorum, log_id, members, ms,
};
use crate::config::timing::Timing;
use crate::leadership::quorum_gate::{Majority, QuorumGate};
use crate::library::types::Metrics;

const LAST_INDEX: u64 = 7;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Behaviour {
    /// Has the whole log, and responds to nothing.
    #[default]
    Silent,
    /// Has the whole log, and responds to heartbeats.
    Idle,
    /// Lags, and responds only to appends.
    CatchesUp,
    /// Lags, and responds only to heartbeats.
    Stalls,
    /// Like `Stalls`, but a snapshot is on its way.
    AwaitsSnapshot,
}

#[derive(Clone, Copy, Debug)]
enum Input {
    Ticks(u32),
    /// The process gets no CPU time for five seconds.
    Pause,
    Peer(u64, Behaviour),
    Elected,
    Deposed,
    Members(Voters),
    Latency(u64),
    ProbesAnswered(bool),
}

fn inputs() -> Vec<Input> {
    use {Behaviour::*, Input::*};
    let mut all = vec![Pause, Elected, Elected, Deposed, Latency(0), Latency(50)];
    all.extend([1, 5, 12, 25].map(Ticks).repeat(3));
    all.extend([false, true].map(ProbesAnswered));
    all.extend(VOTERS.iter().copied().map(Members));
    for behaviour in [Silent, Idle, CatchesUp, Stalls, AwaitsSnapshot] {
        all.extend(PEERS.map(|id| Peer(id, behaviour)));
    }
    all
}

/// The times exclude the leader's pauses.
#[derive(Default)]
struct Follower {
    behaviour: Behaviour,
    snapshot: Option<Arc<()>>,
    silent_for: u64,
    stalled_for: u64,
}

struct Model<'a> {
    gate: QuorumGate<SimRuntime>,
    metrics: Metrics<SimRuntime>,
    now: SimInstant,
    voters: Voters,
    followers: BTreeMap<u64, Follower>,
    latency: u64,
    probes_answered: bool,
    states: &'a States,
}

impl Model<'_> {
    fn apply(&mut self, input: Input) {
        match input {
            Input::Ticks(count) => (0..count).for_each(|_| self.tick(TICK)),
            Input::Pause => self.tick(5_000),
            Input::Peer(id, behaviour) => {
                let follower = self.followers.entry(id).or_default();
                (follower.behaviour, follower.snapshot) = (behaviour, None);
            }
            Input::Elected => {
                let old = self.metrics.current_term;
                self.states.reach_if(!self.gate.is_open(old), "elected with a closed gate");
                (self.metrics.state, self.metrics.current_term) = (ServerState::Leader, old + 1);
                assert!(self.gate.is_open(old + 1), "a new leader may send before its first tick");
                for follower in self.followers.values_mut() {
                    *follower = Follower { behaviour: follower.behaviour, ..Follower::default() };
                }
                self.tick(0);
                assert!(!self.gate.is_open(old), "the messages of an old term are not sent");
            }
            Input::Deposed => self.metrics.state = ServerState::Follower,
            Input::Members(voters) => {
                (self.voters, self.metrics.membership_config) = (voters, members(voters));
            }
            Input::Latency(latency) => self.latency = latency,
            Input::ProbesAnswered(answered) => self.probes_answered = answered,
        }
    }

    fn tick(&mut self, after: u64) {
        use Behaviour::*;
        self.now += ms(after);
        let (now, ran) = (self.now, after.min(TICK));
        let matched = self.metrics.replication.get_or_insert_default();
        matched.insert(NodeId(OWN), log_id(1, LAST_INDEX));
        for (&id, follower) in &mut self.followers {
            let (id, behaviour) = (NodeId(id), follower.behaviour);
            match behaviour {
                Silent => {}
                CatchesUp => self.gate.record_append_response(now, id),
                Idle | Stalls | AwaitsSnapshot => self.gate.record_heartbeat_response(now, id),
            }
            if behaviour == AwaitsSnapshot && ran > 0 {
                follower.snapshot.get_or_insert_with(|| self.gate.begin_snapshot(now, id));
            }
            let lag = u64::from(!matches!(behaviour, Silent | Idle));
            matched.insert(id, log_id(1, LAST_INDEX - lag));
            follower.silent_for = if behaviour == Silent { follower.silent_for + ran } else { 0 };
            follower.stalled_for = if behaviour == Stalls { follower.stalled_for + ran } else { 0 };
        }
        self.gate.tick(now, &self.metrics, ms(self.latency), self.probes_answered);
        match self.metrics.state {
            ServerState::Leader => self.check_leader(),
            _ => assert_eq!(self.gate.majority(), Majority::Answers, "only a leader can lose it"),
        }
    }

    fn check_leader(&self) {
        for (&id, follower) in &self.followers {
            assert_eq!(self.gate.silence(self.now, NodeId(id)), ms(follower.silent_for));
        }
        let had_quorum_within = |time| {
            is_quorum(self.voters, |id| {
                let follower = &self.followers[&id];
                follower.silent_for < time && follower.stalled_for < time
            })
        };
        let timeout = QUORUM_TIMEOUT + 4 * self.latency;
        let timeouts = (1..).take_while(|count| !had_quorum_within(count * timeout)).count();
        let is_recent = had_quorum_within(ELECTION_MAX + 2 * self.latency);
        let (majority, sends, state) = match timeouts {
            0 if is_recent => (Majority::Answers, true, "has a majority"),
            0 => (Majority::Silent, true, "suspects its majority"),
            1 => (Majority::Lost, false, "pauses"),
            _ if !self.probes_answered => (Majority::Lost, false, "waits for probe responses"),
            _ if timeouts % 2 == 1 => (Majority::Lost, false, "pauses again"),
            _ => (Majority::Lost, true, "sends again"),
        };
        let is_open = self.gate.is_open(self.metrics.current_term);
        assert_eq!((self.gate.majority(), is_open), (majority, sends), "the leader {state}");
        self.states.reach(state);
        let responds = |id| self.followers[&id].silent_for == 0;
        self.states.reach_if(!sends && is_quorum(self.voters, responds), "only appends are lost");
    }
}

#[test]
fn a_leader_pauses_its_heartbeats_exactly_while_no_quorum_accepts_its_entries() {
    let required = [
        "has a majority",
        "suspects its majority",
        "pauses",
        "sends again",
        "pauses again",
        "waits for probe responses",
        "only appends are lost",
        "elected with a closed gate",
    ];
    check(100, vec(select(inputs()), 1..80), &required, |inputs, states| {
        let mut model = Model {
            gate: QuorumGate::new(Timing::quick()),
            metrics: Metrics::<SimRuntime>::new_initial(NodeId(OWN)),
            now: SimInstant::now(),
            voters: &[],
            followers: PEERS.map(|id| (id, Follower::default())).into(),
            latency: 0,
            probes_answered: true,
            states,
        };
        model.metrics.last_log_index = Some(LAST_INDEX);
        let start = [Input::Members(VOTERS[0]), Input::Elected];
        start.into_iter().chain(inputs).for_each(|input| model.apply(input));
    });
}
