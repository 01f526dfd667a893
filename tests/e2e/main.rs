//! End-to-end tests of the `leasehold` binary. They form one test program, to save link time.
//!
//! Run them with `cargo test --workspace --test e2e`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod backups;
mod bench;
mod command;
mod daemons;
mod faults;
mod files;
mod harness;
mod http;
mod jobs;
mod kinds;
#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
mod listings;
mod lock;
mod logs;
mod lost_cluster;
mod members;
mod operators;
mod other_cluster;
mod procedures;
mod recipes;
mod restore;
mod rust_applications;
mod scripts;
mod security;
mod settings;
mod signals;
mod stalled_demo;
mod store_lifecycle;
mod store_service;
mod transports;
mod unnumbered_writes;
mod usage;
mod watchdog;
mod witness;
mod wrong_address;
