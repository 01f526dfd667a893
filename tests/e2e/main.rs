//! Tests of the `leasehold` command, in one program because each further program must be linked.

#![allow(clippy::unwrap_used, reason = "a test may")]

mod backups;
mod bench;
mod command;
mod daemons;
mod demo;
mod documents;
mod faults;
mod files;
mod harness;
mod http;
mod jobs;
mod kinds;
mod lease_service;
#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
mod lock;
mod logs;
mod members;
mod operators;
mod other_cluster;
mod recipes;
mod restore;
mod security;
mod signals;
mod store_lifecycle;
mod store_service;
mod transports;
mod usage;
mod watchdog;
mod wrong_address;
