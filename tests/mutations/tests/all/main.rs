//! All integration tests of this crate. They form one binary to save link time.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod causes;
mod mutations;
mod scenarios;
