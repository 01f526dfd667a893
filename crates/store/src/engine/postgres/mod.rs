//! The storage engine "postgres": the data lives in a PostgreSQL database, and the store keeps
//! nothing. So any number of stores can serve one database.
//!
//! `crates/fence/postgresql.sql` makes the tables. A transaction locks the marks of its resources,
//! then [`crate::rules`] decides about the requests, as for every engine. No decision rests on what
//! another transaction could still change or lose:
//!
//! * A mark is locked before anything else is read, and each statement sees what was committed
//!   before it began.
//! * Repeated writes and reads with a token lock the mark as well. So their answers wait until all
//!   that they depend on is as durable as any commit.
//! * A commit that brings a warning counts as unknown. PostgreSQL warns, but reports success, if
//!   the wait for the standby was cancelled. The store itself never cancels anything.

mod connector;
mod reads;
mod rows;
mod tls;
mod transaction;
mod url;
mod writer;

pub(crate) use connector::Connector;
pub use connector::OpenError;
pub(crate) use reads::{Range, Reads};
pub(crate) use url::configure;
pub(crate) use writer::write_for;

use std::time::Duration;

use leasehold_types::BadField;

use crate::rules::Request;

/// How long a stopping store waits for the last commits. They can wait for ever if no standby
/// answers.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(5);

/// Refuses numbers that the database cannot store. No cluster grants such tokens.
pub(crate) fn check(request: &Request) -> Result<(), BadField> {
    let sequence = match request {
        Request::Write(write) => write.sequence,
        _ => 0,
    };
    for (field, number) in [("token", request.token().get()), ("sequence", sequence)] {
        if i64::try_from(number).is_err() {
            return Err(BadField::new(field, number.to_string(), "at most 9223372036854775807"));
        }
    }
    Ok(())
}
