//! The lease state machine: applies log entries to the replicated state, and returns outcomes and
//! events.
//!
//! [`LeaseState::apply`] takes one log entry, a [`Batch`]: many [`Command`]s with one timestamp,
//! the lease time that the leader gave them. There is no clock, no IO, no randomness, no logging
//! and no local setting, and no result depends on the order of a hash table. `no_std` makes most of
//! that a compile error. So the same log prefix gives the same state, and the same snapshot bytes,
//! on every node.
//!
//! Time comes from the timestamps, so a claim expires only when a log entry is applied.
//! [`LeaseState::next_deadline`] tells the leader when such an entry is needed. `docs/protocol.md`
//! explains why this is safe.
//!
//! Reading order: `command` (all commands, outcomes and events), `state` (how an entry is applied,
//! and in which order), `commands` (what each command does), `claims` (the live claims), `resource`
//! (who holds a resource and who waits for it), `ended_ids` (request ids that must not be granted
//! again), `skip` (tokens after a rollback), `stores` (what the cluster remembers for its stores),
//! `invariants` (what must hold, by name). `index` has the data structures that find claims, `bytes`
//! the encoding of log entries and snapshots.
//!
//! Cost: each claim is stored once, in a slab, and found through indexes of small integers. Acquire
//! and release together take about a microsecond among a thousand claims and several among a
//! million, mostly cache misses. [`LeaseState::freeze`] captures a million claims in a few
//! milliseconds, without copying them.
//!
//! Out of scope: waiting, retries, and deciding when to propose. Idle resources have no state. The
//! crate does not use serde, because the on-disk format must stay stable for years.
#![no_std]

extern crate alloc;

mod bytes;
mod claim;
mod claims;
mod command;
mod commands;
mod ended_ids;
mod index;
mod invariants;
mod resource;
mod settings;
mod skip;
mod state;
mod stores;
mod summary;
mod version;
mod view;

pub use bytes::{
    Batch, DecodeError, Document, FrozenState, decode_commands, decode_outcomes, encode_commands,
    encode_outcomes,
};
pub use command::*;
pub use settings::{Settings, SettingsChange};
pub use skip::{is_advance_effective, is_skip_effective};
pub use state::LeaseState;
pub use stores::StoreCounter;
pub use summary::{LongLease, Summary};
pub use version::DataVersion;
pub use view::{LeaseView, ResourceClaims, ResourceView};
