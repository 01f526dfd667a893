//! Patterns that are built on leases.

pub(crate) mod acquire_all;
pub(crate) mod election;
mod run;
pub(crate) mod shards;
