//! The measured latencies of disks and links, which the timeouts of a node follow.
//!
//! The log writer times its syncs, and the prober times its calls to the other members. The latency
//! of a peer is the round trip to it plus the sync of its disk: the time in which it acknowledges
//! an entry. Only liveness depends on these values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_host::{Histogram, Timer};
use leasehold_types::{Name, NodeId};
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;

use super::failure_detector::Silence;
use crate::config::Member;
use crate::config::timing::Timing;
use crate::library::types::{Membership, is_majority};
use crate::log::sync_timer::{Samples, SyncTimer};

/// No larger latency counts, so that a disk that hangs does not make timeouts endless.
const LATENCY_MAX: Duration = Duration::from_secs(5);

/// A disk or a link is reported as slow from this latency on.
const SLOW: Duration = Duration::from_millis(50);

/// A single sync of this length is reported, even if the others are quick.
const STALL: Duration = Duration::from_secs(1);

/// The end of a slowness is logged at the earliest after this time, so that a value near [`SLOW`]
/// does not fill the log.
const LOGGED_FOR: Duration = Duration::from_secs(30);

/// A request may take this many latencies. A read on a follower needs the most: it waits for the
/// read before it, and each of them for a call to the leader, a commit, and the message that
/// reports this commit.
const LATENCIES_PER_REQUEST: u32 = 8;

/// How well a node could lead. Each node rates itself, because the others may be unable to probe
/// its peers. A voter whose disk hangs does not count towards a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Priority(pub(crate) u32);

impl Priority {
    /// Its disk hangs, it cannot call a majority, or no member can call it.
    pub(crate) const UNFIT: Self = Self(0);
    /// It can commit, but only a minority can forward requests to it.
    const LOW: Self = Self(1);
    /// It has connections in both directions to a majority.
    pub(crate) const HIGH: Self = Self(2);
}

/// What a node has measured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatencyReport {
    /// How long its recent writes to the log took, with their syncs. Zero if it wrote nothing for
    /// 20 s.
    pub sync: Duration,
    /// The round trip to each other member. `None` if that member does not answer this node's
    /// calls.
    pub round_trips: BTreeMap<NodeId, Option<Duration>>,
}

/// What a node shows in its metrics and probes.
#[derive(Clone, Debug)]
pub struct Measurements {
    /// The writes to its log, with their syncs.
    pub syncs: Timer,
    /// The times from the proposal of a batch to its outcomes, while this node leads.
    pub commits: Histogram,
    /// The time that a majority needs for a sync and a round trip.
    pub majority: Duration,
    /// The commands in the longer of its two queues.
    pub queued: usize,
    /// The other members.
    pub peers: BTreeMap<NodeId, PeerMeasurements>,
}

/// What a node has measured of another member.
#[derive(Clone, Debug)]
pub struct PeerMeasurements {
    /// The member's name.
    pub name: Name,
    /// Whether it answers the calls of this node.
    pub answers: bool,
    /// Whether one of its syncs has lately taken five seconds or more.
    pub disk_hangs: bool,
    /// The round trips to it.
    pub round_trips: Histogram,
    /// How far it had applied its log at the probe before the last one. A follower that keeps up
    /// has reached this index of its leader. `None` before its first answer.
    pub applied_index: Option<u64>,
    /// The entries of this node's log that it lacks. Only a leader knows that.
    pub lag: Option<u64>,
}

/// Logs when a disk or link becomes slow, each time its latency has doubled, and when it is quick
/// again.
#[derive(Debug)]
struct SlownessLog<I>(Option<(Duration, I)>);

impl<I: Instant> SlownessLog<I> {
    fn observe(&mut self, latency: Duration, what: std::fmt::Arguments<'_>) {
        if latency >= self.0.map_or(SLOW, |(logged, _)| logged * 2) {
            tracing::warn!("{what} is slow: {} ms", latency.as_millis());
            self.0 = Some((latency, I::now()));
        } else if latency < SLOW / 2 && self.0.is_some_and(|(_, at)| at.elapsed() >= LOGGED_FOR) {
            tracing::info!("{what} is quick again: {} ms", latency.as_millis());
            self.0 = None;
        }
    }
}

/// What the probes found out about a peer.
#[derive(Debug)]
struct Peer<I> {
    name: Name,
    /// Only their median counts, because a single lost packet says nothing about the link.
    round_trips: Samples,
    all_round_trips: Histogram,
    /// The applied index in its last two answers, the older one first.
    applied: Option<[u64; 2]>,
    sync: Duration,
    /// Whether it has reported that it cannot call this node.
    misses_this_node: bool,
    priority: Option<Priority>,
    silence: Silence<I>,
    answers: bool,
    /// When its last outage ended.
    answers_since: I,
    /// Why the last probe failed.
    fault: Option<String>,
    log: SlownessLog<I>,
}

impl<I> Peer<I> {
    fn round_trip(&self) -> Duration {
        self.round_trips.median_and_max().0
    }
}

#[derive(Debug)]
struct State<I> {
    peers: BTreeMap<NodeId, Peer<I>>,
    majority: Duration,
    slowest: Duration,
    priority: Priority,
    /// The time since the last probe that any member has sent to this node.
    unprobed: Silence<I>,
    log: SlownessLog<I>,
}

impl<I> State<I> {
    /// Whether this node and the `chosen` peers that answer and have a working disk are a majority.
    /// A new member counts until a probe shows otherwise.
    fn calls_majority(&self, members: &Membership, chosen: impl Fn(&Peer<I>) -> bool) -> bool {
        let counts = |peer: &Peer<I>| peer.answers && peer.sync < LATENCY_MAX && chosen(peer);
        is_majority(members, |id| self.peers.get(&id).is_none_or(counts))
    }
}

/// The latencies of this node's disk and of its peers.
#[derive(Debug)]
pub(crate) struct Latencies<RT: AsyncRuntime> {
    own: NodeId,
    pub(crate) syncs: Arc<SyncTimer<RT::Instant>>,
    pub(crate) commits: Histogram,
    state: Mutex<State<RT::Instant>>,
    timing: Timing,
}

impl<RT: AsyncRuntime> Latencies<RT> {
    pub(crate) fn new(own: NodeId, syncs: Arc<SyncTimer<RT::Instant>>, timing: Timing) -> Self {
        let state = State {
            peers: BTreeMap::new(),
            majority: Duration::ZERO,
            slowest: Duration::ZERO,
            priority: Priority::HIGH,
            unprobed: Silence::since(RT::Instant::now()),
            log: SlownessLog(None),
        };
        Self { own, syncs, commits: Histogram::short(), state: Mutex::new(state), timing }
    }

    /// Sets the peers that are probed from now on.
    pub(crate) fn track(&self, members: &[Member]) {
        let peers = &mut self.state.lock().peers;
        peers.retain(|id, _| members.iter().any(|member| member.node_id() == *id));
        for member in members {
            peers.entry(member.node_id()).or_insert_with(|| Peer {
                name: member.name.clone(),
                round_trips: Samples::default(),
                all_round_trips: Histogram::short(),
                applied: None,
                sync: Duration::ZERO,
                misses_this_node: false,
                priority: None,
                silence: Silence::since(RT::Instant::now()),
                answers: true,
                answers_since: RT::Instant::now(),
                fault: None,
                log: SlownessLog(None),
            });
        }
    }

    /// Records that a member's probe has reached this node.
    pub(crate) fn probed(&self) {
        self.state.lock().unprobed = Silence::since(RT::Instant::now());
    }

    /// Records the answer to a probe.
    pub(crate) fn answered(&self, id: NodeId, sent: RT::Instant, reply: &pb::IntroduceReply) {
        let pb::IntroduceReply { applied_index, sync_us, priority, .. } = *reply;
        let mut state = self.state.lock();
        let Some(peer) = state.peers.get_mut(&id) else { return };
        let (now, round_trip) = (RT::Instant::now(), sent.elapsed());
        if !peer.answers {
            let silence = peer.silence.lasted(now, self.timing.heartbeat);
            tracing::info!(peer = %peer.name, ?silence, "a peer answers again");
            peer.answers_since = now;
        }
        // A probe that has waited in an outage would delay the detection of the next outage.
        if sent >= peer.answers_since {
            peer.round_trips.push(round_trip);
        }
        peer.all_round_trips.observe(round_trip);
        peer.applied = Some([peer.applied.map_or(applied_index, |it| it[1]), applied_index]);
        (peer.sync, peer.priority) = (Duration::from_micros(sync_us), Some(Priority(priority)));
        peer.misses_this_node = reply.unreachable_node_ids.contains(&self.own.0);
        (peer.silence, peer.answers, peer.fault) = (Silence::since(now), true, None);
    }

    pub(crate) fn failed(&self, id: NodeId, fault: String) {
        if let Some(peer) = self.state.lock().peers.get_mut(&id) {
            peer.fault = Some(fault);
        }
    }

    /// Counts the silence of the peers, computes the latencies anew, and logs what has changed.
    pub(crate) fn tick(&self, members: &Membership) {
        let voters: BTreeSet<NodeId> = members.voter_ids().collect();
        let (now, tick) = (RT::Instant::now(), self.timing.heartbeat);
        let own = self.own_sync();
        let mut state = self.state.lock();
        state.log.observe(self.reported_sync(), format_args!("syncing this node's disk"));
        let (mut of_voters, mut slowest) = (vec![own], own);
        for (id, peer) in &mut state.peers {
            peer.silence.tick(now, tick);
            let (silence, round_trip) = (peer.silence.lasted(now, tick), peer.round_trip());
            if peer.answers && silence > self.timing.quorum_timeout + round_trip * 2 {
                let fault = peer.fault.as_deref().unwrap_or("no answer");
                tracing::warn!(peer = %peer.name, ?silence, fault, "a peer does not answer");
                peer.answers = false;
            }
            if peer.answers {
                peer.log.observe(round_trip, format_args!("the round trip to {}", peer.name));
                let latency = round_trip.saturating_add(peer.sync).min(LATENCY_MAX);
                slowest = slowest.max(latency);
                // No election waits for a disk that hangs, because the others may have a majority.
                let counts = voters.contains(id) && peer.sync < LATENCY_MAX;
                of_voters.extend(counts.then_some(latency));
            }
        }
        of_voters.sort_unstable();
        state.majority = of_voters[(voters.len() / 2).min(of_voters.len() - 1)];
        state.slowest = slowest;
        state.unprobed.tick(now, tick);
        let is_probed =
            state.unprobed.lasted(now, tick) < self.timing.quorum_timeout_at(state.majority);
        state.priority = match own < LATENCY_MAX {
            true if state.calls_majority(members, |peer| !peer.misses_this_node) => Priority::HIGH,
            true if state.calls_majority(members, |_| true) && is_probed => Priority::LOW,
            _ => Priority::UNFIT,
        };
    }

    /// The longest of the last writes to this node's log.
    pub(crate) fn own_sync(&self) -> Duration {
        self.syncs.median_and_max().1.min(LATENCY_MAX)
    }

    fn reported_sync(&self) -> Duration {
        let (median, max) = self.syncs.median_and_max();
        if max >= STALL { max } else { median }
    }

    /// The latency within which a majority of the voters acknowledges an entry. A slow minority
    /// does not change it, so one slow node cannot delay a failover.
    pub(crate) fn majority(&self) -> Duration {
        self.state.lock().majority
    }

    /// How much longer than on a quick cluster a request may take. It follows the slowest member
    /// that answers, because this member may be the leader.
    pub(crate) fn allowance(&self) -> Duration {
        self.state.lock().slowest * LATENCIES_PER_REQUEST
    }

    /// Waits for `work` until `deadline` plus the [allowance](Self::allowance), which may grow
    /// meanwhile.
    pub(crate) async fn timeout_at<F>(&self, deadline: RT::Instant, work: F) -> Option<F::Output>
    where
        F: Future + Send,
    {
        tokio::pin!(work);
        let mut until = deadline;
        loop {
            if let Ok(output) = RT::timeout_at(until, &mut work).await {
                return Some(output);
            }
            let extended = deadline + self.allowance();
            until = Some(extended).filter(|extended| *extended > until)?;
        }
    }

    /// False if the probes have found this member silent.
    pub(crate) fn answers(&self, id: NodeId) -> bool {
        self.state.lock().peers.get(&id).is_none_or(|peer| peer.answers)
    }

    pub(crate) fn own_priority(&self) -> Priority {
        self.state.lock().priority
    }

    /// The priority that a peer has reported. `None` if the peer does not answer.
    pub(crate) fn priority(&self, id: NodeId) -> Option<Priority> {
        self.state.lock().peers.get(&id).filter(|peer| peer.answers)?.priority
    }

    /// Whether a write to this member's log has lately taken [`LATENCY_MAX`] or more.
    pub(crate) fn disk_hangs(&self, id: NodeId) -> bool {
        let of_peer = self.state.lock().peers.get(&id).map(|peer| peer.sync);
        of_peer.or_else(|| (id == self.own).then(|| self.own_sync())) >= Some(LATENCY_MAX)
    }

    pub(crate) fn report(&self) -> LatencyReport {
        let state = self.state.lock();
        let peers = state.peers.iter();
        let round_trips = peers.map(|(id, peer)| (*id, peer.answers.then(|| peer.round_trip())));
        LatencyReport { sync: self.reported_sync(), round_trips: round_trips.collect() }
    }

    pub(crate) fn measurements(
        &self,
        queued: usize,
        lag_of: impl Fn(NodeId) -> Option<u64>,
    ) -> Measurements {
        let measure = |id: NodeId, peer: &Peer<_>| PeerMeasurements {
            name: peer.name.clone(),
            answers: peer.answers,
            disk_hangs: peer.sync >= LATENCY_MAX,
            round_trips: peer.all_round_trips.clone(),
            applied_index: peer.applied.map(|it| it[0]),
            lag: lag_of(id),
        };
        let State { peers, majority, .. } = &*self.state.lock();
        let peers = peers.iter().map(|(id, peer)| (*id, measure(*id, peer))).collect();
        let (syncs, commits) = (self.syncs.all.clone(), self.commits.clone());
        Measurements { syncs, commits, majority: *majority, queued, peers }
    }

    /// Adds the slowest disk or link to the text of an error, if one is slow.
    pub(crate) fn explain(&self, error: &str) -> String {
        let state = self.state.lock();
        let of_peers = state.peers.values().filter(|peer| peer.answers).flat_map(|peer| {
            let link = (peer.round_trip(), format!("the round trip to {}", peer.name));
            [link, (peer.sync, format!("syncing the disk of {}", peer.name))]
        });
        let own = (self.reported_sync(), "syncing this node's disk".to_owned());
        match of_peers.chain([own]).max().filter(|(latency, _)| *latency >= SLOW) {
            Some((latency, what)) => format!("{error}; {what} is slow: {} ms", latency.as_millis()),
            None => error.to_owned(),
        }
    }
}
