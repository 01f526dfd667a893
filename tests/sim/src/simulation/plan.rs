//! The plan of a run: which machines, settings and faults a seed gives.
//!
//! Swarm testing (Groce et al., ISSTA 2012): each seed enables only some classes of faults, because
//! one class can hide the effects of another.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use leasehold_core::Settings;
use leasehold_raft::{Limits, SnapshotPolicy, Timing};
use leasehold_server::NodeLimits;
use leasehold_types::LeaseTtl;

use super::network::Weather;
use super::operator::SPARES;
use super::random;
use super::slow::SlowWorld;

/// A class of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, clap::ValueEnum)]
pub enum FaultClass {
    /// A node is killed and started again. Its unsynced writes survive.
    Kill,
    /// A node loses power. Its unsynced writes survive, are lost, or survive partly.
    PowerCut,
    /// A node loses power during a write or a sync.
    PowerCutInWrite,
    /// A node is shut down and started again.
    OrderlyStop,
    /// A node's process is paused. Its clocks continue.
    Pause,
    /// A machine is suspended: `MONOTONIC` stops, `BOOTTIME` does not.
    Suspend,
    /// A virtual machine is frozen from outside. All its clocks stop.
    Freeze,
    /// All nodes lose power at once.
    Blackout,
    /// A leader hands over its leadership.
    Transfer,
    /// A node takes a snapshot at an unplanned time, and may be killed while it does.
    Snapshot,
    /// A node is cut off from its peers.
    Isolate,
    /// A node can only send to its peers, or only receive from them.
    OneWay,
    /// Only one node reaches all others. The others are in two groups that cannot reach each other.
    Bridge,
    /// The path between two nodes is cut and repaired several times.
    Flap,
    /// A client is cut off from one node or from all.
    CutClients,
    /// Messages are lost.
    Loss,
    /// A node's replies to its peers are lost for a while, and its connection to a client breaks.
    /// The requests still have their effect.
    LostReplies,
    /// Messages arrive late and out of order.
    Delay,
    /// Messages arrive twice.
    Repeat,
    /// Clocks run fast or slow, with an allowed error.
    ClockRates,
    /// Time services slew `MONOTONIC`.
    ClockSlew,
    /// Clocks run far faster or slower than allowed. Then only the promises about time may break.
    ClockRatesBeyond,
    /// A sync fails.
    FailedSync,
    /// A write fails.
    FailedWrite,
    /// A disk is full for a while.
    FullDisk,
    /// Syncs are slow.
    SlowDisk,
    /// A bit flips in a file of one node.
    BitFlip,
    /// A node is started again with an empty disk.
    WipedDisk,
    /// A node is started again with an old copy of its disk.
    OldDisk,
    /// The store loses power.
    StorePowerCut,
    /// Clients are killed.
    ClientKill,
    /// Clients are paused, also between the check of a lease and a write.
    ClientPause,
    /// Disks, links, connections and look-ups turn slow for a while.
    Slowness,
    /// A node can call others but cannot be called, or the other way round.
    Firewall,
}

impl FaultClass {
    /// All classes, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        <Self as clap::ValueEnum>::value_variants().iter().copied()
    }

    /// Whether the faults of this class act during the whole run. Faults of the other classes
    /// happen one at a time.
    pub(crate) fn is_weather(self) -> bool {
        matches!(
            self,
            Self::Loss
                | Self::Delay
                | Self::Repeat
                | Self::ClockRates
                | Self::ClockRatesBeyond
                | Self::SlowDisk
        )
    }
}

/// A bug that can be planted, to test whether the checks detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, clap::ValueEnum)]
pub enum Mutation {
    /// The disks of nodes report syncs that they did not do.
    SyncLies,
    /// The clocks of nodes run 50 % too fast, and so does lease time.
    LeaderClockRunsFast,
    /// Clocks do not count the time of a suspension, so a holder relies on its lease for too long.
    HolderForgetsSuspension,
    /// Answers promise that a lease is valid for its whole ttl, although a part of it has passed.
    AnswersPromiseAWholeTtl,
    /// An application writes without checking its lease.
    ApplicationNeverChecks,
    /// A client's request ids repeat.
    RequestIdsRepeat,
    /// A node ends a client's claims when their connection breaks.
    NodeCancelsWhenAConnectionBreaks,
    /// A wiped node restarts with its old identity, so its peers cannot notice the loss.
    WipedNodeKeepsItsIdentity,
    /// The store keeps its marks in memory only.
    StoreForgetsMarks,
    /// The store accepts writes with old tokens.
    StoreTakesAnyToken,
    /// The store applies a repeated write again.
    StoreTakesAnySequence,
    /// The store answers before it has synced.
    StoreAnswersBeforeSync,
    /// The store's reads do not raise the mark.
    StoreReadsRaiseNothing,
    /// The store refuses a write, but answers that it was accepted.
    StoreSaysYesToStale,
    /// The store returns a value with another token than that of its write.
    StoreKeepsAnotherToken,
    /// A prune raises the floor above a held lease.
    PruneOverlooksALease,
    /// A node answers each read with its first answer, without asking a majority.
    ReadsAskNobody,
    /// Answers contain another token than the granted one.
    AnswersNameAnotherToken,
    /// A restarted node does not answer candidates.
    RestartedNodeGivesNoVotes,
    /// The clocks of nodes run at half speed, and so does lease time.
    LeaderClockRunsSlow,
    /// A node votes for every candidate of a later term, although it still hears from a leader.
    VotesDeposeALeader,
    /// Lease time does not count the beginning of a leadership.
    NewLeaderCountsLate,
    /// A node goes on renewing a client's claims after their connection broke.
    NodeRenewsForTheDead,
    /// Ended request ids are remembered for an hour, whatever the setting says.
    EndedIdsStay,
    /// A client waits forever for an answer.
    ClientNeverEnds,
    /// A new member confirms log entries that it does not store. So it votes before it has the log.
    NewMemberLacksTheLog,
    /// The events that a node pushes to its clients have a wrong request id.
    EventsNameAnotherClaim,
    /// A node does not tell its clients who leads.
    LeaderIsNotNamed,
    /// Servers keep the access rules with which they started.
    ServersKeepOldRules,
    /// The store checks no proofs.
    StoreChecksNoProofs,
    /// A watch shows the request id of the last claim.
    WatchesShowARequestId,
}

impl Mutation {
    /// The first word of the name of the oracle that must detect this bug. `None` if any oracle may
    /// detect it.
    ///
    /// Bugs that test the checks of the repaired cluster have such an oracle. If another oracle
    /// detects the bug first, the seed does not test that check.
    pub fn aims_at(self) -> Option<&'static str> {
        match self {
            Self::RestartedNodeGivesNoVotes => Some("L1"),
            Self::LeaderClockRunsSlow => Some("L2"),
            Self::VotesDeposeALeader => Some("L3"),
            Self::NewLeaderCountsLate => Some("L4"),
            Self::NodeRenewsForTheDead | Self::EndedIdsStay => Some("L5"),
            Self::ClientNeverEnds => Some("L6"),
            Self::EventsNameAnotherClaim => Some("L8"),
            Self::LeaderIsNotNamed => Some("L9"),
            Self::PruneOverlooksALease => Some("F3"),
            Self::ServersKeepOldRules => Some("A1"),
            Self::StoreChecksNoProofs => Some("A2"),
            Self::WatchesShowARequestId => Some("A3"),
            _ => None,
        }
    }
}

/// A further check of the repaired cluster. Each run makes one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trial {
    /// A holder dies (L2).
    DeadHolder,
    /// A holder dies while leadership keeps changing (L4).
    DeadHolderAndElections,
    /// Only one node reaches all others (L3).
    Hub,
}

/// What a seed decides about a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) classes: BTreeSet<FaultClass>,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) slow: Option<SlowWorld>,
    /// Number of machines for nodes.
    pub(crate) nodes: u64,
    /// Number of machines with which the cluster is initialised. The others are spare.
    pub(crate) initial_members: u64,
    /// Whether the operator replaces nodes that have lost data. Otherwise their old disk comes
    /// back.
    pub(crate) replaces: bool,
    /// Whether the operator adds the spare machines to the cluster, and removes others.
    pub(crate) resizes: bool,
    pub(crate) clients: u64,
    pub(crate) jobs: u64,
    pub(crate) resources: u64,
    /// Whether resource names are very long. Then a write to the log can cover several sectors, and
    /// survive a power failure only partly.
    pub(crate) long_names: bool,
    pub(crate) ttl_ms: (u64, u64),
    pub(crate) timing: Timing,
    pub(crate) settings: Settings,
    pub(crate) snapshots: SnapshotPolicy,
    pub(crate) limits: Limits,
    /// The limits of the services for clients.
    pub(crate) services: NodeLimits,
    /// The services of a node lose changes if they are more than this many behind.
    pub(crate) behind_max: usize,
    /// Maximum number of requests in each queue of the store.
    pub(crate) store_queue_max: usize,
    /// Nodes report their state at every revision that is a multiple of this number.
    pub(crate) look_every: u64,
    /// The further check of the repaired cluster.
    pub(crate) trial: Trial,
    pub(crate) sync: Duration,
    pub(crate) weather: Weather,
    /// The approximate mean time between two faults.
    pub(crate) calm: Duration,
    /// How long nothing happens at the start. In some runs, faults happen while the cluster is
    /// initialised.
    pub(crate) calm_before: Duration,
    /// How long faults happen before everything is repaired.
    pub(crate) faults_last: Duration,
}

impl Plan {
    /// Derives the plan from the seed. The classes in `without` are disabled.
    pub(crate) fn new(
        seed: u64,
        mutation: Option<Mutation>,
        without: &BTreeSet<FaultClass>,
    ) -> Self {
        let mut swarm = random::stream(seed, "swarm");
        let mut classes: BTreeSet<FaultClass> =
            FaultClass::all().filter(|_| swarm.bool()).collect();
        // Rare on purpose, because such clocks leave the promises about time unchecked.
        if swarm.u8(0..4) > 0 {
            classes.remove(&FaultClass::ClockRatesBeyond);
        }
        classes.retain(|class| !without.contains(class));
        let mut chance = random::stream(seed, "world");
        let ttl_least = chance.u64(1_000..2_000);
        let sync = match classes.contains(&FaultClass::SlowDisk) {
            true => Duration::from_millis(chance.u64(5..25)),
            false => Duration::from_micros(chance.u64(50..500)),
        };
        let segment_step_bytes = chance.u64(4..=16) << 10;
        let (few, services, behind_max, store_queue_max) = limits(seed);
        let initial_members = if chance.u8(0..5) == 0 { 5 } else { 3 };
        let mut operator = random::stream(seed, "changes of members");
        let (replaces, resizes) = (operator.bool(), operator.u8(0..4) == 0 && initial_members == 3);
        let calm_before = if operator.u8(0..4) == 0 { 5 } else { 2_000 };
        let replace_emptied = match operator.bool() && replaces {
            true => Duration::from_millis(operator.u64(1_000..8_000)),
            false => Duration::ZERO,
        };
        Self {
            seed,
            mutation,
            slow: None,
            nodes: if resizes { initial_members + SPARES } else { initial_members },
            initial_members,
            replaces,
            resizes,
            clients: chance.u64(2..=4),
            jobs: chance.u64(1..=3),
            resources: chance.u64(1..=3),
            long_names: chance.bool(),
            ttl_ms: (ttl_least, ttl_least + chance.u64(200..3_000)),
            timing: Timing {
                replace_emptied,
                ..if chance.bool() { Timing::quick() } else { steady_timing() }
            },
            settings: Settings {
                ttl_min: LeaseTtl::from_ms(1_000).expect("a second is a ttl"),
                ended_memory_ms: chance.u64(8_000..20_000),
                stamp_interval_ms: chance.u64(50..=250),
                ends_per_entry: [1, 1, 2, 1_024][(seed / 3 % 4) as usize],
                ..Settings::default()
            },
            snapshots: SnapshotPolicy {
                entries: chance.u64(20..300),
                keep: chance.u64(0..30),
                ..SnapshotPolicy::default()
            },
            limits: Limits {
                segment_step_bytes,
                segment_bytes: segment_step_bytes * chance.u64(1..=24),
                groups_unsaved_max: 1 + seed % 60,
                ..few
            },
            services,
            behind_max,
            store_queue_max,
            look_every: chance.u64(1..=8),
            trial: match chance.u8(0..3) {
                0 => Trial::DeadHolder,
                1 => Trial::DeadHolderAndElections,
                _ => Trial::Hub,
            },
            sync,
            weather: weather(&classes, &mut chance),
            calm_before: Duration::from_millis(calm_before),
            calm: Duration::from_millis(chance.u64(300..4_000)),
            faults_last: Duration::from_millis(chance.u64(15_000..60_000)),
            classes,
        }
    }

    /// The plan of a slow world, which has the default config and brings its own clients and
    /// faults.
    pub(crate) fn slow(seed: u64, world: SlowWorld) -> Self {
        let plan = Self::new(seed, None, &FaultClass::all().collect());
        let Limits { segment_step_bytes, segment_bytes, .. } = plan.limits;
        Self {
            slow: Some(world),
            nodes: plan.initial_members,
            clients: 0,
            timing: Timing::default(),
            settings: Settings::default(),
            snapshots: SnapshotPolicy::default(),
            limits: Limits { segment_step_bytes, segment_bytes, ..Limits::default() },
            services: NodeLimits::default(),
            behind_max: Limits::default().feed_lag_max,
            ..plan
        }
    }

    /// Whether a node goes on running after a copy of its disk was made. Otherwise it is killed at
    /// once.
    pub(crate) const fn copies_live(&self) -> bool {
        (self.seed / 7).is_multiple_of(2)
    }

    /// Whether the services of the nodes keep all recent events. With small limits, they may lose
    /// some.
    pub(crate) fn keeps_events(&self) -> bool {
        self.behind_max == self.limits.feed_lag_max
    }

    /// Whether the servers check rights and proofs. They do not beside bugs that change tokens in
    /// messages, because the proofs would not fit.
    pub(crate) fn is_protected(&self) -> bool {
        let is_drawn = random::stream(self.seed, "protection").u8(0..5) > 0;
        let by_bug = |bug: Mutation| bug.aims_at().is_some_and(|oracle| oracle.starts_with('A'));
        self.slow.is_none() && self.mutation.map_or(is_drawn, by_bug)
    }

    /// The end of every resource name.
    pub(crate) fn suffix(&self) -> String {
        if self.long_names { format!("/{}", "x".repeat(240)) } else { String::new() }
    }

    pub(crate) fn has(&self, class: FaultClass) -> bool {
        self.classes.contains(&class)
    }

    /// The names of the enabled classes.
    pub(crate) fn names(&self) -> Vec<String> {
        self.classes.iter().map(FaultClass::to_string).collect()
    }
}

/// In one of three runs, the limits are so small that clients and nodes reach them all the time.
fn limits(seed: u64) -> (Limits, NodeLimits, usize, usize) {
    let mut few = random::stream(seed, "limits");
    let (limits, services) = (Limits::default(), NodeLimits::default());
    if few.u8(0..3) > 0 {
        let behind_max = limits.feed_lag_max;
        return (limits, services, behind_max, 4_096);
    }
    let configured = NodeLimits {
        batch_commands_max: few.usize(1..=8),
        batches_in_flight_max: few.usize(1..=4),
        ..NodeLimits::default()
    };
    let limits = Limits { configured, forwards_in_flight_max: few.usize(1..=4), ..limits };
    let services = NodeLimits {
        session_attempts_max: few.usize(1..=8),
        session_renewals_max: few.usize(1..=2),
        events_retained_max: few.usize(1..=64),
        ..services
    };
    (limits, services, 1 << few.u8(0..=3), few.usize(1..=4))
}

fn weather(classes: &BTreeSet<FaultClass>, chance: &mut fastrand::Rng) -> Weather {
    let has = |class| classes.contains(&class);
    let mut weather = Weather::calm();
    if has(FaultClass::Delay) {
        weather.delay.1 = Duration::from_millis(chance.u64(1..20));
        weather.slow_per_mille = chance.u32(1..15);
    }
    if has(FaultClass::Loss) {
        weather.lost_per_mille = chance.u32(1..40);
    }
    if has(FaultClass::Repeat) {
        weather.twice_per_mille = chance.u32(1..50);
    }
    weather
}

fn word(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|word| word.get_name().to_owned()).unwrap_or_default()
}

impl fmt::Display for FaultClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&word(self))
    }
}

impl fmt::Display for SlowWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&word(self))
    }
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&word(self))
    }
}

/// The timing for networks or machines that sometimes stall.
fn steady_timing() -> Timing {
    Timing::new(Duration::from_millis(100), Duration::from_millis(500), Duration::from_secs(1))
}
