//! A model-based test of an operator's procedures beside live holders, with real processes.
//!
//! * Once the store must refuse a token, it never accepts that token. It accepts no forged token.
//! * The store refuses no live holder, unless a command has said so or the cluster went back. That
//!   lease is then revoked, and no other.
//! * A store is unbound if it went back, is a clone or was replaced. A healthy store stays bound.
//! * A command exits with 0 only if it did what was asked. A refused command changes nothing.
//!
//! To add a step, add a variant of [`Event`] or [`Command`], and use it in [`SCRIPTS`].

mod commands;
mod model;
mod proxy;
mod rollbacks;
mod system;
mod tokens;

use futures_util::future::join_all;
use proptest::collection::vec;
use proptest::sample::select;
use proptest::strategy::{Just, Strategy};

use Step::{Do, Repair, Run};
use commands::Command::{self, *};
use system::Event::{self, *};
use system::System;

/// A step is skipped if it is impossible, such as a restore without a backup.
#[derive(Clone, Copy, Debug)]
enum Step {
    Do(&'static [Event]),
    /// Runs a command. The events happen in the middle of it: see [`proxy`].
    Run(Command, &'static [Event]),
    /// Runs `init` and `adopt` as needed, so that the cluster and the store serve.
    Repair,
}

const INIT: Step = Run(Init { grace_period_ms: None }, &[]);
const INIT_WITHOUT_GRACE_PERIOD: Step = Run(Init { grace_period_ms: Some(0) }, &[]);
const INIT_WITH_GRACE_PERIOD: Step = Run(Init { grace_period_ms: Some(1) }, &[]);

/// Each script leads to rare states. Random steps alone would need minutes to reach them, because
/// each command starts a process.
const SCRIPTS: &[&[Step]] = &[
    &[Do(&[AcquireExclusive, AcquireExclusive, Write, WriteLate]), INIT, Run(Adopt, &[])],
    &[
        Do(&[AcquireShared, AcquireOrders, Write, AbandonOrders]),
        Run(Prune("order/"), &[AcquireOrders]),
        Do(&[AbandonOrders]),
        Run(Prune("order/"), &[]),
    ],
    &[
        Do(&[AcquireSlot, AcquireExclusive, AcquireShared, AcquireSlot, Write, AcquireShared]),
        Run(Prune("job/"), &[ReleaseOldest]),
        Run(Prune(""), &[ReleaseNewest, WriteLate, AcquireExclusive]),
    ],
    &[
        Do(&[AcquireExclusive, Write]),
        Run(BackUpStore, &[]),
        Do(&[AcquireExclusive, Write]),
        Run(RestoreStore, &[]),
        Do(&[EmptyStore]),
        Run(BackUpStore, &[]),
        Run(RestoreStore, &[EmptyStore]),
        Run(RestoreStore, &[InterruptRestore]),
        Run(Adopt, &[]),
        INIT,
        Run(RestoreStore, &[AcquireSlot]),
        Do(&[AcquireExclusive, Write]),
    ],
    &[
        Do(&[AcquireShared, AcquireShared, AcquireSlot, Write]),
        Run(CorrectFloor(None), &[AcquireExclusive]),
        Do(&[AcquireShared, AcquireOrders, Write]),
        Run(CorrectFloor(Some("order/")), &[AcquireOrders, WriteLate]),
    ],
    &[
        Do(&[AcquireSlot, Write]),
        Run(BackUpCluster, &[]),
        Do(&[AcquireExclusive, EmptyNode]),
        Run(RestoreCluster { holders_stopped: false }, &[]),
        Run(RestoreCluster { holders_stopped: true }, &[]),
        Do(&[AcquireShared]),
        Run(Prune(""), &[]),
        Run(Adopt, &[]),
    ],
    &[
        Do(&[EmptyStore, EmptyNode]),
        INIT,
        Do(&[EmptyStore, RestartNode]),
        Run(Init { grace_period_ms: None }, &[AcquireExclusive]),
        Run(Adopt, &[]),
        Run(Adopt, &[EmptyStore]),
        INIT,
        Run(Adopt, &[AcquireSlot]),
        Do(&[Write, EmptyNode]),
        INIT,
    ],
    &[
        Do(&[EmptyStore, EmptyNode]),
        INIT_WITH_GRACE_PERIOD,
        Do(&[EmptyStore]),
        INIT_WITH_GRACE_PERIOD,
        Repair,
        Do(&[EmptyNode]),
        INIT,
        INIT_WITHOUT_GRACE_PERIOD,
        Do(&[AcquireShared]),
        Run(Adopt, &[]),
        Run(Prune("job/"), &[]),
        Do(&[EmptyNode]),
        INIT,
        INIT_WITHOUT_GRACE_PERIOD,
        INIT_WITH_GRACE_PERIOD,
        Do(&[AcquireSlot]),
        Repair,
    ],
    &[
        Do(&[AcquireExclusive, Write]),
        Run(EndGracePeriod, &[]),
        Do(&[EmptyNode]),
        Run(EndGracePeriod, &[]),
        Repair,
        Do(&[RestartNode, AcquireExclusive, Write, WriteLate]),
    ],
    &[
        Do(&[AcquireShared, AcquireExclusive, Write, AcquireSlot, Forge, SnapshotStore]),
        Do(&[AcquireExclusive, Write, RevertStore]),
        INIT,
        Run(Adopt, &[]),
        Do(&[AcquireExclusive, Write, RevertStore]),
    ],
    &[
        Do(&[AcquireSlot, AcquireExclusive, Write, SnapshotCluster]),
        Do(&[AcquireExclusive, Write]),
        Do(&[RevertCluster]),
        Do(&[AcquireExclusive, Write, WriteLate, StartClone]),
        Do(&[AcquireExclusive, ReleaseNewest, SnapshotStore, WriteLate]),
    ],
];

/// This many systems run at the same time, because some steps mostly wait for the store's polls.
const SYSTEMS: usize = 5;

const REQUIRED_STATES: &[&str] = &[
    "a late write is refused",
    "a live lease limits a prune",
    "a prune deletes a mark",
    "a prune keeps an old mark that has data",
    "a prune is refused for the store of a lost cluster",
    "a listing misses the oldest lease",
    "adopt keeps the holders of a bound store",
    "adopt keeps the holders of a new cluster",
    "adopt locks out a holder",
    "adopt distrusts the unused store of a lost cluster",
    "the store is emptied during adopt",
    "a backup of an unbound store is refused",
    "a restore locks out a holder",
    "a restore brings back values",
    "a refused lease is revoked",
    "a revocation covers two readers",
    "a forged token is refused",
    "an ended lease is refused without a mark",
    "an old copy is unbound",
    "an old copy lacks the mark that refuses a token",
    "adopt binds an old copy",
    "a replaced store returns",
    "a clone is unbound",
    "a cluster that went back revives a stale lease",
    "a cluster that went back grants a new token",
    "a mistyped floor is lowered",
    "a mistyped prefix floor is lowered",
    "a restore is refused for a store with marks",
    "a restore is shut out",
    "a restore replaces an unfinished one",
    "a lease is granted during a restore",
    "adopt refuses an unfinished restore",
    "init refuses an unfinished restore",
    "a cluster is restored",
    "a long grace period is ended",
    "init binds with a grace period",
    "a repeated init binds the store",
    "a grant keeps init from binding",
    "a grace period keeps init from binding",
    "a mark keeps init from creating a cluster",
    "a prefix floor keeps init from creating a cluster",
    "a store's poll keeps init from creating a cluster",
];

/// All scripts in a random order, dealt out to the systems. Random steps from any script follow
/// each of them.
fn sequences() -> impl Strategy<Value = [Vec<Step>; SYSTEMS]> {
    // The flag is always true, until proptest shrinks a failure.
    let part = (proptest::bool::weighted(1.0), vec(select(SCRIPTS.concat()), 0..7));
    (vec(part, SCRIPTS.len()), Just(SCRIPTS.to_vec()).prop_shuffle()).prop_map(
        |(parts, scripts)| {
            let kept = parts.into_iter().zip(scripts).filter(|((is_kept, _), _)| *is_kept);
            let mut sequences = [const { Vec::new() }; SYSTEMS];
            for (at, ((_, random), script)) in kept.enumerate() {
                sequences[at % SYSTEMS].extend([&[Repair], script, &random].concat());
            }
            sequences
        },
    )
}

async fn apply(system: &mut System<'_>, step: Step) {
    match step {
        Do(events) => {
            for event in events {
                system.apply(*event).await;
            }
            system.check_invariants().await;
        }
        Run(command, meanwhile) => commands::run(system, command, meanwhile).await,
        Repair => {
            if system.model.store.is_restore_unfinished {
                system.empty_store().await;
            }
            if system.model.cluster.is_none() {
                commands::run(system, Init { grace_period_ms: Some(0) }, &[]).await;
            }
            if !system.model.store_serves() {
                commands::run(system, Adopt, &[]).await;
            }
        }
    }
}

#[test]
fn no_procedure_revives_a_stale_token_or_silently_locks_out_a_holder() {
    // The proxies get other threads, because copying a directory blocks this one.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    leasehold_sequences::check(1, sequences(), REQUIRED_STATES, |sequences, states| {
        println!("--- new sequences");
        runtime.block_on(join_all(sequences.into_iter().enumerate().map(
            async |(number, steps)| {
                let mut system = System::start(number, states).await;
                for step in steps {
                    apply(&mut system, step).await;
                }
            },
        )));
    });
}
