//! The transport-independent handlers of all calls. A call implements
//! [`Call`](crate::pipeline::Call), but a command for the log implements
//! [`LeaseCommand`](crate::pipeline::LeaseCommand).

pub(crate) mod acquire;
pub(crate) mod admin;
mod commands;
mod diagnostics;
mod reads;
mod status;
pub(crate) mod watch;
