//! Applications that use the client library and record what they see as a [history](leasehold_history).
//!
//! `leasehold-chaos` runs them as processes against real daemons, and the simulator runs
//! them on virtual time. What differs is in the trait [`Notes`].
//!
//! * [`Worker`] increments counters in the store under leases.
//!   It also takes shared leases and seats, with quarantines and notes.
//! * [`Prober`] sends single requests without the client library, because their answers have revisions and
//!   deadlines, which the library does not pass on.
//! * [`watch`] records all events.

mod increments;
mod journal;
mod prober;
mod watcher;
mod worker;

use std::error::Error;

pub use increments::total;
pub use journal::{Journal, Notes, latest};
pub use prober::Prober;
pub use watcher::{kind_and_token, watch};
pub use worker::{Habits, Worker, control, counter, places};

/// The name of a claim in a history. Events have only the number of the claim, not its request id.
pub fn claim_name(request_id: &[u8]) -> String {
    format!("{:016x}", leasehold_api::claim_number(request_id))
}

/// An error ends the application, because its history would be incomplete.
pub type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;
