//! Tests of the client with a simulated clock, a fake cluster and a fake store.

mod acquire_all;
mod addresses;
mod claims;
mod environment;
mod fenced;
mod lifecycle;
mod monitor;
mod own_claims;
mod run;
mod session;
mod shards;
mod sql;
pub(crate) mod support;
mod unary;
mod unnumbered;
mod validity;
mod watch;
