//! The second model: the members of a Raft cluster, and their disks.
//!
//! Three to five nodes elect leaders, replicate a short log, and change their members. One disk can
//! be copied at any moment and put back later, and disks can be emptied.
//! [`leasehold_disk::check_start`] decides which copies are refused. The rules of the consensus
//! library are modelled: votes, majorities, and the steps of a joint change.
//!
//! Two nodes meet in one step, so there are no messages on the way. An election is one step, too.
//! An election without a winner takes none, because it only raises terms, and a node with a higher
//! term can do less. For the same reason, a node that is down is a node that does nothing.
//!
//! The terms, the length of the logs and the number of changes are limited, so the search ends.
//! Node ids are exchangeable.
//!
//! Reading order: `config` (the limits), `cluster` (a state, its steps and its key), `raft`
//! (elections, replication and changes), `disks` (copied and emptied disks), `trials` (the
//! mutants).

mod cluster;
mod config;
mod disks;
mod raft;
mod story;
mod trials;

pub(crate) use cluster::Cluster;
pub use config::Config;
pub(crate) use config::{configurations, small_configurations};
pub(crate) use trials::trials;
