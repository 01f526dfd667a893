//! A connection to the database.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::future::join3;
use tokio_postgres::row::RowIndex;
use tokio_postgres::{Client, Error, Row};

use super::error::{ConnectError, TransactionError, explain};
use super::identity::Identity;
use super::statements::Statements;

/// The settings of each transaction. They are transaction-local, because a pooler can give the
/// session to another application.
///
/// * The owner of the database chooses the default search path, and its functions must not run with
///   the privileges of the store.
/// * The wait for the standby must not depend on the user's settings, nor be cut short.
/// * The tables have indexes for every statement, but the planner prefers sequential scans on small
///   tables, and would keep this plan when they have grown. JIT is off, because the estimated cost
///   of a disabled plan would trigger it.
/// * Each statement is planned once, because its best plan does not depend on its arguments.
/// * A transaction waits for a lock only if another transaction has just created the same resource.
///   That wait must not block all other requests.
/// * A frozen store must not keep its locks, because the other stores need them.
/// * The statements that change marks and values have no effect without `leasehold.may_write`.
pub(super) const SETTINGS: &str = "
    set local statement_timeout = 0;
    set local search_path = pg_catalog, pg_temp;
    set local synchronous_commit = on;
    set local client_min_messages = warning;
    set local lock_timeout = '20ms';
    set local idle_in_transaction_session_timeout = '5s';
    set local leasehold.may_write = on;
    set local jit = off;
    set local plan_cache_mode = force_generic_plan;
    set local enable_seqscan = off;
    set local enable_hashjoin = off;
    set local enable_mergejoin = off";

/// A handle to an open session. Dropping the last one closes it, and releases its locks.
pub(super) type Connection = Arc<Session>;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) sql: Statements,
    /// Whether `wait_for_mark` has left a transaction open that holds the lock on a high-water
    /// mark.
    pub(super) holds_mark: AtomicBool,
    /// The `postgres.allow_unreplicated` setting.
    pub(super) allow_unreplicated: bool,
    /// The server's `synchronous_standby_names` when the session began.
    pub(super) standbys: String,
    /// The timeline of the primary. 0: the server is a standby.
    pub(super) timeline: u64,
    /// Whether `default_transaction_read_only` was on when the session began.
    pub(super) is_read_only: bool,
    pub(super) identity: Arc<Identity>,
}

impl Session {
    /// Runs one prepared statement in a read-only transaction, in one round trip. After an error,
    /// the connection must be closed.
    pub(super) async fn read<T>(
        &self,
        query: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, TransactionError> {
        let commit = self.client.batch_execute("commit");
        let (begun, found, ended) = join3(begin(&self.client, READ_ONLY), query, commit).await;
        let found = begun.and(found).and_then(|found| ended.map(|()| found));
        found.map_err(|error| TransactionError::not_applied(explain(&error)))
    }

    /// Checks that a write is allowed and will be durable. `state` is the result of the `state`
    /// statement.
    pub(super) fn check_writable(&self, state: &Row) -> Result<(), ConnectError> {
        self.identity.check(state)?;
        if state.get("is_read_only") {
            Err(ConnectError::ReadOnly)
        } else if !self.waits_for_standby(state.get("standbys")) {
            Err(ConnectError::Single)
        } else {
            Ok(())
        }
    }

    /// Whether a commit should wait for a standby, or need not because of
    /// `postgres.allow_unreplicated`. `standbys` is the server's `synchronous_standby_names`. This
    /// only refuses a write early: the proof comes after the commit.
    pub(super) fn waits_for_standby(&self, standbys: &str) -> bool {
        self.allow_unreplicated || !standbys.trim().is_empty()
    }
}

pub(super) const READ_ONLY: &str = "read only";
/// Empty instead of "read write", which would override an administrator's
/// `default_transaction_read_only`.
pub(super) const DEFAULT_ACCESS: &str = "";

/// Begins a transaction with the [`SETTINGS`]. `access` is [`READ_ONLY`] or [`DEFAULT_ACCESS`].
pub(super) async fn begin(client: &Client, access: &str) -> Result<(), Error> {
    client.batch_execute(&begin_text(access)).await
}

/// Begins a transaction whose changes have no effect until the statement `check_guess` allows them.
pub(super) async fn begin_guess(client: &Client) -> Result<(), Error> {
    let begin = begin_text(DEFAULT_ACCESS) + "; set local leasehold.may_write = off";
    client.batch_execute(&begin).await
}

fn begin_text(access: &str) -> String {
    format!("begin isolation level read committed {access}; {SETTINGS}")
}

/// Reads a counter from a signed `bigint` column. Null counts as 0.
pub(super) fn number(row: &Row, column: impl RowIndex + Display) -> u64 {
    row.get::<_, Option<i64>>(column).and_then(|number| number.try_into().ok()).unwrap_or(0)
}

pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("the engine refuses requests with larger numbers")
}
