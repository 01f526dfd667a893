//! `leasehold data install-sql`: installs the fencing functions in PostgreSQL.

use std::io::Write;

use leasehold_fence::{POSTGRESQL, POSTGRESQL_PROTECTED_TABLES};

use super::psql;
use crate::common::Common;
use crate::exit::Failure;
use crate::output::print_bytes;

/// The exit status of psql if it cannot connect, or has lost its connection.
const PSQL_NOT_CONNECTED: i32 = 2;
/// The exit status of psql if the server has refused a statement.
const PSQL_STATEMENT_FAILED: i32 = 3;

pub(super) fn run(common: &Common, url: Option<&str>) -> Result<(), Failure> {
    let Some(url) = url else { return print_bytes(POSTGRESQL.as_bytes()) };
    // The database's owner controls the default isolation level. With an older snapshot, the
    // script could miss an object that it must refuse.
    let script = format!(
        "begin isolation level read committed;\n{POSTGRESQL}commit;\n{POSTGRESQL_PROTECTED_TABLES}"
    );
    let mut psql = psql::start(common, url, &["--set=SHOW_CONTEXT=never"])?;
    // Ignore a write error, because psql reports the cause and its exit status decides.
    let _ = psql.stdin.take().expect("it is a pipe").write_all(script.as_bytes());
    let ended = psql.wait_with_output()?;
    if ended.status.success() {
        return Ok(());
    }
    // psql prints the tag of each statement that has succeeded.
    let tags = String::from_utf8_lossy(&ended.stdout);
    let outcome = match ended.status.code() {
        _ if tags.lines().any(|tag| tag == "COMMIT") => {
            " after a commit, so the installation is incomplete; run the command again"
        }
        Some(PSQL_STATEMENT_FAILED) => ", and nothing was changed",
        Some(1 | PSQL_NOT_CONNECTED) if tags.is_empty() => ", and nothing was changed",
        _ => ", and the outcome is unknown; run the command again",
    };
    Err(Failure::other(format!("psql has failed{outcome}")))
}
