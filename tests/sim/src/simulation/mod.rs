//! The simulator: a whole cluster with its clients and a store, in one thread and in virtual time.
//!
//! Nodes, store and clients are the shipped code, with their gRPC services. Clocks, disks, network
//! and processes are simulated, and have faults. After the time of faults, the cluster must
//! recover. At the end, the records of the clients are checked as a [history](leasehold_history).
//!
//! Reading order: `plan` (what a seed decides), `world` (machines and main loop), `faults`, `calls`
//! (gRPC over the simulated network), `seen` (all events), `oracles` (the checks of each event),
//! `healing` (the checks after the faults), `security` (access rules and secrets), `slow` (runs
//! that check progress during slowness).
//!
//! The same seed always gives the same run. There is one thread and no real time, each purpose has
//! its own seeded random generator, and no iteration order depends on the machine.
//!
//! Deliberately absent: HTTP/2, threads, and the machine's file system. Tests with real processes
//! cover those.

mod bad_voter;
mod calls;
mod calm;
mod client;
pub(crate) mod clocks;
mod crowd;
mod delays;
mod faults;
pub(crate) mod fingerprint;
mod healing;
mod log_on_disk;
mod lying_disk;
mod machine;
pub(crate) mod members;
mod mutations;
pub(crate) mod network;
pub(crate) mod old_copy;
mod operator;
mod oracles;
pub(crate) mod panics;
mod plan;
pub(crate) mod process;
pub(crate) mod random;
mod report;
mod run;
pub(crate) mod running;
mod scale;
mod security;
mod seen;
mod slow;
mod store;
mod story;
pub(crate) mod transport;
pub(crate) mod world;

pub use crowd::{Wrong, all_at_once, one_after_another};
pub use oracles::Violation;
pub use plan::{FaultClass, Mutation};
pub use report::Figures;
pub use run::{Ended, Options, blame, run};
pub use scale::{Cell, Measured, measure};
pub use slow::SlowWorld;
