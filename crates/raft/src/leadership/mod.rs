//! Decides which node leads: elections, and leadership transfer away from a leader that cannot
//! serve.

mod candidacy;
mod crash_detector;
pub(crate) mod election;
#[cfg(test)]
mod model;
pub(crate) mod prober;
pub(crate) mod quorum_gate;
