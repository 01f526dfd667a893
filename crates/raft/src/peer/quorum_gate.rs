//! Stops a leader from sending when it has lost its majority, so that the majority can elect
//! another leader.
//!
//! If the network loses only the messages to the leader, the followers still receive its appends.
//! They keep following this leader and start no election, although the leader can commit nothing.
//! So this gate blocks the leader's heartbeats and entries for some time, in which the followers
//! may elect another leader. If a majority answers the probes, the gate then opens for the same
//! time, so that the leader can go on. The gate repeats this until a majority answers. It matters
//! for liveness only, never for safety.
//!
//! Late answers count, because a slow follower is still alive. But heartbeats alone prove nothing: a
//! follower that lacks entries must also answer appends.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use leasehold_types::NodeId;
use openraft::ServerState;
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;

use super::failure_detector::Silence;
use crate::config::timing::Timing;
use crate::library::types::Metrics;

/// Measures how long the leader has had no answers from a majority, and decides whether it may
/// send.
#[derive(Debug)]
pub(crate) struct QuorumGate<RT: AsyncRuntime> {
    leadership: Mutex<Leadership<RT::Instant>>,
    timing: Timing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Majority {
    /// A majority answered within [`Timing::trust`].
    Answers,
    /// No majority answered within that time, but [`Timing::quorum_timeout_at`] is not over yet.
    Silent,
    /// No majority has answered for [`Timing::quorum_timeout_at`], so clients should ask another
    /// node.
    Lost,
}

/// The state of the gate, as of the last tick. It starts anew in each term.
#[derive(Debug)]
struct Leadership<I> {
    term: u64,
    followers: BTreeMap<NodeId, Follower<I>>,
    majority: Majority,
    is_open: bool,
}

#[derive(Debug)]
struct Follower<I> {
    /// The time since its last answer of any kind.
    silence: Silence<I>,
    /// The time in which it has lacked entries and has answered no append.
    stall: Silence<I>,
    /// Has a second owner while the follower gets a snapshot.
    snapshot: Arc<()>,
    is_stall_logged: bool,
}

impl<I: Instant> Leadership<I> {
    fn new(term: u64) -> Self {
        Self { term, followers: BTreeMap::new(), majority: Majority::Answers, is_open: true }
    }

    fn follower(&mut self, id: NodeId) -> &mut Follower<I> {
        self.followers.entry(id).or_insert_with(|| {
            let silence = Silence::since(I::now());
            Follower { silence, stall: silence, snapshot: Arc::default(), is_stall_logged: false }
        })
    }
}

impl<RT: AsyncRuntime> QuorumGate<RT> {
    pub(crate) fn new(timing: Timing) -> Self {
        Self { leadership: Mutex::new(Leadership::new(0)), timing }
    }

    pub(crate) fn answered_heartbeat(&self, peer: NodeId) {
        self.leadership.lock().follower(peer).silence = Silence::since(RT::Instant::now());
    }

    pub(crate) fn answered_append(&self, peer: NodeId) {
        let (mut leadership, now) = (self.leadership.lock(), Silence::since(RT::Instant::now()));
        let follower = leadership.follower(peer);
        (follower.silence, follower.stall) = (now, now);
    }

    /// The peer need not answer appends until the returned value is dropped, because it gets a
    /// snapshot.
    pub(crate) fn sends_snapshot(&self, peer: NodeId) -> Arc<()> {
        self.leadership.lock().follower(peer).snapshot.clone()
    }

    /// Counts the silence of the followers. `latency` is that of the majority, and `is_heard` says
    /// whether a majority answers the probes.
    pub(crate) fn tick(&self, metrics: &Metrics<RT>, latency: Duration, is_heard: bool) {
        let (now, tick) = (RT::Instant::now(), self.timing.heartbeat);
        let mut leadership = self.leadership.lock();
        let matched = metrics.replication.as_ref().filter(|_| metrics.state == ServerState::Leader);
        if matched.is_none() || leadership.term != metrics.current_term {
            *leadership = Leadership::new(metrics.current_term);
        }
        let Some(matched) = matched else { return };
        let mut silences = BTreeMap::new();
        for (id, matched) in matched.iter().filter(|(id, _)| **id != metrics.id) {
            let follower = leadership.follower(*id);
            follower.silence.tick(now, tick);
            follower.stall.tick(now, tick);
            let has_all = matched.map(|last| last.index) >= metrics.last_log_index;
            if has_all || Arc::strong_count(&follower.snapshot) > 1 {
                follower.stall = Silence::since(now);
            }
            let (silence, stall) =
                (follower.silence.lasted(now, tick), follower.stall.lasted(now, tick));
            follower.is_stall_logged &= stall > self.timing.answer_max;
            if stall > silence + self.timing.answer_max
                && !replace(&mut follower.is_stall_logged, true)
            {
                let peer = metrics.membership_config.get_node(id).map(|it| it.member.name.as_str());
                tracing::warn!(
                    peer,
                    ?stall,
                    "a peer answers heartbeats, but no entries; check the MTU of the link"
                );
            }
            silences.insert(*id, silence.max(stall));
        }
        let of_majority = |set: &BTreeSet<NodeId>| {
            majority_silence(
                set.iter().map(|id| silences.get(id).copied().unwrap_or_default()).collect(),
            )
        };
        let sets = metrics.membership_config.membership().get_joint_config();
        let silence = sets.iter().map(of_majority).max().unwrap_or_default();
        let timeout = self.timing.quorum_timeout_at(latency);
        // A leader without answers cannot measure how long an election takes, so it stays quiet.
        leadership.is_open = silence < timeout || (is_heard && may_send(silence, timeout));
        leadership.majority = match silence {
            silence if silence < self.timing.trust(latency) => Majority::Answers,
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

    /// How long a member has not answered this leader. Only the time in this term counts.
    pub(crate) fn silence(&self, peer: NodeId) -> Duration {
        self.leadership
            .lock()
            .follower(peer)
            .silence
            .lasted(RT::Instant::now(), self.timing.heartbeat)
    }
}

/// The shortest time within which a majority of the voters has answered. For example 40 ms, if
/// three voters answered 0, 40 and 900 ms ago.
fn majority_silence(mut silences: Vec<Duration>) -> Duration {
    silences.sort_unstable();
    silences.get(silences.len() / 2).copied().unwrap_or_default()
}

/// Whether the leader may send after no majority has answered it for `silence`.
fn may_send(silence: Duration, timeout: Duration) -> bool {
    (silence.as_millis() / timeout.as_millis().max(1)).is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_leader_speaks_while_heard_then_is_quiet_and_speaks_in_turns() {
        let speaks = |silence| may_send(ms(silence), ms(300));
        assert!(speaks(0) && speaks(299));
        assert!(!speaks(300) && !speaks(599));
        assert!(speaks(600) && speaks(899));
        assert!(!speaks(900));
    }

    #[test]
    fn a_majority_is_as_silent_as_the_last_voter_that_it_needs() {
        assert_eq!(majority_silence(vec![ms(0)]), ms(0));
        assert_eq!(majority_silence(vec![ms(0), ms(900)]), ms(900));
        assert_eq!(majority_silence(vec![ms(900), ms(0), ms(40)]), ms(40));
        assert_eq!(majority_silence(vec![ms(0), ms(900), ms(40), ms(70), ms(900)]), ms(70));
    }
}
