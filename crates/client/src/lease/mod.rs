//! Leases: their acquisition, renewal and validity, and the other calls to the lease service.
//!
//! [`validity`], [`claim`], [`claims`] and [`attempts`] do no IO and read no clock, so that tests
//! can drive them. [`session`] is the background task that connects them to the cluster.

pub(crate) mod acquire;
pub(crate) mod attempts;
pub(crate) mod claim;
pub(crate) mod claims;
pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod connection_manager;
pub(crate) mod guard;
pub(crate) mod held;
pub(crate) mod message;
pub(crate) mod monitor;
pub(crate) mod nesting;
mod own_claims;
pub(crate) mod owners;
pub(crate) mod registry;
pub(crate) mod session;
pub(crate) mod unary;
pub(crate) mod validity;
pub(crate) mod view;
pub(crate) mod watch;
pub(crate) mod wire;
