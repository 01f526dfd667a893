//! Optimistic transactions, which take one round trip to the database.
//!
//! The store guesses the rows from its [`RowCache`], and decides the requests on that guess. Then
//! it sends the whole transaction at once. The database locks the high-water marks, and compares
//! every row on which a decision depends. If one differs, the changes have no effect, and the store
//! discards the responses. So a guess affects how long a transaction takes, but never its outcome.
//!
//! A wrong guess is no SQL error, because PostgreSQL would log each one.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::future::{join, join5};
use parking_lot::Mutex;
use tokio_postgres::{Error, Row};

use super::connection::{Session, begin_guess, signed};
use super::error::TransactionError;
use super::plan::{NeededRows, Plan, Step, StepResult};
use super::row_cache::{RowCache, summary};
use super::rows::{Columns, LockedRows, Marks, PageLimits, mark_row};
use super::transaction::{self, commit, read_stats};
use crate::rules::Request;

/// Like [`transaction::transact`], but tries guesses first.
pub(super) async fn transact(
    session: &Session,
    cache: &Mutex<RowCache>,
    steps: &[Step<'_>],
    limits: PageLimits,
) -> Result<Vec<StepResult>, TransactionError> {
    let needed = NeededRows::of(steps);
    let plan = match try_guesses(session, cache, (steps, &needed), limits).await? {
        Some(plan) => plan,
        None => transaction::transact(session, steps, limits).await?,
    };
    cache.lock().update(&needed, steps, &plan);
    Ok(plan.results)
}

/// Returns the plan that was committed. `None` if nothing was applied. The cache ends the loop
/// after a few wrong guesses.
async fn try_guesses<'a>(
    session: &Session,
    cache: &Mutex<RowCache>,
    (steps, needed): (&[Step<'a>], &NeededRows<'_>),
    limits: PageLimits,
) -> Result<Option<Plan<'a>>, TransactionError> {
    while let Some(mut plan) = plan(session, cache, steps, needed) {
        let columns = Columns::of(&plan.group);
        let (checked, pages) = join(
            check(session, steps, needed, &plan),
            commit(session, &columns, &plan.queries, limits),
        )
        .await;
        if let Ok(Some(Correction { state, marks, stats })) = checked {
            session.check_writable(&state)?;
            let may_help = cache.lock().correct(needed, &state, &LockedRows::new(&marks, &stats)?);
            if let Err(error) = pages {
                tracing::debug!(?error, "a transaction without changes has failed; retrying");
            } else if may_help {
                continue;
            }
            break;
        }
        plan.record(&session.identity.activity);
        checked
            .map_err(|it| TransactionError::from_statement_error(&it, TransactionError::unknown))?;
        plan.set_pages(steps, &pages?);
        return Ok(Some(plan));
    }
    Ok(None)
}

/// Decides the steps on a guess. `None` if they need a transaction that reads first. That includes
/// each error, because its cause may be out of date.
fn plan<'a>(
    session: &Session,
    cache: &Mutex<RowCache>,
    steps: &[Step<'a>],
    needed: &NeededRows<'_>,
) -> Option<Plan<'a>> {
    let is_local = |(it, _): &Step<'_>| matches!(it, Request::Write(..) | Request::Raise { .. });
    if session.holds_mark.load(Ordering::SeqCst) || !steps.iter().all(is_local) {
        return None;
    }
    let (state, rows) = cache.lock().guess(needed)?;
    session.check_writable(&state).ok()?;
    Plan::new(steps, state, rows, BTreeMap::new()).ok()
}

/// What the database has instead of a guess: the results of `state`, `correct_guess` and `stats`.
struct Correction {
    state: Row,
    marks: Vec<Row>,
    stats: Vec<Row>,
}

/// Begins the transaction, and has the database check the guess of a plan. Returns `None` if it is
/// right. The first poll sends all statements.
async fn check(
    session: &Session,
    steps: &[Step<'_>],
    needed: &NeededRows<'_>,
    Plan { state, group, .. }: &Plan<'_>,
) -> Result<Option<Correction>, Error> {
    let (client, sql, rows) = (&session.client, &session.sql, &group.base);
    let m: Marks<'_> = rows.records.iter().map(|(name, record)| mark_row(name, record)).collect();
    let new = Vec::from_iter(needed.resources.iter().filter(|it| !rows.records.contains_key(**it)));
    let stats = needed.each_value().map(|(resource, key)| rows.value(resource, key));
    let (versions, lengths): (Vec<_>, Vec<_>) =
        stats.map(|it| it.map(|it| (signed(it.version), signed(it.bytes))).unzip()).collect();
    let (old, old_tokens): (Vec<_>, Vec<_>) = steps
        .iter()
        .filter(|(it, _)| group.before.highest_prefix_floor.admit(it.token()).is_err())
        .map(|(it, _)| (it.resource(), signed(it.token().get())))
        .collect();
    let (of, keys) = &needed.values;
    let (begun, locked, state, marks, stats) = join5(
        begin_guess(client),
        client.execute(&sql.lock_guessed, &[&m.0, &m.1, &m.2, &m.3, &m.4, &new]),
        client.query_one(
            &sql.check_guess,
            &[&summary(state), &new, of, keys, &versions, &lengths, &old, &old_tokens],
        ),
        client.query(&sql.correct_guess, &[&needed.resources]),
        read_stats(session, needed),
    )
    .await;
    let (state, marks, stats) = (begun.and(locked).and(state)?, marks?, stats?);
    Ok((!state.get::<_, bool>("is_right")).then_some(Correction { state, marks, stats }))
}
