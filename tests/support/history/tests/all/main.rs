//! Tests the history checker: with valid histories, with mutated ones, and against a full
//! linearizability search.
#![allow(unreachable_pub, reason = "one test program of several files")]
#![allow(clippy::ptr_arg, reason = "all mutations have one type")]

mod command;
mod cross_check;
mod detection;
mod generator;
mod mutations;
mod perturb;
