//! The fenced store: storage that refuses stale fencing tokens.
//!
//! For each resource the store durably keeps a high-water mark: the highest (token, sequence) that
//! it has seen. It refuses older writes by the rule of [`leasehold_fence`]. So it refuses old
//! tokens even when the lease cluster is wrong, slow or down. It also refuses tokens that the
//! cluster has not granted, and is unbound when the cluster shows that its database went back.
//!
//! The modules, from the outside in:
//!
//! * [`serve()`] runs the daemon with a [`Config`]. [`verify`] checks the files of a stopped store.
//! * `grpc` is the transport. It only moves messages.
//! * `pipeline` is the path of every request: authorize, check, admit, run, encode.
//! * `witness` is the client of the lease cluster.
//! * [`Store`] is an open engine, without a network.
//! * `engine` is the interface of a database. `engine::redb` and `engine::postgres` implement it.
//! * `rules` evaluates a request. It is a pure function of the request and the stored state.
//!
//! Invariants kept here: F1, a high-water mark never decreases, and is deleted only below a floor;
//! F2, stored bytes carry the token they were written under.
//!
//! Out of scope: replication (a store is one disk, and its durable high-water marks make a restart
//! harmless), and expiry of data.

mod config;
mod engine;
mod execution;
mod fault;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod grpc;
mod meter;
mod pipeline;
#[cfg(any(test, feature = "fuzz"))]
#[path = "tests/reference.rs"]
mod reference;
mod rules;
mod serve;
mod store;
#[cfg(test)]
mod tests;
mod witness;

pub use config::{Config, EngineConfig};
pub use engine::redb::open_error::OpenError;
pub use engine::{Counters, PostgresConfig};
pub use execution::Execution;
pub use fault::StorageFault;
pub use grpc::store_service;
pub use rules::{Entry, Page, WriteResult};
pub use serve::{DRAIN_TIMEOUT, ServeError, Server, serve};
pub use store::{Store, verify};
