//! All integration tests of this crate. They are one program, because every further program must be
//! linked.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod mutants;
mod scenarios;
mod small;
