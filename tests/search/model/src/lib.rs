//! Explicit-state model checking: explores all interleavings of events in a small, bounded system.
//!
//! There are three models. `members` covers membership and disks, and `kinds` covers shared leases,
//! slots and lock-delays. The rest of this crate models the lease protocol: one resource, two or
//! three clients, a leader, a deposed leader, a replicated log, a network, drifting clocks, and a
//! fenced store. Production code makes all decisions: [`leasehold_core::LeaseState::apply`],
//! [`leasehold_fence::Mark`] and [`leasehold_client::internal::valid_until_from_response`]. Only
//! the glue between them is modelled. Time moves in ticks of one second. Between two ticks, events
//! happen in any order. A *pulse* is a log entry with a timestamp and no commands.
//!
//! Reading order: `config` (the bounds), `state`, `action` and `step` (the transitions), `leader`,
//! `client`, `store` and `tick` (what each component does in a step), `properties` (what must
//! hold), `ghost` and `checks` (how violations are recorded), `key` (which states count as equal),
//! `protocol` and `mutant` (protocols with a bug), `configurations` and `mutant_cases` (what is
//! run), `model` and `run` (the search, which all models share). The results are in
//! `tests/search/model/README.md`.
//!
//! # Why the search terminates
//!
//! A state's key has no absolute numbers. Lease times are relative to the current lease time,
//! tokens are ranks, and the age of a message is dropped when nothing depends on it. States with
//! equal keys behave alike: their steps lead to states with equal keys again. A test compares the
//! successors of such states. So the search terminates without a time limit. If the search has not
//! seen an event, the event cannot happen within the configured numbers of claims, elections,
//! crashes and duplicates.
//!
//! Stateright searches breadth first, in blocks of 1500 states, so a counter-example is short, but
//! not always the shortest. It remembers a 64-bit hash of each key. With ten million states, the
//! probability that any two of them collide is about three in a million.
//!
//! # Coverage
//!
//! A search that never saw a lease expire proves nothing about expiry. So every step records its
//! events, and `check` fails if an expected event never happened. These records are not part of the
//! key.
//!
//! Not covered: messages between nodes, bytes on disks, restored backups, and several resources.
//! The lease model has no nodes, only a log that can lose its last entry in a leader change. The
//! membership model has no leases. The simulator and the tests with real processes cover the rest.

mod action;
#[cfg(test)]
mod bisimulation;
mod checks;
mod client;
mod config;
mod configurations;
mod coverage;
mod ghost;
mod key;
mod kinds;
mod leader;
mod lease;
mod liveness;
mod members;
mod model;
mod mutant;
mod mutant_cases;
mod properties;
mod protocol;
mod run;
mod state;
mod state_view;
mod step;
mod store;
mod tick;
mod trace;
mod validity;

pub use config::{ClockRates, Config, GrantDelivery, LogMode, StoreConfig, WaitMode};
pub use configurations::{configurations, small_configurations};
pub use coverage::CoveragePoint;
pub use kinds::Config as KindsConfig;
pub use members::Config as MembersConfig;
pub use mutant::Mutant;
pub use mutant_cases::{MutantCase, mutant_cases};
pub use run::{Configuration, SearchLimits, SearchResult, Trace, search, search_for};
