//! Measures disk and network latencies, to which a node adapts its timeouts.
//!
//! The log writer times its fsyncs, and the prober times its calls to the other members. The
//! latency of a peer is the round trip to it plus its fsync time. That is how long the peer needs
//! to acknowledge an entry. Only liveness depends on these values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_host::{Histogram, Timer};
use leasehold_types::{Name, NodeId};
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;

use super::failure_detector::LastContactTimer;
use crate::config::Member;
use crate::config::timing::Timing;
use crate::library::types::{Membership, is_majority};
use crate::log::sync_timer::{Samples, SyncTimer};

/// The cap on measured latencies, so that a hung disk does not make timeouts unbounded.
const LATENCY_MAX: Duration = Duration::from_secs(5);

/// A disk or a link is reported as slow at or above this latency.
const SLOW: Duration = Duration::from_millis(50);

/// A single fsync that takes this long is reported, even if the others are fast.
const STALL: Duration = Duration::from_secs(1);

/// The minimum time between a slowness warning and its recovery message, so that a latency near
/// [`SLOW`] does not flood the log.
const RECOVERY_LOG_DELAY: Duration = Duration::from_secs(30);

/// The time allowed for a request, as a multiple of the latency. The worst case is a follower read
/// that waits for the previous read. Each read needs a call to the leader, a commit, and the commit
/// notification.
const LATENCIES_PER_REQUEST: u32 = 8;

/// A node's leadership priority. Each node computes its own priority, because only it can measure
/// its links. A voter whose disk hangs does not count towards a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Priority(pub(crate) u32);

impl Priority {
    /// The node's disk hangs, it cannot call a majority, or no member can call it.
    pub(crate) const UNFIT: Self = Self(0);
    /// The node can commit, but only a minority can forward requests to it.
    const LOW: Self = Self(1);
    /// The node has connections in both directions to a majority.
    pub(crate) const HIGH: Self = Self(2);
}

/// The current disk and network latencies of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatencyReport {
    /// The latency of recent log writes, including fsync. Zero after 20 s without a write.
    pub sync: Duration,
    /// The round trip to each other member. `None` if that member does not answer this node's
    /// calls.
    pub round_trips: BTreeMap<NodeId, Option<Duration>>,
}

/// The measurements behind a node's metrics and health probes.
#[derive(Clone, Debug)]
pub struct Measurements {
    /// The durations of log writes, including fsync.
    pub syncs: Timer,
    /// The commit latency on the leader, from proposing a batch to its outcomes.
    pub commits: Histogram,
    /// The time that a majority needs for an fsync and a round trip.
    pub majority: Duration,
    /// The length of the longer of the two proposal queues.
    pub queued: usize,
    /// The measurements for each peer.
    pub peers: BTreeMap<NodeId, PeerMeasurements>,
}

/// A node's measurements of one peer.
#[derive(Clone, Debug)]
pub struct PeerMeasurements {
    /// The member's name.
    pub name: Name,
    /// Whether the peer responds to this node.
    pub answers: bool,
    /// Whether a recent fsync on the peer took five seconds or more.
    pub disk_hangs: bool,
    /// The round-trip times to the peer.
    pub round_trips: Histogram,
    /// The peer's applied index at the second-to-last probe. If the peer is the leader, a healthy
    /// follower has applied this index by now. `None` before the first response.
    pub applied_index: Option<u64>,
    /// The peer's replication lag, in entries. Known only on the leader.
    pub lag: Option<u64>,
}

/// Logs when a disk or link becomes slow, each time its latency has doubled, and when it is back to
/// normal.
#[derive(Debug)]
struct SlownessLog<I>(Option<(Duration, I)>);

impl<I: Instant> SlownessLog<I> {
    fn observe(&mut self, latency: Duration, what: std::fmt::Arguments<'_>) {
        if latency >= self.0.map_or(SLOW, |(logged, _)| logged * 2) {
            tracing::warn!("{what} is slow: {} ms", latency.as_millis());
            self.0 = Some((latency, I::now()));
        } else if latency < SLOW / 2
            && self.0.is_some_and(|(_, at)| at.elapsed() >= RECOVERY_LOG_DELAY)
        {
            tracing::info!("{what} is back to normal: {} ms", latency.as_millis());
            self.0 = None;
        }
    }
}

/// The probe results for one peer.
#[derive(Debug)]
struct Peer<I> {
    name: Name,
    /// Only the median is used, because a single lost packet says nothing about the link.
    round_trips: Samples,
    all_round_trips: Histogram,
    /// The applied index in the peer's last two responses, the older one first.
    applied: Option<[u64; 2]>,
    sync: Duration,
    /// Whether the peer has reported that it cannot call this node.
    cannot_reach_us: bool,
    priority: Option<Priority>,
    silence: LastContactTimer<I>,
    answers: bool,
    /// When the peer's last outage ended.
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
    unprobed: LastContactTimer<I>,
    log: SlownessLog<I>,
}

impl<I> State<I> {
    /// Whether this node forms a majority with the `chosen` peers that are reachable and have a
    /// working disk. A new member counts until a probe shows otherwise.
    fn reaches_majority(&self, members: &Membership, chosen: impl Fn(&Peer<I>) -> bool) -> bool {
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
            unprobed: LastContactTimer::since(RT::Instant::now()),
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
                cannot_reach_us: false,
                priority: None,
                silence: LastContactTimer::since(RT::Instant::now()),
                answers: true,
                answers_since: RT::Instant::now(),
                fault: None,
                log: SlownessLog(None),
            });
        }
    }

    /// Records that a member's probe has reached this node.
    pub(crate) fn record_incoming_probe(&self) {
        self.state.lock().unprobed = LastContactTimer::since(RT::Instant::now());
    }

    /// Records the response to a probe.
    pub(crate) fn record_probe_response(
        &self,
        id: NodeId,
        sent: RT::Instant,
        reply: &pb::IntroduceReply,
    ) {
        let pb::IntroduceReply { applied_index, sync_us, priority, .. } = *reply;
        let mut state = self.state.lock();
        let Some(peer) = state.peers.get_mut(&id) else { return };
        let (now, round_trip) = (RT::Instant::now(), sent.elapsed());
        if !peer.answers {
            let silence = peer.silence.elapsed(now, self.timing.heartbeat);
            tracing::info!(peer = %peer.name, ?silence, "a peer is reachable again");
            peer.answers_since = now;
        }
        // Skip probes sent during an outage, because their long round trips would delay detecting
        // the next outage.
        if sent >= peer.answers_since {
            peer.round_trips.push(round_trip);
        }
        peer.all_round_trips.observe(round_trip);
        peer.applied = Some([peer.applied.map_or(applied_index, |it| it[1]), applied_index]);
        (peer.sync, peer.priority) = (Duration::from_micros(sync_us), Some(Priority(priority)));
        peer.cannot_reach_us = reply.unreachable_node_ids.contains(&self.own.0);
        (peer.silence, peer.answers, peer.fault) = (LastContactTimer::since(now), true, None);
    }

    pub(crate) fn record_probe_failure(&self, id: NodeId, fault: String) {
        if let Some(peer) = self.state.lock().peers.get_mut(&id) {
            peer.fault = Some(fault);
        }
    }

    /// Updates each peer's time since last contact, recomputes the latencies, and logs changes.
    pub(crate) fn tick(&self, now: RT::Instant, members: &Membership) {
        let voters: BTreeSet<NodeId> = members.voter_ids().collect();
        let tick = self.timing.heartbeat;
        let own = self.max_sync_latency();
        let mut state = self.state.lock();
        state.log.observe(self.reported_sync_latency(), format_args!("syncing this node's disk"));
        let (mut of_voters, mut slowest) = (vec![own], own);
        for (id, peer) in &mut state.peers {
            peer.silence.tick(now, tick);
            let (silence, round_trip) = (peer.silence.elapsed(now, tick), peer.round_trip());
            if peer.answers && silence > self.timing.quorum_timeout + round_trip * 2 {
                let fault = peer.fault.as_deref().unwrap_or("no answer");
                tracing::warn!(peer = %peer.name, ?silence, fault, "a peer is unreachable");
                peer.answers = false;
            }
            if peer.answers {
                peer.log.observe(round_trip, format_args!("the round trip to {}", peer.name));
                let latency = round_trip.saturating_add(peer.sync).min(LATENCY_MAX);
                slowest = slowest.max(latency);
                // Ignore voters whose disk hangs, because the other voters may form a majority
                // without them.
                let counts = voters.contains(id) && peer.sync < LATENCY_MAX;
                of_voters.extend(counts.then_some(latency));
            }
        }
        of_voters.sort_unstable();
        state.majority = of_voters[(voters.len() / 2).min(of_voters.len() - 1)];
        state.slowest = slowest;
        state.unprobed.tick(now, tick);
        let is_probed =
            state.unprobed.elapsed(now, tick) < self.timing.quorum_timeout_at(state.majority);
        state.priority = match own < LATENCY_MAX {
            true if state.reaches_majority(members, |peer| !peer.cannot_reach_us) => Priority::HIGH,
            true if state.reaches_majority(members, |_| true) && is_probed => Priority::LOW,
            _ => Priority::UNFIT,
        };
    }

    /// The maximum latency of the recent writes to this node's log.
    pub(crate) fn max_sync_latency(&self) -> Duration {
        self.syncs.median_and_max().1.min(LATENCY_MAX)
    }

    fn reported_sync_latency(&self) -> Duration {
        let (median, max) = self.syncs.median_and_max();
        if max >= STALL { max } else { median }
    }

    /// The time that a majority of the voters needs to acknowledge an entry. A slow minority does
    /// not change it, so one slow node cannot delay a failover.
    pub(crate) fn majority(&self) -> Duration {
        self.state.lock().majority
    }

    /// The extra time that a request gets on a slow cluster. It is based on the slowest reachable
    /// member, which may be the leader.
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

    /// False if this member has stopped responding to probes.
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

    /// Whether a write to this member's log has recently taken [`LATENCY_MAX`] or more.
    pub(crate) fn disk_hangs(&self, id: NodeId) -> bool {
        let of_peer = self.state.lock().peers.get(&id).map(|peer| peer.sync);
        of_peer.or_else(|| (id == self.own).then(|| self.max_sync_latency())) >= Some(LATENCY_MAX)
    }

    pub(crate) fn report(&self) -> LatencyReport {
        let state = self.state.lock();
        let peers = state.peers.iter();
        let round_trips = peers.map(|(id, peer)| (*id, peer.answers.then(|| peer.round_trip())));
        LatencyReport { sync: self.reported_sync_latency(), round_trips: round_trips.collect() }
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

    /// If a disk or link is slow, adds a note about the slowest one to an error message.
    pub(crate) fn explain(&self, error: &str) -> String {
        let state = self.state.lock();
        let of_peers = state.peers.values().filter(|peer| peer.answers).flat_map(|peer| {
            let link = (peer.round_trip(), format!("the round trip to {}", peer.name));
            [link, (peer.sync, format!("syncing the disk of {}", peer.name))]
        });
        let own = (self.reported_sync_latency(), "syncing this node's disk".to_owned());
        match of_peers.chain([own]).max().filter(|(latency, _)| *latency >= SLOW) {
            Some((latency, what)) => format!("{error}; {what} is slow: {} ms", latency.as_millis()),
            None => error.to_owned(),
        }
    }
}
