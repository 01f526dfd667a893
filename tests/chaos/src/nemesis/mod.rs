//! The faults that a run injects. A fault is counted only if it had an effect.

mod cuts;
mod dates;
mod disks;
mod kills;
mod links;
mod members;
mod pauses;
mod starvation;

use std::iter::{repeat_n, repeat_with};

use crate::Outcome;
use crate::rig::Rig;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nemesis {
    KillAny,
    KillLeader,
    KillAll,
    KillStore,
    KillClients,
    StopLeader,
    StopFollower,
    StopClient,
    StopStore,
    CutInTwo,
    CutOneWay,
    CutBridge,
    CutLeaderToMinority,
    CutClients,
    CutFlapping,
    DisturbLinks,
    Starve,
    FillDisk,
    CorruptDisk,
    SetDates,
    ReplaceMember,
    RemoveAndAddMember,
}

use Nemesis::*;

/// The kinds of faults, each with its number in one round.
const EVERYTHING: &[(usize, Nemesis)] = &[
    (12, KillAny),
    (10, KillLeader),
    (10, KillAll),
    (8, KillStore),
    (10, KillClients),
    (4, StopLeader),
    (3, StopFollower),
    (4, StopClient),
    (4, StopStore),
    (5, CutInTwo),
    (5, CutOneWay),
    (5, CutBridge),
    (5, CutLeaderToMinority),
    (5, CutClients),
    (2, CutFlapping),
    (10, DisturbLinks),
    (2, Starve),
    (1, FillDisk),
    (2, CorruptDisk),
    (6, SetDates),
    (6, ReplaceMember),
    (5, RemoveAndAddMember),
];

/// Fewer and milder faults, so that clients make many increments.
const FEW: &[(usize, Nemesis)] = &[
    (2, KillAny),
    (4, KillLeader),
    (1, KillAll),
    (2, KillStore),
    (3, KillClients),
    (2, StopLeader),
    (2, StopFollower),
    (3, StopClient),
    (1, StopStore),
    (1, SetDates),
];

impl Nemesis {
    /// Endless rounds of faults, each in a new random order. With independent draws, some runs
    /// would have too few faults of one kind.
    pub(crate) fn schedule(mut random: fastrand::Rng, few: bool) -> impl Iterator<Item = Self> {
        let table = if few { FEW } else { EVERYTHING };
        let mut round = Vec::from_iter(table.iter().flat_map(|&(times, it)| repeat_n(it, times)));
        repeat_with(move || {
            random.shuffle(&mut round);
            round.clone()
        })
        .flatten()
    }

    /// Injects the fault and returns when it is over. Changed dates stay.
    pub(crate) async fn strike(self, rig: &mut Rig) -> Outcome<()> {
        match self {
            KillAny => kills::any(rig).await,
            KillLeader => kills::leader(rig).await,
            KillAll => kills::all(rig).await,
            KillStore => kills::store(rig).await,
            KillClients => kills::clients(rig).await,
            StopLeader => pauses::leader(rig).await,
            StopFollower => pauses::follower(rig).await,
            StopClient => pauses::client(rig).await,
            StopStore => pauses::store(rig).await,
            CutInTwo => cuts::in_two(rig).await,
            CutOneWay => cuts::one_way(rig).await,
            CutBridge => cuts::bridge(rig).await,
            CutLeaderToMinority => cuts::leader_to_minority(rig).await,
            CutClients => cuts::clients(rig).await,
            CutFlapping => cuts::flapping(rig).await,
            DisturbLinks => links::disturb(rig).await,
            Starve => starvation::starve(rig).await,
            FillDisk => disks::full(rig).await,
            CorruptDisk => disks::corrupt(rig).await,
            SetDates => dates::set(rig),
            ReplaceMember => members::replace(rig).await,
            RemoveAndAddMember => members::remove_and_add(rig).await,
        }
    }
}
