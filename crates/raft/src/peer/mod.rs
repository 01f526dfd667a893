//! Calls to the other nodes, and what this node learns from them.
//!
//! Reading order: [`transport`] is the interface, and [`grpc`] implements it. [`auth`] and
//! [`rollback`] verify the other node. [`calls`] sends calls, and [`network`] adapts it to
//! openraft's network interface.

pub(crate) mod auth;
pub(crate) mod calls;
pub(crate) mod directory;
pub(crate) mod failure_detector;
pub mod grpc;
pub(crate) mod latency;
pub(crate) mod leader_view;
pub(crate) mod network;
mod pacer;
mod piggyback;
pub(crate) mod rollback;
pub mod transport;
