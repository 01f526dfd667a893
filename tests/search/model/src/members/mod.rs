//! The membership model: the members of a Raft cluster, and their disks.
//!
//! Three to five nodes elect leaders, replicate a short log, and change their members. One disk can
//! be copied at any moment and restored later, and disks can be wiped.
//! [`leasehold_disk::check_start`] decides which copies are refused. The model reimplements
//! openraft's rules: votes, majorities, and the steps of a joint change.
//!
//! An RPC between two nodes is one atomic step, so no messages are in flight. An election is one
//! step, too. Failed elections are omitted, because they only raise terms, which enables no new
//! behaviour. A node that is down is modelled as one that takes no steps.
//!
//! The terms, the length of the logs and the number of changes are limited, so the search
//! terminates. States that differ only by a permutation of node ids count as equal.
//!
//! Reading order: `config` (the bounds), `cluster` (a state, its steps and its key), `raft`
//! (elections, replication and membership changes), `disks` (copied and wiped disks),
//! `mutant_cases`.

mod cluster;
mod config;
mod disks;
mod mutant_cases;
mod raft;
mod trace;

pub(crate) use cluster::Cluster;
pub use config::Config;
pub(crate) use config::{configurations, small_configurations};
pub(crate) use mutant_cases::mutant_cases;
