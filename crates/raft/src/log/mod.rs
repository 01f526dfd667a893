//! The Raft log of this node: a write-ahead log on disk, with a copy in memory for reading.
//!
//! Votes, entries, truncations, purges and the commit index are records of *one* stream, in the
//! order in which they happened. Raft is not safe if votes and entries become durable out of order.
//! All entries that are not purged are also in memory, so that replication and `apply` never wait
//! for the disk.
//!
//! Reading order: [`memory`], [`record`], [`recover`], [`flusher`], [`store`].

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod crash_tests;
mod flusher;
mod memory;
pub(crate) mod record;
pub(crate) mod recover;
pub(crate) mod store;
pub(crate) mod sync_timer;
