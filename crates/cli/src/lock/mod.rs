//! Runs a command only while a lease is held.
//!
//! ```text
//! leasehold lock ──socket──> watchdog ──parent of──> CMD and its descendants
//!   holds the lease            owns the tree            runs
//!   renews, sends deadlines    TERM, KILL, reaps
//!                              └──pipe──> sentinel: kills the tree if the watchdog dies
//! ```
//!
//! The *deadline* of a lease is the instant until which the lease is guaranteed to be held.
//!
//! Reading order: [`schedule`] (when to stop), [`protocol`] (messages), [`tree`] (signals),
//! [`gate`] (the start of the command), [`watchdog`], [`sentinel`], [`supervisor`], [`terminal`].

pub(crate) mod environment;
pub(crate) mod gate;
mod protocol;
pub(crate) mod schedule;
mod sentinel;
pub(crate) mod supervisor;
mod terminal;
mod tree;
pub(crate) mod watchdog;
