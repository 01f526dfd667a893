//! The plan of a run: the machines, settings and faults that are derived from a seed.
//!
//! Swarm testing (Groce et al., ISSTA 2012): each seed enables only some fault classes, because one
//! class can hide the effects of another.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_core::Settings;
use leasehold_raft::{Limits, SnapshotPolicy, Timing};
use leasehold_server::NodeLimits;
use leasehold_types::{FencingToken, LeaseTtl};

use super::fault_free::clocks;
use super::network::NetworkConditions;
use super::operator::SPARES;
use super::random;
use super::slow::SlowScenario;

/// A class of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, clap::ValueEnum)]
pub enum FaultClass {
    /// A node is killed and restarted. Its unsynced writes survive.
    Kill,
    /// A node loses power. Its unsynced writes survive, are lost, or survive partly.
    PowerCut,
    /// A node loses power during a write or an fsync.
    PowerCutInWrite,
    /// A node is shut down and restarted.
    OrderlyStop,
    /// A node's process is paused. Its clocks continue.
    Pause,
    /// A machine is suspended: `MONOTONIC` stops, `BOOTTIME` does not.
    Suspend,
    /// A virtual machine is frozen by its hypervisor. All its clocks stop.
    Freeze,
    /// All nodes lose power at once.
    Blackout,
    /// A leader transfers its leadership.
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
    /// Clocks drift within the allowed bound.
    ClockRates,
    /// NTP slews `MONOTONIC`.
    ClockSlew,
    /// Clocks drift far beyond the allowed bound. Only the timing guarantees may then be violated.
    ClockRatesBeyond,
    /// An fsync fails.
    FailedSync,
    /// A write fails.
    FailedWrite,
    /// A disk is full for a while.
    FullDisk,
    /// Fsyncs are slow.
    SlowDisk,
    /// A bit flips in a file of one node.
    BitFlip,
    /// A node is restarted with an empty disk.
    WipedDisk,
    /// A node is restarted with a stale copy of its disk.
    OldDisk,
    /// The store loses power.
    StorePowerCut,
    /// Clients are killed.
    ClientKill,
    /// Clients are paused, also between the check of a lease and a write.
    ClientPause,
    /// Disks, links, connections and DNS lookups become slow for a while.
    Slowness,
    /// A firewall blocks either a node's inbound or its outbound connections.
    Firewall,
    /// The store is cut off from all nodes.
    CutStore,
}

impl FaultClass {
    /// All classes, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        <Self as clap::ValueEnum>::value_variants().iter().copied()
    }

    /// Whether the faults of this class act during the whole run. Faults of the other classes
    /// happen one at a time.
    pub(crate) fn is_continuous(self) -> bool {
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
    /// The nodes' disks acknowledge fsyncs without performing them.
    SyncLies,
    /// The clocks of nodes run 50 % too fast, and so does lease time.
    LeaderClockRunsFast,
    /// Clocks do not count the time of a suspension, so a holder relies on its lease for too long.
    HolderForgetsSuspension,
    /// Responses promise that a lease is valid for its full ttl, although a part of it has passed.
    AnswersPromiseAWholeTtl,
    /// An application writes without checking its lease.
    ApplicationNeverChecks,
    /// A client's request ids repeat.
    RequestIdsRepeat,
    /// A node ends a client's claims when the client's connection breaks.
    NodeCancelsWhenAConnectionBreaks,
    /// A wiped node restarts with its old identity, so its peers cannot notice the loss.
    WipedNodeKeepsItsIdentity,
    /// The store keeps its marks in memory only.
    StoreForgetsMarks,
    /// The store accepts writes with old tokens.
    StoreTakesAnyToken,
    /// The store applies a retried write again.
    StoreTakesAnySequence,
    /// The store answers before it has synced.
    StoreAnswersBeforeSync,
    /// The store's reads do not raise the mark.
    StoreReadsRaiseNothing,
    /// The store refuses a write, but reports success.
    StoreSaysYesToStale,
    /// The store returns a value with a different token than it was written with.
    StoreKeepsAnotherToken,
    /// A prune raises the floor above a held lease.
    PruneOverlooksALease,
    /// A node serves reads from a stale cache, without contacting a majority.
    ReadsAskNobody,
    /// Responses contain a different token than the one that was granted.
    AnswersNameAnotherToken,
    /// A restarted node does not answer candidates.
    RestartedNodeGivesNoVotes,
    /// The clocks of nodes run at half speed, and so does lease time.
    LeaderClockRunsSlow,
    /// A node votes for any candidate of a later term, although it still hears from a leader.
    VotesDeposeALeader,
    /// Lease time does not advance at the start of a leader's term.
    NewLeaderCountsLate,
    /// A node keeps renewing a client's claims after the client's connection broke.
    NodeRenewsForTheDead,
    /// Ended request ids are remembered for an hour, whatever the setting says.
    EndedIdsStay,
    /// A client waits forever for a response.
    ClientNeverEnds,
    /// A new member acknowledges log entries without storing them, so it votes before it has the
    /// log.
    NewMemberLacksTheLog,
    /// The events that a node pushes to its clients have a wrong request id.
    EventsNameAnotherClaim,
    /// A node does not tell its clients which node is the leader.
    LeaderIsNotNamed,
    /// Servers keep the access rules with which they started.
    ServersKeepOldRules,
    /// The store accepts the token of another principal without a proof.
    StoreChecksNoProofs,
    /// A watch shows the request id of the last claim.
    WatchesShowARequestId,
    /// The cluster confirms every token that the store asks about.
    ClusterConfirmsAnyToken,
    /// The cluster lets a shared token write.
    SharedTokensWrite,
    /// The store believes a disk that went back: it sees no counter, and all tokens are confirmed.
    StoreTrustsItsDisk,
    /// The cluster reports no counter to the store.
    CounterIsHidden,
    /// The cluster reports a counter that is one step too far.
    CounterRunsAhead,
    /// The wall clocks stand still, so a new leader skips no tokens.
    WallClocksStandStill,
    /// A starting store takes every token with a proof for one that was issued after its start.
    RunsBeginAtTokenOne,
    /// The cluster reports no counter, so that a store and its clone both stay bound.
    ClonesGoUnnoticed,
}

impl Mutation {
    /// Whether this bug keeps the cluster's counter from the store.
    pub(crate) const fn hides_counter(self) -> bool {
        matches!(self, Self::StoreTrustsItsDisk | Self::CounterIsHidden | Self::ClonesGoUnnoticed)
    }

    /// The first word of the name of the oracle that must detect this bug. `None` if any oracle may
    /// detect it.
    ///
    /// This is set for bugs that test a specific check. If a different oracle fires first, the seed
    /// has not exercised that check.
    pub fn expected_oracle(self) -> Option<&'static str> {
        match self {
            Self::AnswersPromiseAWholeTtl => Some("C1"),
            Self::RestartedNodeGivesNoVotes => Some("L1"),
            Self::LeaderClockRunsSlow => Some("L2"),
            Self::VotesDeposeALeader => Some("L3"),
            Self::NewLeaderCountsLate => Some("L4"),
            Self::NodeRenewsForTheDead | Self::EndedIdsStay => Some("L5"),
            Self::ClientNeverEnds => Some("L6"),
            Self::EventsNameAnotherClaim => Some("L8"),
            Self::LeaderIsNotNamed => Some("L9"),
            Self::PruneOverlooksALease => Some("F3"),
            Self::StoreTrustsItsDisk => Some("F1"),
            Self::ClusterConfirmsAnyToken | Self::SharedTokensWrite => Some("F4"),
            Self::RunsBeginAtTokenOne => Some("F4"),
            Self::ClonesGoUnnoticed => Some("L13"),
            Self::CounterRunsAhead => Some("F5"),
            Self::CounterIsHidden => Some("F6"),
            Self::WallClocksStandStill => Some("I10"),
            Self::ServersKeepOldRules => Some("A1"),
            Self::StoreChecksNoProofs => Some("A2"),
            Self::WatchesShowARequestId => Some("A3"),
            _ => None,
        }
    }
}

/// An additional check after recovery. Each run performs one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryCheck {
    /// A holder dies (L2).
    DeadHolder,
    /// A holder dies while leadership keeps changing (L4).
    DeadHolderAndElections,
    /// Only one node reaches all others (L3).
    StarTopology,
}

/// What goes back to a snapshot of its disks. A run has only one kind, because nothing can notice
/// that the store and the cluster go back together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rollback {
    /// The store goes back, and clones of it start.
    Store,
    /// All nodes go back.
    Cluster,
}

impl Rollback {
    fn of(seed: u64, mutation: Option<Mutation>) -> Option<Self> {
        match (mutation, seed % 8) {
            (Some(bug), _) if bug.hides_counter() => Some(Self::Store),
            (Some(Mutation::RunsBeginAtTokenOne), _) | (None, 2) => Some(Self::Store),
            (Some(Mutation::WallClocksStandStill), _) | (None, 6) => Some(Self::Cluster),
            _ => None,
        }
    }
}

/// The parameters of a run, derived from its seed.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) classes: BTreeSet<FaultClass>,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) slow: Option<SlowScenario>,
    pub(crate) rollback: Option<Rollback>,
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
    /// The limits of the client services.
    pub(crate) services: NodeLimits,
    /// Capacity of the queue of applied changes for a node's client services. If they lag further,
    /// they miss changes.
    pub(crate) service_lag_max: usize,
    /// Maximum number of requests in each queue of the store.
    pub(crate) store_queue_max: usize,
    /// Nodes report their state at every revision that is a multiple of this number.
    pub(crate) report_every: u64,
    /// The additional check after recovery.
    pub(crate) recovery_check: RecoveryCheck,
    pub(crate) sync: Duration,
    pub(crate) conditions: NetworkConditions,
    /// The approximate mean time between two faults.
    pub(crate) fault_interval: Duration,
    /// The delay before the first fault. In some runs, faults begin during cluster initialisation.
    pub(crate) first_fault_delay: Duration,
    /// Duration of the fault phase.
    pub(crate) fault_phase: Duration,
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
        // Rare on purpose, because excessive drift disables the checks of the timing guarantees.
        if swarm.u8(0..4) > 0 {
            classes.remove(&FaultClass::ClockRatesBeyond);
        }
        classes.retain(|class| !without.contains(class));
        // The members of a cluster with rollbacks never change, and no single node loses data.
        let rollback = Rollback::of(seed, mutation);
        let loses_data = [FaultClass::BitFlip, FaultClass::WipedDisk, FaultClass::OldDisk];
        classes.retain(|class| rollback.is_none() || !loses_data.contains(class));
        let mut rng = random::stream(seed, "world");
        let ttl_least = rng.u64(1_000..2_000);
        let sync = match classes.contains(&FaultClass::SlowDisk) {
            true => Duration::from_millis(rng.u64(5..25)),
            false => Duration::from_micros(rng.u64(50..500)),
        };
        let segment_step_bytes = rng.u64(4..=16) << 10;
        let (few, services, service_lag_max, store_queue_max) = limits(seed);
        let initial_members = if rng.u8(0..5) == 0 { 5 } else { 3 };
        let mut operator = random::stream(seed, "changes of members");
        let (replaces, resizes) = (operator.bool(), operator.u8(0..4) == 0 && initial_members == 3);
        let (replaces, resizes) = (replaces && rollback.is_none(), resizes && rollback.is_none());
        let first_fault_delay = if operator.u8(0..4) == 0 { 5 } else { 2_000 };
        let replace_emptied_after = match operator.bool() && replaces {
            true => Duration::from_millis(operator.u64(1_000..8_000)),
            false => Duration::ZERO,
        };
        Self {
            seed,
            mutation,
            slow: None,
            rollback,
            nodes: if resizes { initial_members + SPARES } else { initial_members },
            initial_members,
            replaces,
            resizes,
            clients: rng.u64(2..=4),
            jobs: rng.u64(1..=3),
            resources: rng.u64(1..=3),
            long_names: rng.bool(),
            ttl_ms: (ttl_least, ttl_least + rng.u64(200..3_000)),
            timing: Timing {
                replace_emptied_after,
                ..if rng.bool() { Timing::quick() } else { steady_timing() }
            },
            settings: Settings {
                ttl_min: LeaseTtl::from_ms(1_000).expect("a valid ttl"),
                request_id_retention_ms: rng.u64(8_000..20_000),
                stamp_interval_ms: rng.u64(50..=250),
                ends_per_entry: [1, 1, 2, 1_024][(seed / 3 % 4) as usize],
                ..Settings::default()
            },
            snapshots: SnapshotPolicy {
                entries: rng.u64(20..300),
                keep_entries: rng.u64(0..30),
                ..SnapshotPolicy::default()
            },
            limits: Limits {
                segment_step_bytes,
                segment_bytes: segment_step_bytes * rng.u64(1..=24),
                groups_unsaved_max: 1 + seed % 60,
                ..few
            },
            services,
            service_lag_max,
            store_queue_max,
            report_every: rng.u64(1..=8),
            recovery_check: match rng.u8(0..3) {
                0 => RecoveryCheck::DeadHolder,
                1 => RecoveryCheck::DeadHolderAndElections,
                _ => RecoveryCheck::StarTopology,
            },
            sync,
            conditions: conditions(&classes, &mut rng),
            first_fault_delay: Duration::from_millis(first_fault_delay),
            fault_interval: Duration::from_millis(rng.u64(300..4_000)),
            fault_phase: Duration::from_millis(rng.u64(15_000..60_000)),
            classes,
        }
    }

    /// The plan of a slow scenario, which has the default config and defines its own clients and
    /// faults.
    pub(crate) fn slow(seed: u64, world: SlowScenario) -> Self {
        let plan = Self::new(seed, None, &FaultClass::all().collect());
        let Limits { segment_step_bytes, segment_bytes, .. } = plan.limits;
        Self {
            slow: Some(world),
            rollback: None,
            nodes: plan.initial_members,
            clients: 0,
            timing: Timing::default(),
            settings: Settings::default(),
            snapshots: SnapshotPolicy::default(),
            limits: Limits { segment_step_bytes, segment_bytes, ..Limits::default() },
            services: NodeLimits::default(),
            service_lag_max: Limits::default().feed_lag_max,
            ..plan
        }
    }

    /// The token of the time at the start of the run. One in five clusters starts at 1 instead, and
    /// so skips no tokens.
    pub(crate) fn first_token(&self) -> FencingToken {
        let counts_from_one = self.rollback.is_none() && self.seed % 5 == 4;
        let token = if counts_from_one { 1 } else { clocks().with_wall_ahead(None).time_token() };
        FencingToken::new(token).expect("not 0")
    }

    /// Whether a node keeps running after a copy of its disk was made. Otherwise it is killed
    /// immediately.
    pub(crate) const fn copies_disk_while_running(&self) -> bool {
        (self.seed / 7).is_multiple_of(2)
    }

    /// Whether the services of the nodes keep all recent events. With small limits, they may lose
    /// some.
    pub(crate) fn keeps_events(&self) -> bool {
        self.service_lag_max == self.limits.feed_lag_max
    }

    /// Whether the servers check permissions. Most planted bugs disable this, because rewritten
    /// tokens would belong to other principals. So do rollbacks, because the monitor follows one log.
    pub(crate) fn is_protected(&self) -> bool {
        let is_drawn = random::stream(self.seed, "protection").u8(0..5) > 0;
        let by_bug =
            |bug: Mutation| bug.expected_oracle().is_some_and(|oracle| oracle.starts_with('A'));
        self.slow.is_none() && self.rollback.is_none() && self.mutation.map_or(is_drawn, by_bug)
    }

    /// The suffix of every resource name.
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
        let service_lag_max = limits.feed_lag_max;
        return (limits, services, service_lag_max, 4_096);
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

fn conditions(classes: &BTreeSet<FaultClass>, rng: &mut fastrand::Rng) -> NetworkConditions {
    let has = |class| classes.contains(&class);
    let mut conditions = NetworkConditions::ideal();
    if has(FaultClass::Delay) {
        conditions.delay.1 = Duration::from_millis(rng.u64(1..20));
        conditions.slow_per_mille = rng.u32(1..15);
    }
    if has(FaultClass::Loss) {
        conditions.lost_per_mille = rng.u32(1..40);
    }
    if has(FaultClass::Repeat) {
        conditions.duplicate_per_mille = rng.u32(1..50);
    }
    conditions
}

fn word(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|word| word.get_name().to_owned()).unwrap_or_default()
}

impl fmt::Display for FaultClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&word(self))
    }
}

impl fmt::Display for SlowScenario {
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
