//! Integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod batch;
mod cluster;
mod common;
mod config;
mod idle_connections;
mod kinds;
mod limits;
mod session;
mod start;
mod transports;
mod unary;
mod watch;
