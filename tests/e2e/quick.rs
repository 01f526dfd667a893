//! The end-to-end tests that `cargo test --workspace` runs. All others are in `main.rs`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod demo;
mod documents;
#[allow(dead_code, reason = "most of it serves the tests of `main.rs`")]
mod harness;
mod main_job;
