//! Integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod full_disk;
mod lifecycle;
mod races;
mod service;
mod support;
mod write_stream;
