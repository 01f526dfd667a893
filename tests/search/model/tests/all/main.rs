//! All integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod mutants;
mod scenarios;
mod small;
