//! Replicates the lease state machine with Raft. Only this crate uses the consensus library,
//! openraft.
//!
//! A [`Node`] is one member of a cluster:
//! * [`Node::propose`] sends a command through the log and returns its outcome.
//! * [`Node::query`] reads the state. After a [`Node::barrier`] the read is linearizable.
//! * [`Node::applied`] reports every change of the state.
//!
//! ```text
//! command -> queue -> batch, stamped -> log -> disk and peers -> apply -> one outcome per command
//!           (proposer: one task)      (library)  (log, peers)  (state machine: one task)
//! ```
//!
//! Reading order: `lease_clock` (what a stamp is), `proposer` (from a command to a log entry),
//! `state_machine`, `log`, `belonging`, `peers`, `latency`, `election`, `barrier`, then `start`
//! (how they are put together) and `members`.
//!
//! Invariants:
//! * **Only the leader stamps entries with lease time.** The log accepts an entry only in the term
//!   in which it was stamped.
//! * **Durable before acknowledged.** A vote, an append or a snapshot is acknowledged only when it
//!   is on disk. A failed sync stops the node.
//! * **A node that lost its data must not vote.** In every call between nodes, each side checks the
//!   identity of the other side's disk.
//! * **Linearizable reads do not depend on clocks.** A majority confirms the leader before each
//!   read.
//! * **Everything runs on any [`AsyncRuntime`]**, so that a simulator can control time, threads and
//!   network. Only [`grpc`] needs the tokio runtime.
//!
//! Deliberately absent: leader leases for reads, and decisions about leases, which
//! `leasehold-core` makes. Clients, not nodes, retry commands whose outcome is unknown.

pub mod grpc;
pub mod transport;

mod barrier;
mod belonging;
mod change;
mod config;
mod consensus;
mod directory;
mod election;
mod execution;
mod failure;
mod failure_detector;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod latency;
mod leader_view;
mod lease_clock;
mod log;
mod members;
mod node;
mod observer;
mod offline;
mod peers;
mod progress;
mod proposal;
mod proposer;
mod runtime;
mod secret;
mod snapshot;
mod start;
mod state_machine;
mod status;
mod supervisor;
mod timing;
mod type_config;
mod watched;
mod wire;

pub use change::{AppliedBatch, Change};
pub use config::{ClusterInit, Limits, Member, NodeConfig, SnapshotPolicy};
pub use execution::Execution;
pub use latency::LatencyReport;
pub use leasehold_api::pb::peer::v1 as pb;
pub use members::{CatchingUp, CommittedMembers, MembersChange};
pub use node::Node;
pub use offline::read_stopped;
pub use openraft_rt::AsyncRuntime;
pub use openraft_rt_tokio::TokioRuntime;
pub use proposal::{Outcomes, Proposal};
pub use start::{Runtime, StartError};
pub use status::{NodeFailure, NodeStatus, Role};
pub use timing::{TURN_ADDS_AT_MOST, TURN_MAX, Timing};
pub use watched::{SenderGone, Watched};
