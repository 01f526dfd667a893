//! Runs groups of requests in transactions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_util::{FutureExt, future};
use leasehold_api::Problem;
use leasehold_types::{ClusterId, Fault, with_causes};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Row};

use super::connection::{DEFAULT_ACCESS, SETTINGS, Session, begin, number, signed};
use super::error::{TransactionError, explain};
use super::plan::{NeededRows, Plan, Skip, Step, StepResult};
use super::rows::{
    Columns, LockedRows, PageLimits, WHOLE_PAGE, encode_counter, read_metadata, read_page,
};
use super::standbys::commit_durably;
use crate::engine::group::Group;
use crate::rules::{LowerFloor, Page, Prune, PruneResult, Query, Request, check_cluster, end_of};

/// How many times a request is tried while another transaction holds its resource. All tries
/// together take one to three seconds.
pub(super) const TRIES_MAX: u32 = 1_000;
pub(super) const BACKOFF: Duration = Duration::from_millis(2);
/// A write that finds its mark locked calls [`wait_for_mark`] after its first try, and then once
/// per this many tries.
pub(super) const TRIES_BETWEEN_WAITS: u32 = 25;
/// A request also calls [`wait_for_mark`] after it has tried for this long.
pub(super) const WAIT_AFTER: Duration = Duration::from_millis(100);

/// The fault after [`TRIES_MAX`] tries.
pub(super) fn busy() -> Fault {
    let why = "another transaction holds the resource; retry, or end that transaction (see \
               pg_stat_activity)";
    Fault::DatabaseUnavailable { why: why.into() }
}

/// Waits a few seconds in the database's queue for the lock on a high-water mark. If the result is
/// true, the connection holds the lock, and the next [`transact`] continues this transaction.
///
/// With retries alone, a request could starve, because an old holder can lock the mark again right
/// after each commit.
pub(super) async fn wait_for_mark(
    session: &Session,
    resource: &str,
) -> Result<bool, TransactionError> {
    let client = &session.client;
    let lost = |error: Error| TransactionError::not_applied(explain(&error));
    let limits = "set local lock_timeout = 0; set local statement_timeout = '2s'";
    future::try_join(begin(client, DEFAULT_ACCESS), client.batch_execute(limits))
        .await
        .map_err(lost)?;
    let is_locked = match lock_mark(session, resource).await {
        Err(error) if error.code() == Some(&SqlState::QUERY_CANCELED) => false,
        exists => exists.map_err(lost)?,
    };
    // SETTINGS restores the time limits, because a timeout must not cancel the commit.
    client.batch_execute(if is_locked { SETTINGS } else { "rollback" }).await.map_err(lost)?;
    session.holds_mark.store(is_locked, Ordering::SeqCst);
    Ok(is_locked)
}

/// Returns false if the resource has no high-water mark.
async fn lock_mark(Session { client, sql, .. }: &Session, resource: &str) -> Result<bool, Error> {
    if client.execute(&sql.lock_one, &[&resource]).await? == 1 {
        return Ok(true);
    }
    // A newly inserted high-water mark is invisible until its transaction commits.
    client.execute(&sql.lock_name, &[&resource]).await?;
    Ok(client.execute(&sql.lock_one, &[&resource]).await? == 1)
}

/// Applies requests in one transaction, which locks and reads their rows before it decides.
/// Requests with a read must come last. The connection can be used again, unless the error is
/// [`TransactionError::Lost`].
pub(super) async fn transact<'a>(
    session: &Session,
    steps: &[Step<'a>],
    limits: PageLimits,
) -> Result<Plan<'a>, TransactionError> {
    let done = attempt(session, steps, limits).await;
    if let Err(TransactionError::RolledBack(_)) = done {
        let ended = session.client.batch_execute("rollback").await;
        ended.map_err(|error| TransactionError::not_applied(with_causes(&error)))?;
    }
    done
}

async fn attempt<'a>(
    session: &Session,
    steps: &[Step<'a>],
    limits: PageLimits,
) -> Result<Plan<'a>, TransactionError> {
    let mut plan = lock(session, steps).await?;
    // A store-wide request has a transaction of its own.
    let is_accepted = matches!(plan.results[..], [StepResult { outcome: Ok(Ok(_)), .. }]);
    let only = steps.first().map(|(request, _)| *request).filter(|_| is_accepted);
    if !write_metadata(session, &plan.group, only).await.map_err(not_applied)? {
        return Err(TransactionError::RolledBack("conflict with another store".into()));
    }
    let pages = commit(session, &Columns::of(&plan.group), &plan.queries, limits).await;
    plan.record(&session.identity.activity);
    plan.set_pages(steps, &pages?);
    Ok(plan)
}

/// Begins the transaction, locks the resources, reads what the rules need, and decides.
async fn lock<'a>(session: &Session, steps: &[Step<'a>]) -> Result<Plan<'a>, TransactionError> {
    let (client, sql, needed) = (&session.client, &session.sql, NeededRows::of(steps));
    let resources = &needed.resources;
    // The statements are pipelined: sent together and run in order.
    let (begun, marks, state, stats) = future::join4(
        async {
            match session.holds_mark.swap(false, Ordering::SeqCst) {
                true => Ok(()),
                false => begin(client, DEFAULT_ACCESS).await,
            }
        },
        client.query(&sql.lock, &[resources]),
        client.query_one(&sql.state, &[]),
        read_stats(session, &needed),
    )
    .await;
    let (marks, mut state) = (begun.and(marks).map_err(not_applied)?, state.map_err(not_applied)?);
    session.check_writable(&state)?;
    let mut rows = LockedRows::new(&marks, &stats.map_err(not_applied)?)?;
    let new = Vec::from_iter(resources.iter().filter(|name| !rows.records.contains_key(**name)));
    let mut skips = BTreeMap::new();
    if !new.is_empty() {
        // The state is read again, because a prune may have deleted one of these high-water marks
        // since.
        let (locked, known, again) = future::join3(
            client.query(&sql.locked_names, &[&new]),
            client.query(&sql.known, &[&new]),
            client.query_one(&sql.state, &[]),
        )
        .await;
        let busy = locked.map_err(not_applied)?.into_iter().chain(known.map_err(not_applied)?);
        skips.extend(busy.map(|row| (row.get(0), Skip::Busy)));
        state = again.map_err(not_applied)?;
    }
    rows.is_restored = state.get("is_restored");
    if let Some(oldest) = steps.iter().map(|(request, _)| request.token()).min()
        && read_metadata(&state)?.highest_prefix_floor.admit(oldest).is_err()
    {
        let floors = client.query(&sql.floors, &[resources, &signed(oldest.get())]).await;
        rows.set_floors(&floors.map_err(not_applied)?);
    }
    Ok(Plan::new(steps, state, rows, skips)?)
}

/// Runs the `stats` statement, if any value is needed.
pub(super) async fn read_stats(
    Session { client, sql, .. }: &Session,
    NeededRows { values: (resources, keys), .. }: &NeededRows<'_>,
) -> Result<Vec<Row>, Error> {
    if keys.is_empty() {
        Ok(Vec::new())
    } else {
        client.query(&sql.stats, &[resources, keys]).await
    }
}

/// Runs one step of a prune, in its own transaction. After an error, the connection must be closed.
pub(super) async fn prune(
    session: &Session,
    Prune { prefix, floor, cluster_id, after }: &Prune,
) -> Result<Result<PruneResult, Problem>, TransactionError> {
    let (client, sql) = (&session.client, &session.sql);
    let failed = |error: Error| TransactionError::not_applied(explain(&error));
    // Writes do not wait for this transaction, so it can wait longer for another prune.
    let settings = "set local lock_timeout = '2s'; set local leasehold.is_pruning = on";
    let store = future::try_join4(
        begin(client, DEFAULT_ACCESS),
        client.batch_execute(settings),
        client.query_one(&sql.lock_store, &[]),
        client.query_one(&sql.state, &[]),
    );
    let ((), (), store, state) = store.await.map_err(failed)?;
    session.identity.check(&state)?;
    if let Err(refusal) =
        check_cluster(read_metadata(&state)?.cluster_id.as_ref(), Some(cluster_id))
    {
        return client
            .batch_execute("rollback")
            .await
            .map(|()| Err(refusal.into()))
            .map_err(failed);
    }
    if !store.get::<_, bool>(0) {
        let why = "leasehold.fence() is from an older version, which would accept old tokens after \
                   a prune: run `leasehold data install-sql URL` as its owner";
        return Err(TransactionError::not_applied(why.into()));
    }
    let (end, floor, limit) = (end_of(prefix), signed(floor.get()), Prune::MARKS_MAX as i64);
    let names = |rows: Vec<Row>| Vec::from_iter(rows.iter().map(|row| row.get::<_, String>(0)));
    let pruned = async {
        client.execute(&sql.raise_prefix_floor, &[prefix, &end, &floor]).await?;
        let examined = names(client.query(&sql.examine, &[prefix, after, &end, &limit]).await?);
        // Locks and deletes in separate statements, because only a statement that starts after the
        // lock sees all values of these resources.
        let old = names(client.query(&sql.lock_old, &[&examined, &floor]).await?);
        let deleted = number(&client.query_one(&sql.delete_marks, &[&old]).await?, 0);
        Ok(PruneResult::new(&examined, deleted as usize))
    };
    let pruned = pruned.await.map_err(failed)?;
    commit(session, &Columns::default(), &[], WHOLE_PAGE).await.map(|_| Ok(pruned))
}

/// Writes the changes that concern the whole store. Returns false if another store has changed the
/// same field meanwhile.
async fn write_metadata(
    Session { client, sql, allow_unreplicated, .. }: &Session,
    Group { base, before, metadata, resets, skips_revisions, .. }: &Group<LockedRows>,
    accepted: Option<&Request>,
) -> Result<bool, Error> {
    // This check comes first, because a rollback does not undo a change of the floor's sequence.
    let (from, to) = (signed(before.resets), signed(metadata.resets));
    if from != to && client.execute(&sql.set_resets, &[&to, &from]).await? == 0 {
        return Ok(false);
    }
    // Comes before the other statements, so that an `adopt` waits for a step of the counter.
    let is_step = matches!(accepted, Some(Request::Counter(_)));
    if is_step || metadata.counter != before.counter {
        let (to, from) = (encode_counter(metadata.counter), encode_counter(before.counter));
        if client.execute(&sql.set_counter, &[&to, &is_step.then_some(from)]).await? == 0 {
            return Ok(false);
        }
    }
    if *skips_revisions || base.is_restored && accepted.is_some() {
        client.execute(&sql.after_restore, &[]).await?;
    }
    match accepted {
        Some(Request::Counter(change)) if change.to.is_none() => {
            client.execute(&sql.unbind, &[]).await?;
        }
        // A repeated `adopt` rewrites the unchanged row, because a commit waits for the standby
        // only if it has written something.
        Some(Request::Adopt { .. }) => {
            let [from, to] =
                [before, metadata].map(|it| it.cluster_id.as_ref().map(ClusterId::as_str));
            if client.execute(&sql.set_cluster, &[&to, &from, &base.is_restored]).await? == 0 {
                return Ok(false);
            }
            if metadata.floor != before.floor {
                client.execute(&sql.raise_floor, &[&signed(metadata.floor.get())]).await?;
            }
            client.execute(&sql.bind, &[allow_unreplicated]).await?;
        }
        Some(Request::LowerFloor(LowerFloor { from, to, .. })) => {
            client.execute(&sql.lower_floors, &[&signed(from.get()), &signed(to.get())]).await?;
            client.execute(&sql.lower_horizon, &[&signed(to.get())]).await?;
        }
        _ => {}
    }
    for (resource, token) in resets {
        client.execute(&sql.lower_tokens, &[resource, &signed(*token)]).await?;
        client.execute(&sql.lower_horizon, &[&signed(*token)]).await?;
    }
    Ok(true)
}

/// Makes the binding follow the setting `postgres.allow_unreplicated`, which may have changed since
/// `adopt`.
pub(super) async fn follow_allow_unreplicated(session: &Session) -> Result<(), TransactionError> {
    let Session { client, sql, allow_unreplicated, .. } = session;
    let changed = async {
        begin(client, DEFAULT_ACCESS).await?;
        client.batch_execute("set local lock_timeout = '2s'").await?;
        client.execute(&sql.follow_allow_unreplicated, &[allow_unreplicated]).await?;
        client.batch_execute("commit").await
    };
    changed.await.map_err(|error| TransactionError::not_applied(explain(&error)))
}

/// Writes the rows, reads the pages, and commits. The first poll sends all statements.
pub(super) async fn commit(
    session: &Session,
    columns: &Columns<'_>,
    queries: &[&Query],
    limits: PageLimits,
) -> Result<Vec<Page>, TransactionError> {
    // The first poll of each future sends its statement, which must come before the commit.
    // `join_all` does not promise to poll many futures at once.
    let mut reads = Vec::from_iter(
        queries.iter().map(|query| Box::pin(future::maybe_done(read_page(session, query, limits)))),
    );
    let all_read = future::poll_fn(|context| {
        let pending =
            reads.iter_mut().map(|read| read.poll_unpin(context)).filter(Poll::is_pending);
        if pending.count() == 0 { Poll::Ready(()) } else { Poll::Pending }
    });
    let (written, (), committed) =
        future::join3(columns.write(session), all_read, commit_durably(session)).await;
    let pages = reads.iter_mut().filter_map(|read| read.as_mut().take_output());
    let pages = written.and(pages.collect());
    let pages = pages
        .map_err(|it| TransactionError::from_statement_error(&it, TransactionError::unknown))?;
    committed.map(|()| pages)
}

fn not_applied(error: Error) -> TransactionError {
    TransactionError::from_statement_error(&error, TransactionError::not_applied)
}
