//! All integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod advance;
mod any_runtime;
mod broken_entries;
mod data_loss;
mod elections;
mod faults;
mod grpc;
mod impostors;
mod members;
mod membership_rules;
mod old_leader;
mod partial_partitions;
mod power_cuts;
mod queue;
mod replication;
mod rollback;
mod snapshots;
mod stamps;
mod support;
mod time;
mod unauthenticated;
mod virtual_clock;
mod votes;

/// Samples every `step`-th seed or case. `ALL_SEEDS=1` (set by `tests/run.py --long`) selects all.
fn sample<T>(all: impl Iterator<Item = T>, step: usize) -> impl Iterator<Item = T> {
    all.step_by(if std::env::var_os("ALL_SEEDS").is_some() { 1 } else { step })
}
