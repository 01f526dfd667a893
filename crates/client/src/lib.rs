//! Client library for Leasehold: acquires leases, renews them in the background, and checks whether
//! they are still valid.
//!
//! ```no_run
//! use std::time::Duration;
//! use leasehold_client::{Client, StoreClient};
//!
//! # async fn nightly() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::from_env()?; // reads LEASEHOLD_ENDPOINTS
//! let store = StoreClient::from_env()?; // reads LEASEHOLD_STORE
//!
//! let lease = client
//!     .acquire("jobs/nightly")
//!     .ttl(Duration::from_secs(30))
//!     .wait(Duration::from_secs(60))
//!     .await?;
//! let fenced = store.fenced(&lease);
//! fenced.put("status", "running").await?;
//! lease.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`AcquireBuilder::run`] also cancels the work before the lease ends.
//!
//! # What is guaranteed
//!
//! While [`LeaseGuard::check`] returns `Ok`, the cluster has granted the resource to no other
//! client, except to other readers of a shared lease, or to the holders of other slots. Two
//! conditions apply:
//!
//! * No other program ends the lease by its token or its request id.
//! * The *rate* of each machine's clock is wrong by at most 0.1 %. The wall-clock time does not
//!   matter.
//!
//! The result of a check is valid only at that moment. Right after the check, the process can be
//! paused by the kernel, a debugger or a page fault, or a whole virtual machine can be frozen
//! together with its clocks. When the process continues, it may write although its lease has
//! expired. No client library can prevent that. So the storage must refuse late writes: each write
//! carries the **fencing token** of its lease, and the storage refuses a token smaller than the
//! largest one it has seen. [`StoreClient::fenced`] does this with the Leasehold store. For your
//! own storage, send [`LeaseGuard::token`] with every write and compare it there. If the work reads
//! before it writes, it must also send the token before the read, as `docs/databases.md` shows.
//!
//! [`LeaseGuard::fence_with`] does this for a transaction in your own PostgreSQL database, with any
//! driver. With the feature `postgres`, `lease.fence(&transaction).await?` is the short form for
//! `tokio-postgres`. `docs/postgresql.md` has the set-up.
//!
//! # Beyond one exclusive lease
//!
//! * A read-write lock: [`AcquireBuilder::shared`].
//! * A semaphore: [`AcquireBuilder::slots`].
//! * Many shards, spread over a few workers: [`Client::run_shards`].
//! * An election: [`Client::campaign`] and [`Client::observe`].
//! * Several resources: [`Client::acquire_all`].
//! * A job that many hosts start and one completes: [`FencedStore::once`].
//! * Storage that cannot check tokens: [`AcquireBuilder::lock_delay`].
//!
//! To test an application against a real cluster, see [`testing`].
//!
//! # States of a lease
//!
//! * [`LeaseState::Held`]: the lease is valid, and the cluster answers renewals.
//! * [`LeaseState::Uncertain`]: the lease is still valid, but a renewal is unanswered. Finish
//!   current work and start nothing new.
//! * [`LeaseState::Stopping`]: the lease is still valid, but the holder has received a
//!   [stop notice](LeaseGuard::notice). Save the state of the work, and release the lease.
//! * [`LeaseState::Lost`]: the lease is permanently lost. The state contains the reason.
//!
//! The client renews each lease when a third of its ttl has passed. So with the defaults, a holder
//! survives an outage of half its ttl without getting a stop notice.
//!
//! ```no_run
//! # use leasehold_client::{Error, LeaseGuard};
//! # async fn work(lease: LeaseGuard) -> Result<(), Error> {
//! # async fn next_step() {}
//! # async fn save_state() {}
//! while !lease.should_stop() {
//!     tokio::select! {
//!         () = next_step() => {}
//!         () = lease.notice() => {}
//!     }
//! }
//! save_state().await; // with fenced writes, because the lease can be lost
//! lease.release().await // fails if it was
//! # }
//! ```
//!
//! # Monitoring
//!
//! The client logs each stop notice and each loss once, with `tracing`. The line has the resource,
//! the token, the reason and [the cause](Loss::cause). [`Client::stats`] has the numbers for
//! metrics.
//!
//! # Timeouts and retries
//!
//! A timeout means that the outcome is unknown, not that the request failed. So the client retries
//! a request until there is a definite response or the request timeout passes. That is safe,
//! because the server deduplicates retries: an acquire has a request id, a write has a sequence
//! number, and a release has a token. Timeouts adapt to the measured round trips. A timeout starts
//! another attempt, and a late response to an earlier attempt is still accepted.
//!
//! * [`Error::Fault`] means that there was no definite response in time.
//! * [`Error::Refused`] and [`Error::WaitOver`] are definite rejections. No earlier attempt of the
//!   same request can take effect any more.
//! * [`Error::may_have_applied`] says whether a failed request may still have taken effect.
//!
//! A newer server can add errors. They become [`Fault::Unknown`](types::Fault::Unknown) or
//! [`Refusal::Unknown`](types::Refusal::Unknown), and [`Error::reason`] is the server's reason.
//!
//! # Cluster identity
//!
//! There is no mutual exclusion between two clusters. So a client uses only one cluster:
//! [`ClientConfig::cluster_id`] if set, or else the cluster of its endpoints. While an endpoint
//! belongs to another cluster, new claims fail with
//! [`Fault::OtherCluster`](types::Fault::OtherCluster), and leases are still renewed. A client
//! switches to a restored cluster only if it holds no valid lease, has no configured id, and all its
//! endpoints belong to the new cluster.
//!
//! # Cancellation
//!
//! Every future can be dropped at any time. Dropping an acquire cancels its claim, and dropping a
//! guard releases its lease, both in the background. A dropped write may or may not be applied, but
//! it never undoes a later write.
//!
//! # Clocks
//!
//! The client counts the time in which the machine was suspended, on Linux, macOS and Windows. So
//! `check` refuses a lease that has expired while a laptop slept.
//!
//! # Scope
//!
//! Use the `leasehold` CLI for admin operations, such as membership changes.
//!
//! Not supported, by design: one guard for several processes, re-entrant locks, callbacks on the
//! runtime's threads, and any way to create a guard from a token.

#![warn(clippy::missing_errors_doc)]
#![cfg_attr(
    not(feature = "fuzz"),
    allow(unreachable_pub, reason = "what the fuzz targets need is reachable with their feature")
)]

mod config;
mod error;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod grant;
#[doc(hidden)]
pub mod internal;
mod lease;
mod random;
mod recipes;
mod sql;
mod store;
pub mod testing;
#[cfg(test)]
mod tests;
mod transport;

pub use config::ClientConfig;
pub use error::{Error, Loss, LostReason, WaitOver};
pub use grant::Grant;
pub use lease::handles::acquire::AcquireBuilder;
pub use lease::handles::client::Client;
pub use lease::handles::guard::LeaseGuard;
pub use lease::handles::unary::{
    CancelResult, LeaseStatus, Listing, ReleaseResult, ResourceStatus, WaitingStatus,
};
pub use lease::handles::watch::{Watch, WatchEvent, WatchEventKind};
pub use lease::monitor::Stats;
pub use lease::rules::validity::LeaseState;
pub use leasehold_net::{Connector, LoadError, TcpConnector, TlsConnector, TlsFiles};
pub use recipes::acquire_all::LeaseSet;
pub use recipes::election::{Campaign, Leader, Leadership, Observer};
pub use recipes::shards::{Shard, Shards, ShardsBuilder};
pub use sql::function::FenceError;
#[cfg(feature = "postgres")]
pub use sql::postgres::TransactionError;
pub use store::client::StoreClient;
pub use store::fenced::FencedStore;
pub use store::types::{Entry, Mark, Mutation, ReadResult, StoreStatus, WriteResult};

/// The values in results and errors: names, tokens, refusals and faults.
///
/// A later version can add fields to these structs, and to the variants of the errors. So do not
/// build them from their fields, and end each pattern with `..`.
pub mod types {
    pub use leasehold_types::{
        AccessRefusal, Address, BadField, ClaimAnswer, ClaimState, ClusterId, EndReason, Fault,
        FencingToken, GrantProof, HeldBy, Holder, LeaseInLockDelay, LeaseKind, LeaseTtl,
        LimitReached, Note, PrincipalName, Refusal, RequestId, ResourceName, Revision, SlotCount,
        SlotMap, StoreRefusal, UnknownError, WatchRefusal,
    };
}

/// Compiles the Rust examples in `docs/`.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/clients.md")]
#[doc = include_str!("../../../docs/shards.md")]
struct Documents;
