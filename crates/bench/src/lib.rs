//! The load generator of `leasehold bench`, for a cluster and a store.
//!
//! A run executes one [`Workload`] with its [`Settings`] against a [`Target`], and returns a
//! [`Report`]. The target can be any cluster. Only `failover` needs a cluster whose nodes it may
//! kill ([`KillableCluster`]).
//!
//! Reading order: [`load`] schedules operations, [`recorder`] counts them, [`baseline`] measures
//! the machine's minimum commit latency, and [`locks`] has the traits for measuring other systems.
//! Then one file per workload, and [`mod@report`].
//!
//! A run never retries an operation. It counts a failure instead.

pub mod baseline;
mod error;
mod link;
pub mod load;
pub mod locks;
mod progress;
pub mod recorder;
pub mod report;
mod run;
mod settings;
pub mod time;
mod workload;

pub use error::Error;
pub use link::dial::Target;
pub use locks::{Locks, Writes};
pub use report::Report;
pub use settings::{Settings, Transport, Workload};
pub use workload::failover::KillableCluster;
pub use workload::{run, run_over, write_over};
