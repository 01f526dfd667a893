//! The transport-independent handlers of all calls. A request that becomes one command in the log
//! implements [`LeaseCommand`](crate::pipeline::LeaseCommand). All other requests implement
//! [`Call`](crate::pipeline::Call).

pub(crate) mod acquire;
pub(crate) mod admin;
mod batch;
mod commands;
mod diagnostics;
mod interventions;
pub(crate) mod owners;
mod reads;
mod status;
mod totals;
pub(crate) mod watch;
mod witness;
