//! Decides which node leads: elections, and the hand-over of a leader that cannot serve.

pub(crate) mod election;
pub(crate) mod prober;
