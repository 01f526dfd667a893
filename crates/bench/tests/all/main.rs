//! Integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod open_loop;
mod other_systems;
mod recorder;
