//! Applications that use the client library and record what they see as a
//! [history](leasehold_history).
//!
//! `leasehold-chaos` runs them as processes against real daemons, and the simulator runs them on
//! virtual time. The trait [`ClientEnv`] abstracts the difference.
//!
//! * [`Worker`] increments counters in the store under leases.
//!   It also takes shared leases and slots, with lock-delays and notes.
//! * [`Prober`] claims the same resources with unary calls, as clients in other languages do.
//! * [`race()`] reads and writes one resource with old and new tokens at the same moment.
//! * [`watch`] records all events.

mod file;
mod increments;
mod journal;
mod prober;
mod race;
mod watcher;
mod worker;

pub use crate::Outcome;
pub use file::{JournalFile, read_journal};
pub use increments::total;
pub use journal::{ClientEnv, Journal, latest};
pub use prober::{Prober, to_claim_state, to_get_result};
pub use race::{RACED, Racer, race, raced_reads};
pub use watcher::{kind_and_token, watch};
pub use worker::{Worker, WorkloadConfig, control, counter, counter_locations};

/// The name of a claim in a history. Events have only the number of the claim, not its request id.
pub fn claim_name(request_id: &[u8]) -> String {
    format!("{:016x}", leasehold_api::claim_id(request_id))
}
