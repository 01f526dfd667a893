//! Tests of the client with a simulated clock, and with a cluster and a store that the tests play
//! themselves.

mod addresses;
mod claims;
mod fenced;
mod promise;
mod session;
mod support;
mod unary;
mod validity;
mod watch;
