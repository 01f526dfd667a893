//! All integration tests of this crate. They are one program, because each test program is linked
//! separately.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod bytes;
mod crowds;
mod large;
mod model;
mod stories;
mod support;
