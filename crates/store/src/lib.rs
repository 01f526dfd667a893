//! The fenced store: storage that refuses stale fencing tokens.
//!
//! For each resource the store durably keeps the mark: the highest (token, sequence) it has seen.
//! It refuses older writes by the rule of [`leasehold_fence`]. It never asks the lease cluster, so
//! it refuses old tokens even when the cluster is wrong, slow or down.
//!
//! The modules, from the outside in:
//!
//! * [`serve()`] runs the daemon with a [`Config`]. [`verify()`] checks the database of a stopped
//!   store.
//! * `service` and `write_stream` are the gRPC side. They convert and check messages.
//! * [`Store`] is the store without a network. Writes pass through a bounded `queue` to the writer,
//!   and reads run in parallel. Writes and reads of different clients are served round-robin.
//! * `writer` is the one thread that owns the storage engine. It commits all queued requests
//!   together.
//! * `rules` decides about a request, and `check` decides whether its mutations may be applied.
//!   Both are pure functions of the request and the stored state.
//! * `engine` is the interface of an engine in the data directory. `storage` implements it with
//!   redb, `group` is one of its transactions, and `changes` buffers the values of a transaction
//!   until it is complete. `embedded` reads.
//! * `postgres` is the other engine, for data in a PostgreSQL database.
//! * `backup` sends all values of a running store, and `restore` makes a new store from them.
//! * `space` keeps a reserve of disk space, so that a full disk makes writes fail but does not stop
//!   the store.
//! * `tables`, `answer` and `marker` define the files on the disk. `open`, `setup` and `contents`
//!   check them.
//!
//! Invariants kept here: F1, a mark never decreases; F2, stored bytes carry the token they were
//! written under. Deliberately absent: replication (a store is one disk, and its durable marks make
//! a restart harmless), expiry of data, and any clock.

mod backup_file;
mod config;
mod engine;
mod execution;
mod fault;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod grpc;
mod rules;
mod serve;
mod store;
#[cfg(test)]
mod tests;

pub use backup_file::{BackupWriter, HEAD as BACKUP_HEAD};
#[cfg(feature = "postgres")]
pub use config::PostgresConfig;
pub use config::{Config, Engine};
#[cfg(feature = "postgres")]
pub use engine::postgres::OpenError as PostgresError;
pub use engine::redb::open_error::OpenError;
pub use engine::redb::restore::{RestoreError, restore};
pub use engine::redb::snapshot::{Counters, Entry, Page};
pub use engine::redb::verify::{VerifyReport, verify};
pub use execution::Execution;
pub use fault::StorageFault;
pub use leasehold_host::{BadConfig, ConfigError};
pub use rules::WriteResult;
pub use serve::{ServeError, Server, serve, serve_on, store_service};
pub use store::{Keeper, Read, Store};
