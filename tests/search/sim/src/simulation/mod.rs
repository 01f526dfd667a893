//! The simulator: a whole cluster with its clients and a store, in one thread and in virtual time.
//!
//! Nodes, store and clients run the production code, including their gRPC services. Clocks, disks,
//! network and processes are simulated, with injected faults. After the fault phase, the cluster
//! must recover. Finally, the clients' records are checked as a [history](leasehold_history).
//!
//! Reading order: `plan` (what a seed determines), `world` (machines and main loop), `faults`,
//! `calls` (gRPC over the simulated network), `event`, `oracles` (the checks of each event),
//! `recovery` (the checks after the faults), `security` (access rules and secrets), `slow`
//! (liveness under high latency), `rollback` (disks that go back), `forger` (forged tokens).
//!
//! The same seed always gives the same run. There is one thread and no real time, each purpose has
//! its own seeded random generator, and no iteration order depends on the machine.
//!
//! Not covered: HTTP/2, threads, and the machine's file system. Tests with real processes cover
//! those.

mod calls;
mod client;
pub(crate) mod clocks;
mod delays;
mod event;
mod fault_free;
mod faults;
mod faulty_voter;
pub(crate) mod fingerprint;
mod forger;
pub(crate) mod lifecycle;
mod load;
mod log_on_disk;
mod lying_disk;
mod machine;
pub(crate) mod members;
mod mutations;
pub(crate) mod network;
mod operator;
mod oracles;
pub(crate) mod panics;
mod plan;
pub(crate) mod process;
pub(crate) mod random;
mod recovery;
mod report;
mod rollback;
mod run;
mod security;
mod slow;
pub(crate) mod stale_copy;
mod store;
mod trace_log;
pub(crate) mod transport;
pub(crate) mod world;

pub use load::{CheckError, burst, churn};
pub use oracles::Violation;
pub use plan::{FaultClass, Mutation};
pub use report::Stats;
pub use run::{Options, RunResult, blame, run};
pub use slow::SlowScenario;
