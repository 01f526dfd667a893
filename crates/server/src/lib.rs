//! The lease daemon, as a library: [`Config::load`], then [`serve()`].
//!
//! This crate connects clients to the replicated node (`leasehold-raft`), which turns commands into
//! outcomes. Reading order: `serve` (start and shutdown), `pipeline` (the one path of every
//! request), `admission` (when a request is refused), `calls` (what each call does), `grpc` (unary
//! calls and sessions), `hub` (delivers events), `waiting` (renews the claims of waiting calls),
//! `daemon`, `metrics` and `history` (what operators see).
//!
//! Each piece of state has one owner: the node owns the replicated state, the hub owns the recent
//! events and the subscriptions, the waiting room owns the renewal schedule, and each session owns
//! its stream. The services hold only handles. Everything is bounded, and a request above a limit
//! fails immediately.
//!
//! Not in this crate: decisions about leases (`leasehold-core`), batches and lease time
//! (`leasehold-raft`), gRPC statuses (`leasehold-api`), and signals, logging set-up and the node's
//! own runtime (the caller).

mod admission;
mod backup;
mod calls;
mod client_threads;
mod config;
mod daemon;
mod disconnects;
mod error;
mod grpc;
mod history;
mod hub;
mod leadership;
mod machine;
mod metrics;
mod pipeline;
mod proofs;
mod serve;
mod shard_groups;
mod start;
mod waiting;

pub use backup::offline_backup;
pub use client_threads::CLIENT_THREADS;
pub use config::{Config, ExplicitSettings, TimingSection};
pub use error::ServeError;
pub use leasehold_host::{BadConfig, ConfigError, ConfigSources};
pub use leasehold_limits::NodeLimits;
pub use machine::{Listeners, Machine};
pub use serve::{DRAIN_TIMEOUT, serve, serve_on, serve_with};
pub use start::lease_service;
