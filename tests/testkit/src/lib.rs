//! What the suites share.

pub mod clients;
pub mod ports;
