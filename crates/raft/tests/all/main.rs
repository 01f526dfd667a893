//! All integration tests of this crate. They are one program, because each test program is linked
//! separately.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod any_runtime;
mod broken_entries;
mod faults;
mod forgotten;
mod grpc;
mod impostors;
mod members;
mod membership_rules;
mod old_leader;
mod partial_partitions;
mod power_cuts;
mod queue;
mod replication;
mod snapshots;
mod stamps;
mod strangers;
mod support;
mod time;
mod virtual_clock;
mod votes;

/// Every `step`-th of these seeds or cases. With `ALL_SEEDS=1`, as in `tests/run --long`, all of
/// them.
fn sample<T>(all: impl Iterator<Item = T>, step: usize) -> impl Iterator<Item = T> {
    all.step_by(if std::env::var_os("ALL_SEEDS").is_some() { 1 } else { step })
}
