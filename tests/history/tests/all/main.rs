//! Tests the checks of histories: with good histories, with the same histories made bad, and
//! against a full search.
#![allow(unreachable_pub, reason = "one test program of several files")]
#![allow(clippy::ptr_arg, reason = "all mutations have one type")]

mod command;
mod cross_check;
mod generator;
mod mutations;
mod table;
mod wild;
