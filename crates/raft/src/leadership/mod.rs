//! Decides which node leads: elections, and the hand-over of a leader that cannot serve.

mod crash_detector;
pub(crate) mod election;
pub(crate) mod prober;
