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
//! Reading order: `propose` (from a command to a timestamped log entry), `state_machine`, `log`,
//! `peer` (calls between nodes), `leadership`, `barrier`, `membership`, then `node` (how they are
//! put together). `library` has the types that openraft works with.
//!
//! Invariants:
//! * **Only the leader timestamps entries with lease time.** The log accepts an entry only in the
//!   term in which it was timestamped.
//! * **Durable before acknowledged.** A vote, an append or a snapshot is acknowledged only when it
//!   is on disk. A failed fsync stops the node.
//! * **A node that lost its data must not vote.** In every call between nodes, each side checks the
//!   identity of the other side's disk.
//! * **Linearizable reads do not depend on clocks.** A majority confirms the leader before each
//!   read.
//! * **Everything runs on any [`AsyncRuntime`]**, so that a simulator can control time, threads and
//!   network. Only [`grpc`] needs the tokio runtime.
//!
//! Out of scope: leader leases for reads, and decisions about leases, which `leasehold-core` makes.
//! Clients, not nodes, retry commands whose outcome is unknown.

mod barrier;
mod config;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod identity;
mod leadership;
mod library;
mod log;
mod membership;
mod node;
mod offline;
mod peer;
mod prerelease;
mod propose;
mod replica;
mod secret;
mod state_machine;
mod status;
mod watch;

pub use config::execution::Execution;
pub use config::timing::Timing;
pub use config::{ClusterInit, Limits, Member, NodeConfig, SnapshotPolicy};
pub use identity::ClusterIdentity;
pub use leasehold_api::pb::peer::v1 as pb;
pub use membership::{CommittedMembers, LaggingLearner, MembersChange};
pub use node::Node;
pub use node::start::{Runtime, StartError};
pub use offline::read_offline_state;
pub use openraft_rt::AsyncRuntime;
pub use openraft_rt_tokio::TokioRuntime;
pub use peer::calls::LinkTest;
pub use peer::latency::{LatencyReport, Measurements, PeerMeasurements};
pub use peer::{grpc, transport};
pub use prerelease::is_prerelease_disk;
pub use propose::proposal::{Outcomes, Proposal};
pub use state_machine::change::{AppliedBatch, Change};
pub use status::{NodeFailure, NodeStatus, Role};
pub use watch::{Publisher, Subscriber, WatchClosed, watch_channel};
