//! The faults that a run injects. A fault is counted only if it had an effect.

mod clocks;
mod disks;
mod kills;
mod links;
mod members;
mod partitions;
mod pauses;
mod starvation;

use std::iter::{repeat_n, repeat_with};

use crate::Outcome;
use crate::testbed::Testbed;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nemesis {
    KillAny,
    KillLeader,
    KillAll,
    KillStore,
    KillClients,
    PauseLeader,
    PauseFollower,
    PauseClient,
    PauseStore,
    PartitionHalves,
    PartitionOneWay,
    PartitionBridge,
    PartitionLeader,
    PartitionClients,
    PartitionFlapping,
    DisturbLinks,
    StarveCpu,
    FillDisk,
    CorruptDisk,
    ShiftClocks,
    ReplaceMember,
    RemoveAndAddMember,
}

use Nemesis::*;

/// The kinds of faults, each with how often it occurs in one round.
const ALL_FAULTS: &[(usize, Nemesis)] = &[
    (12, KillAny),
    (10, KillLeader),
    (10, KillAll),
    (8, KillStore),
    (10, KillClients),
    (4, PauseLeader),
    (3, PauseFollower),
    (4, PauseClient),
    (4, PauseStore),
    (5, PartitionHalves),
    (5, PartitionOneWay),
    (5, PartitionBridge),
    (5, PartitionLeader),
    (5, PartitionClients),
    (2, PartitionFlapping),
    (10, DisturbLinks),
    (2, StarveCpu),
    (1, FillDisk),
    (2, CorruptDisk),
    (6, ShiftClocks),
    (6, ReplaceMember),
    (5, RemoveAndAddMember),
];

impl Nemesis {
    /// Returns endless rounds of faults, each round shuffled. With independent sampling, some runs
    /// would have too few faults of one kind.
    pub(crate) fn schedule(mut random: fastrand::Rng) -> impl Iterator<Item = Self> {
        let mut round =
            Vec::from_iter(ALL_FAULTS.iter().flat_map(|&(times, it)| repeat_n(it, times)));
        repeat_with(move || {
            random.shuffle(&mut round);
            round.clone()
        })
        .flatten()
    }

    /// Injects the fault and returns when it is healed. Wall-clock offsets remain.
    pub(crate) async fn inject(self, testbed: &mut Testbed) -> Outcome<()> {
        match self {
            KillAny => kills::kill_any_node(testbed).await,
            KillLeader => kills::kill_leader(testbed).await,
            KillAll => kills::kill_all_nodes(testbed).await,
            KillStore => kills::kill_store(testbed).await,
            KillClients => kills::kill_clients(testbed).await,
            PauseLeader => pauses::pause_leader(testbed).await,
            PauseFollower => pauses::pause_follower(testbed).await,
            PauseClient => pauses::pause_client(testbed).await,
            PauseStore => pauses::pause_store(testbed).await,
            PartitionHalves => partitions::isolate_minority(testbed).await,
            PartitionOneWay => partitions::one_way(testbed).await,
            PartitionBridge => partitions::bridge(testbed).await,
            PartitionLeader => partitions::leader_to_minority(testbed).await,
            PartitionClients => partitions::isolate_clients(testbed).await,
            PartitionFlapping => partitions::flapping(testbed).await,
            DisturbLinks => links::disturb(testbed).await,
            StarveCpu => starvation::starve(testbed).await,
            FillDisk => disks::fill_node_disk(testbed).await,
            CorruptDisk => disks::corrupt(testbed).await,
            ShiftClocks => clocks::set(testbed),
            ReplaceMember => members::replace(testbed).await,
            RemoveAndAddMember => members::remove_and_add(testbed).await,
        }
    }
}
