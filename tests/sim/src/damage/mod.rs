//! Damages every durable file, and cuts the power at every step. Every damage must be detected or
//! harmless.
//!
//! A script runs once on a simulated cluster (`history`). Then each case damages one disk in one
//! way (`harm`, `cases`). Nodes start on copies of the disks, and a trial decides whether they
//! detect the damage (`trial`). The store is tested in the same way (`store`). `mutation` has
//! known bugs that the trials must detect.
//!
//! Deliberately absent: two faults at once, except a power cut of all nodes. `tests/sim/damage.md`
//! says what is assumed of a disk, and which damage looks like a torn write.

mod camera;
mod cases;
mod cluster;
mod harm;
mod history;
mod image;
mod mutation;
mod notes;
mod report;
mod run;
mod store;
mod trial;

pub use mutation::Mutation;
pub use report::Report;
pub use run::{Depth, Options, run};
pub use trial::Verdict;
