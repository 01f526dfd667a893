//! All integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod bytes;
mod large;
mod many_claims;
mod model;
mod scenarios;
mod support;
