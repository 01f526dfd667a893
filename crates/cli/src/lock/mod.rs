//! Runs a command only while a lease is held.
//!
//! ```text
//! leasehold lock ──socket──> watchdog ──parent of──> CMD and its process group
//!   holds the lease            owns the group           runs
//!   renews, sends bounds       TERM, KILL, reaps
//! ```
//!
//! The *bound* of a lease is the instant until which the lease is guaranteed to be held.
//!
//! Reading order: [`schedule`] (when to stop), [`protocol`] (messages), [`group`] (signals), [`gate`] (the
//! start of the command), [`watchdog`], [`supervisor`], [`terminal`].

pub(crate) mod environment;
pub(crate) mod gate;
mod group;
mod protocol;
mod schedule;
pub(crate) mod supervisor;
mod terminal;
pub(crate) mod watchdog;
