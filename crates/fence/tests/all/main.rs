//! Integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod model;
mod table;
