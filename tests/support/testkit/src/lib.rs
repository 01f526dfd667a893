//! Shared test support: a [`Cluster`] of real processes, and [`clients`] that record a history.

pub mod clients;
mod cluster;
mod directory;
pub mod os;
mod ports;
mod process;
mod small_disk;

pub use cluster::{Cluster, Daemon, Leader, Setup, channel, status};
pub use directory::Directory;
pub use ports::free_address;
pub use process::{Process, pause};
pub use small_disk::{SmallDisk, fill};

/// The result of a test step. An error means that the test could not be completed.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
