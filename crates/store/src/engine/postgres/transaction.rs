//! Runs groups of requests in transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future;
use leasehold_types::{ClusterId, Fault, with_causes};
use tokio_postgres::Error;
use tokio_postgres::error::{Severity, SqlState};

use super::connector::{Link, OpenError, SETTINGS, begin, explain};
use super::reads::{PageAndMark, Range};
use super::rows::{GlobalChange, Group, needs_stat, signed};
use crate::fault::StorageFault;
use crate::rules::{Outcome, Request};

/// Why no request of a transaction has an outcome.
#[derive(Debug)]
pub(super) enum TransactionError {
    /// The database has refused the transaction. Nothing was applied. Another transaction can be
    /// the cause, or one of the requests.
    RolledBack(String),
    /// The connection cannot be used any more.
    Lost(Fault),
}

/// The outcome of a request, or why the transaction left it out.
pub(super) type Tried = Result<Outcome, NotTried>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotTried {
    /// Another transaction holds the resource.
    Busy,
    /// The transaction was too large already.
    NoRoom,
}

pub(super) const BUSY: &str = "another transaction holds the resource; try again, or end that transaction (see pg_stat_activity)";
/// How often a request is tried while another transaction holds its resource. This takes one to
/// three seconds.
pub(super) const TRIES_MAX: u32 = 1_000;
pub(super) const PAUSE: Duration = Duration::from_millis(2);
/// A request uses [`wait_for_mark`] after this many tries or, if the database is slow, after this
/// time.
pub(super) const TRIES_BEFORE_WAIT: u32 = 25;
pub(super) const WAIT_AFTER: Duration = Duration::from_millis(100);

/// Waits a few seconds in the database's queue for the lock on a mark. If the result is true, the
/// connection holds the lock, and the next [`transact`] continues this transaction.
///
/// Retries alone can starve, because an old holder can begin each transaction just after the
/// previous one.
pub(super) async fn wait_for_mark(link: &Link, resource: &str) -> Result<bool, TransactionError> {
    let lost = |error: Error| TransactionError::not_applied(explain(&error));
    let limits =
        link.client.batch_execute("set local lock_timeout = 0; set local statement_timeout = '2s'");
    future::try_join(begin(&link.client, "read write"), limits).await.map_err(lost)?;
    let is_locked = match lock_mark(link, resource).await {
        Ok(exists) => exists,
        Err(error) if error.code() == Some(&SqlState::QUERY_CANCELED) => false,
        Err(error) => return Err(lost(error)),
    };
    // SETTINGS restores the time limits, because a timeout must not cancel the commit.
    link.client.batch_execute(if is_locked { SETTINGS } else { "rollback" }).await.map_err(lost)?;
    link.holds_mark.store(is_locked, Ordering::SeqCst);
    Ok(is_locked)
}

/// Returns false if the resource has no mark.
async fn lock_mark(link: &Link, resource: &str) -> Result<bool, Error> {
    if link.client.execute(&link.sql.lock_one, &[&resource]).await? == 1 {
        return Ok(true);
    }
    // A first mark is invisible until its transaction commits.
    link.client.execute(&link.sql.lock_name, &[&resource]).await?;
    Ok(link.client.execute(&link.sql.lock_one, &[&resource]).await? == 1)
}

/// Applies requests in one transaction, and returns the outcome of each. Also reads a range, if all
/// were accepted. The connection can be used again, unless the error is [`TransactionError::Lost`].
pub(super) async fn transact(
    link: &Link,
    requests: &[&Request],
    range: Option<&Range>,
) -> Result<(Vec<Tried>, Option<PageAndMark>), TransactionError> {
    let done = attempt(link, requests, range).await;
    if let Err(TransactionError::RolledBack(_)) = done {
        let ended = link.client.batch_execute("rollback").await;
        ended.map_err(|error| TransactionError::not_applied(with_causes(&error)))?;
    }
    done
}

async fn attempt(
    link: &Link,
    requests: &[&Request],
    range: Option<&Range>,
) -> Result<(Vec<Tried>, Option<PageAndMark>), TransactionError> {
    let not_applied = |error: Error| error_of(&error, TransactionError::not_applied);
    let resources: BTreeSet<_> = requests.iter().map(|request| request.resource()).collect();
    let resources: Vec<_> = resources.into_iter().filter(|name| !name.is_empty()).collect();
    let (mut of, mut keys) = (Vec::new(), Vec::new());
    for request in requests {
        let Request::Write(write) = request else { continue };
        for mutation in write.mutations.iter().filter(|mutation| needs_stat(mutation)) {
            of.push(request.resource());
            keys.push(mutation.key.as_str());
        }
    }
    // They are sent at once, and run one after the other.
    let (begun, locked, state, stats) = future::join4(
        async {
            match link.holds_mark.swap(false, Ordering::SeqCst) {
                true => Ok(()),
                false => begin(&link.client, "read write").await,
            }
        },
        link.client.query(&link.sql.lock, &[&resources]),
        link.client.query_one(&link.sql.state, &[]),
        async {
            match keys.is_empty() {
                true => Ok(Vec::new()),
                false => link.client.query(&link.sql.stats, &[&of, &keys]).await,
            }
        },
    )
    .await;
    begun.map_err(not_applied)?;
    let (locked, state) = (locked.map_err(not_applied)?, state.map_err(not_applied)?);
    if !link.waits_for_standby(state.get("standbys")) {
        return Err(OpenError::Single.into());
    }
    let damaged = |fault: StorageFault| TransactionError::RolledBack(with_causes(&fault));
    let mut group = Group::new(&state, &locked, &stats.map_err(not_applied)?).map_err(damaged)?;
    let missing: Vec<_> = resources.into_iter().filter(|name| !group.knows(name)).collect();
    let mut left_out = BTreeMap::new();
    if !missing.is_empty() {
        let (locked, known) = future::join(
            link.client.query(&link.sql.locked_names, &[&missing]),
            link.client.query(&link.sql.known, &[&missing]),
        )
        .await;
        for busy in [locked.map_err(not_applied)?, known.map_err(not_applied)?].iter().flatten() {
            left_out.insert(busy.get::<_, String>(0), NotTried::Busy);
        }
    }

    let mut outcomes = Vec::new();
    for request in requests {
        let resource = request.resource();
        if !group.has_room_for(request) {
            // The later requests of this resource, too, so that they keep their order.
            left_out.entry(resource.to_owned()).or_insert(NotTried::NoRoom);
        }
        outcomes.push(match left_out.get(resource) {
            Some(why) => Err(*why),
            None => Ok(group.apply(request).map_err(damaged)?),
        });
    }
    for change in &group.global_changes {
        write_global(link, change).await?;
    }
    let rows = group.rows();
    rows.write_rare(link).await.map_err(not_applied)?;
    let accepted = outcomes.iter().all(|outcome| matches!(outcome, Ok(Ok(_))));
    let warnings = link.warnings.load(Ordering::SeqCst);
    let (written, found, committed, standbys) = future::join4(
        rows.write(link),
        async {
            match range.filter(|_| accepted) {
                Some(range) => range.read(link).await.map(Some),
                None => Ok(None),
            }
        },
        link.client.batch_execute("commit"),
        // If an operator empties this setting, PostgreSQL ends the wait for a standby without a
        // warning. So it is read again, in a message of its own, because a server process reloads
        // its settings only between two messages.
        link.client.query_one(&link.sql.standbys, &[]),
    )
    .await;
    let unknown = |error: Error| error_of(&error, TransactionError::unknown);
    written.map_err(unknown)?;
    let found = found.map_err(unknown)?;
    let standbys = committed.and(standbys);
    let standbys = standbys.map_err(|error| TransactionError::unknown(explain(&error)))?;
    let is_safe = link.waits_for_standby(standbys.get(0));
    if !is_safe || link.warnings.load(Ordering::SeqCst) != warnings {
        let why = "the database has committed it, but perhaps no standby has it; see its log";
        return Err(TransactionError::unknown(why.into()));
    }
    Ok((outcomes, found))
}

async fn write_global(link: &Link, change: &GlobalChange) -> Result<(), TransactionError> {
    let (client, sql) = (&link.client, &link.sql);
    let changed = match change {
        GlobalChange::Cluster { from, to } => {
            let (from, to) = (from.as_ref().map(ClusterId::as_str), to.as_str());
            client.execute(&sql.set_cluster, &[&to, &from]).await
        }
        GlobalChange::Floor(floor) => {
            client.execute(&sql.raise_floor, &[&signed(floor.get())]).await
        }
        GlobalChange::Reset { resource, to, resets } => {
            let lowered = client.execute(&sql.lower_tokens, &[resource, &signed(*to)]).await;
            match lowered {
                Ok(_) => client.execute(&sql.set_resets, &[&signed(*resets)]).await,
                failed => failed,
            }
        }
    };
    match changed {
        Ok(0) => Err(TransactionError::RolledBack("another store was faster".into())),
        Ok(_) => Ok(()),
        Err(error) => Err(error_of(&error, TransactionError::not_applied)),
    }
}

impl TransactionError {
    pub(super) fn not_applied(why: String) -> Self {
        Self::Lost(Fault::Database { why })
    }

    pub(super) fn unknown(why: String) -> Self {
        Self::Lost(Fault::OutcomeUnknown { why })
    }
}

impl From<OpenError> for TransactionError {
    fn from(error: OpenError) -> Self {
        Self::Lost(error.into())
    }
}

impl From<TransactionError> for Fault {
    fn from(error: TransactionError) -> Self {
        match error {
            TransactionError::RolledBack(why) => Self::Database { why },
            TransactionError::Lost(fault) => fault,
        }
    }
}

/// For errors of statements before the commit. One that does not end the connection undoes the
/// transaction, even if the commit was sent already.
fn error_of(error: &Error, lost: fn(String) -> TransactionError) -> TransactionError {
    let severity = error.as_db_error().and_then(|error| error.parsed_severity());
    let why = format!("the database failed: {}", explain(error));
    if severity == Some(Severity::Error) { TransactionError::RolledBack(why) } else { lost(why) }
}
