//! Patterns that are built on leases.

pub(crate) mod acquire_all;
pub(crate) mod election;
pub(crate) mod shards;
