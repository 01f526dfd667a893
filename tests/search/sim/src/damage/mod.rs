//! Damages every durable file, and cuts the power at every step. Each case must be detected or
//! harmless.
//!
//! A script runs once on a simulated cluster (`fixture`). Then each case damages one disk in one
//! way (`kinds`, `cases`). Nodes start on copies of the disks, and `recovery_test` checks the
//! outcome. The store is tested in the same way (`store`). `mutation` has planted bugs that these
//! tests must detect.
//!
//! Not covered: two faults at once, except a power cut of all nodes. `tests/search/sim/damage.md` lists
//! the expected outcome for each file and kind of damage.

mod ack_log;
mod cases;
mod cluster;
mod fixture;
mod hooked_disk;
mod image;
mod kinds;
mod mutation;
mod recovery_test;
mod report;
mod run;
mod store;

pub use mutation::Mutation;
pub use recovery_test::Verdict;
pub use report::Report;
pub use run::{Depth, Options, run};
