//! Explicit-state model checks: search all orders of events in a small world.
//!
//! There are three models. `members` has the members of the cluster and their disks, and `kinds`
//! has shared leases, slots and lock-delays. Both explain themselves. This page is about the lease
//! protocol. Its world has one resource, two or three clients, a leader, a replaced leader, a
//! replicated log, a network, clocks with different rates, and a fenced store. The code that ships
//! makes all decisions: [`leasehold_core::LeaseState::apply`], [`leasehold_fence::Mark`] and
//! [`leasehold_client::internal::proven_until`]. Only what connects these three is modelled. Time moves in
//! ticks of one second. Between two ticks, events happen in any order.
//!
//! Reading order: `config` (the limits of a world), `world` (a state), `action` and `step` (the
//! steps between states), `leader`, `client`, `store` and `tick` (what each part does in a step),
//! `properties` (what must be true), `ghost` and `judge` (how violations are recorded), `key`
//! (which states count as equal), `protocol` and `mutant` (changed protocols), `configurations` and
//! `trials` (what is run), `model` and `run` (the search, which all models share). The results are
//! in `tests/model/README.md`.
//!
//! # Why the search ends
//!
//! A state's key has no absolute numbers. Lease times are relative to the current lease time,
//! tokens are ranks, and the age of a message is dropped when nothing depends on it. States with
//! equal keys behave alike: their steps lead to states with equal keys again. A test compares the
//! successors of such states. So the search ends without a time limit. An event that it has not
//! seen cannot happen within the limits of the configuration: the numbers of claims, elections,
//! crashes and copies.
//!
//! Stateright searches breadth first, in blocks of 1500 states, so a counter-example is short, but
//! not always the shortest. It remembers a 64-bit hash of each key. With ten million states, the
//! probability that any two of them collide is about three in a million.
//!
//! # Expected events
//!
//! A search that never saw a lease expire proves nothing about expiry. So every step records its
//! events, and `check` fails if an expected event never happened. These records are not part of the
//! key.
//!
//! Deliberately absent: messages between nodes, bytes on disks, restored backups, and several
//! resources. The model of the lease protocol has no nodes, but a log that can lose its last entry
//! in a change of leader. The model of the members has no leases. The simulator and the tests with
//! real processes cover the rest.

mod action;
#[cfg(test)]
mod bisimulation;
mod client;
mod config;
mod configurations;
mod facts;
mod ghost;
mod happening;
mod heal;
mod judge;
mod key;
mod kinds;
mod leader;
mod lease;
mod members;
mod model;
mod mutant;
mod properties;
mod protocol;
mod run;
mod step;
mod store;
mod story;
mod tick;
mod trials;
mod trust;
mod world;

pub use config::{Config, GrantAnswer, Log, Rates, StoreConfig, Wait};
pub use configurations::{configurations, small_configurations};
pub use happening::Happening;
pub use kinds::Config as KindsConfig;
pub use members::Config as MembersConfig;
pub use mutant::Mutant;
pub use run::{Configuration, Found, Limits, Story, search, search_for};
pub use trials::{Trial, trials};
