//! Integration tests of this crate, in one program because each further program must be linked.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod cluster;
mod common;
mod config;
mod kinds;
mod limits;
mod session;
mod start;
mod strangers;
mod transports;
mod unary;
mod watch;
