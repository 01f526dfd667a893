//! Stops a leader from sending when it has lost its majority, so that the majority can elect
//! another leader.
//!
//! If the network loses only the messages to the leader, the followers still receive its appends.
//! They keep following this leader and start no election, although the leader can commit nothing.
//! So this gate blocks the leader's heartbeats and entries for some time, in which the followers
//! may elect another leader. If a majority responds to the probes, the gate then opens for the same
//! duration, so that the leader can continue. The gate repeats this until a majority responds to
//! the leader again. The gate affects only liveness, never safety.
//!
//! Late responses count, because a slow follower is still alive. But heartbeat responses are not
//! enough: a lagging follower must also acknowledge appends.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use leasehold_types::NodeId;
use openraft::ServerState;
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;

use crate::config::timing::Timing;
use crate::library::types::Metrics;
use crate::peer::failure_detector::LastContactTimer;

/// Measures how long the leader has had no responses from a majority, and decides whether it may
/// send. It reads no clock.
#[derive(Debug)]
pub(crate) struct QuorumGate<RT: AsyncRuntime> {
    leadership: Mutex<Leadership<RT::Instant>>,
    timing: Timing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Majority {
    /// A majority responded within [`Timing::suspicion_timeout`].
    Answers,
    /// No majority responded within [`Timing::suspicion_timeout`], but
    /// [`Timing::quorum_timeout_at`] is not over yet.
    Silent,
    /// No majority has responded for [`Timing::quorum_timeout_at`], so clients should ask another
    /// node.
    Lost,
}

/// The state of the gate, as of the last tick. It is reset in each term.
#[derive(Debug)]
struct Leadership<I> {
    term: u64,
    followers: BTreeMap<NodeId, Follower<I>>,
    majority: Majority,
    is_open: bool,
}

#[derive(Debug)]
struct Follower<I> {
    /// The time since the follower's last response of any kind.
    silence: LastContactTimer<I>,
    /// How long the follower has lagged without responding to an append.
    stall: LastContactTimer<I>,
    /// The reference count is above 1 while a snapshot is being sent to the follower.
    snapshot: Arc<()>,
    is_stall_logged: bool,
}

impl<I: Instant> Leadership<I> {
    fn new(term: u64) -> Self {
        Self { term, followers: BTreeMap::new(), majority: Majority::Answers, is_open: true }
    }

    fn follower(&mut self, now: I, id: NodeId) -> &mut Follower<I> {
        self.followers.entry(id).or_insert_with(|| {
            let silence = LastContactTimer::since(now);
            Follower { silence, stall: silence, snapshot: Arc::default(), is_stall_logged: false }
        })
    }
}

impl<RT: AsyncRuntime> QuorumGate<RT> {
    pub(crate) fn new(timing: Timing) -> Self {
        Self { leadership: Mutex::new(Leadership::new(0)), timing }
    }

    pub(crate) fn record_heartbeat_response(&self, now: RT::Instant, peer: NodeId) {
        self.leadership.lock().follower(now, peer).silence = LastContactTimer::since(now);
    }

    pub(crate) fn record_append_response(&self, now: RT::Instant, peer: NodeId) {
        let (mut leadership, timer) = (self.leadership.lock(), LastContactTimer::since(now));
        let follower = leadership.follower(now, peer);
        (follower.silence, follower.stall) = (timer, timer);
    }

    /// Returns a guard for a snapshot transfer. While it lives, the peer does not count as stalled.
    pub(crate) fn begin_snapshot(&self, now: RT::Instant, peer: NodeId) -> Arc<()> {
        self.leadership.lock().follower(now, peer).snapshot.clone()
    }

    /// Updates each follower's time since last contact. `latency` is the majority's latency, and
    /// `is_heard` says whether a majority responds to the probes.
    pub(crate) fn tick(
        &self,
        now: RT::Instant,
        metrics: &Metrics<RT>,
        latency: Duration,
        is_heard: bool,
    ) {
        let tick = self.timing.heartbeat;
        let mut leadership = self.leadership.lock();
        let matched = metrics.replication.as_ref().filter(|_| metrics.state == ServerState::Leader);
        if matched.is_none() || leadership.term != metrics.current_term {
            *leadership = Leadership::new(metrics.current_term);
        }
        let Some(matched) = matched else { return };
        let mut silences = BTreeMap::new();
        for (id, matched) in matched.iter().filter(|(id, _)| **id != metrics.id) {
            let follower = leadership.follower(now, *id);
            follower.silence.tick(now, tick);
            follower.stall.tick(now, tick);
            let has_all = matched.map(|last| last.index) >= metrics.last_log_index;
            if has_all || Arc::strong_count(&follower.snapshot) > 1 {
                follower.stall = LastContactTimer::since(now);
            }
            let (silence, stall) =
                (follower.silence.elapsed(now, tick), follower.stall.elapsed(now, tick));
            follower.is_stall_logged &= stall > self.timing.rpc_timeout;
            if stall > silence + self.timing.rpc_timeout
                && !replace(&mut follower.is_stall_logged, true)
            {
                let peer = metrics.membership_config.get_node(id).map(|it| it.member.name.as_str());
                tracing::warn!(
                    peer,
                    ?stall,
                    "a peer responds to heartbeats, but not to appends; check the MTU of the link"
                );
            }
            silences.insert(*id, silence.max(stall));
        }
        let of_majority = |set: &BTreeSet<NodeId>| {
            time_since_quorum_contact(
                set.iter().map(|id| silences.get(id).copied().unwrap_or_default()).collect(),
            )
        };
        let sets = metrics.membership_config.membership().get_joint_config();
        let silence = sets.iter().map(of_majority).max().unwrap_or_default();
        let timeout = self.timing.quorum_timeout_at(latency);
        // Without probe responses the leader cannot estimate how long an election takes, so the
        // gate stays closed.
        leadership.is_open = silence < timeout || (is_heard && may_send(silence, timeout));
        leadership.majority = match silence {
            silence if silence < self.timing.suspicion_timeout(latency) => Majority::Answers,
            silence if silence < timeout => Majority::Silent,
            _ => Majority::Lost,
        };
    }

    /// Whether a majority answered this leader, as of the last tick.
    pub(crate) fn majority(&self) -> Majority {
        self.leadership.lock().majority
    }

    /// Whether the leader of `term` may send.
    pub(crate) fn is_open(&self, term: u64) -> bool {
        let leadership = self.leadership.lock();
        term > leadership.term || term == leadership.term && leadership.is_open
    }

    /// The time since a member last responded to this leader, counted within the current term.
    pub(crate) fn silence(&self, now: RT::Instant, peer: NodeId) -> Duration {
        self.leadership.lock().follower(now, peer).silence.elapsed(now, self.timing.heartbeat)
    }
}

/// The shortest time within which a majority of the voters has responded. For example 40 ms, if
/// three voters responded 0, 40 and 900 ms ago.
fn time_since_quorum_contact(mut silences: Vec<Duration>) -> Duration {
    silences.sort_unstable();
    silences.get(silences.len() / 2).copied().unwrap_or_default()
}

/// Whether the leader may send. `silence` is the time since a majority last responded.
fn may_send(silence: Duration, timeout: Duration) -> bool {
    (silence.as_millis() / timeout.as_millis().max(1)).is_multiple_of(2)
}
