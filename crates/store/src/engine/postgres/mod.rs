//! The "postgres" engine: the data lives in a PostgreSQL database, and the store is stateless. So
//! any number of stores can serve one database.
//!
//! `crates/fence/postgresql` creates the tables. A transaction locks the high-water marks of
//! its resources, then [`crate::rules`] evaluates the requests, as for every engine. No decision
//! depends on data that another transaction could still change or lose:
//!
//! * A mark is locked before anything else is read, and each statement sees what was committed
//!   before it began.
//! * Retried writes and reads with a token lock the high-water mark as well. So their responses
//!   wait until the data that they depend on is durable.
//! * A commit has an unknown outcome until the synchronous standbys have confirmed it.
//!
//! Most transactions take one round trip, because the store decides on a [`guess`] of the rows,
//! which the database checks under the same locks.

mod connection;
mod connector;
mod error;
mod guess;
mod identity;
mod plan;
mod restore;
mod row_cache;
mod rows;
mod servers;
mod standbys;
mod statements;
mod tls;
mod transaction;
mod url;
mod writer;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join;
use leasehold_api::Problem;
use leasehold_limits::table::{STORE_PREFIX_BYTES, STORE_READS_WAITING};
use leasehold_limits::{FairSemaphore, Limit};
use leasehold_types::{BadField, ClusterId, Fault, FencingToken, Source};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tracing::warn;

use crate::engine::activity::Activity;
use crate::engine::health::Health;
use crate::engine::queue::{self, PendingOutcome, StreamState};
use crate::engine::{
    AnyError, Backup, Counters, Engine, Lookup, PostgresConfig, QuotaBasis, Sizes,
};
use crate::rules::allowance::KEY_OVERHEAD_BYTES;
use crate::rules::{Metadata, Page, Query, Request, RequestResult, RestoreProgress, check_cluster};
use connection::{Connection, number, signed};
use connector::Connector;
use error::TransactionError;
use plan::StepResult;
use restore::restore;
use row_cache::RowCache;
use rows::{WHOLE_PAGE, read_metadata, read_page};
use transaction::{
    BACKOFF, TRIES_MAX, WAIT_AFTER, busy, follow_allow_unreplicated, prune, transact, wait_for_mark,
};

/// Limit on concurrent reads, separately for those with and without a token. Each read uses its own
/// connection.
const READS_MAX: usize = 8;
/// How many times a failed read is retried, because a concurrent transaction may be the cause.
const READ_RETRIES_MAX: u32 = 5;
/// How many times `adopt` polls for older transactions to end: about five seconds in total.
const ADOPT_TRIES: u32 = 250;
/// How long table sizes are cached, because computing them scans every row.
const SIZES_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a stopping store waits for the last commits. They can wait forever if no standby
/// responds.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Postgres {
    connector: Connector,
    queue: queue::Sender,
    idle: Arc<Mutex<Vec<Connection>>>,
    cache: Arc<Mutex<RowCache>>,
    reads: FairSemaphore,
    /// Reads with a token have their own limit, because they may wait for a standby.
    fenced_reads: FairSemaphore,
    /// At most half of the reads with a token may wait for a locked high-water mark, so that reads
    /// of other resources continue.
    lock_waits: Arc<Semaphore>,
    sizes: Arc<tokio::sync::Mutex<Option<Totals>>>,
}

/// The result of the `sizes` statement, with the time, the number of resets and the newest
/// restore when it ran.
type Totals = (Instant, (u64, RestoreProgress), [u64; 4]);

/// Checks the `[postgres]` section, without a connection.
pub(crate) fn check(config: &PostgresConfig) -> Result<(), BadField> {
    servers::configure(config).map(drop)
}

/// Connects, checks that the database meets the store's requirements, and starts the writer.
pub(crate) async fn open(
    config: &PostgresConfig,
    queue_max: usize,
    health: &Health,
) -> Result<Arc<dyn Engine>, AnyError> {
    let connector = Connector::new(config)?;
    let first = connector.connect(None, true).await?;
    follow_allow_unreplicated(&first).await.map_err(Fault::from)?;
    let idle = Arc::new(Mutex::new(vec![first]));
    let (queue, jobs) = queue::channel(queue_max, health);
    let cache = Arc::default();
    writer::start(jobs, connector.clone(), Arc::clone(&cache));
    Ok(Arc::new(Postgres {
        connector,
        queue,
        idle,
        cache,
        reads: FairSemaphore::new(READS_MAX, STORE_READS_WAITING),
        fenced_reads: FairSemaphore::new(READS_MAX, STORE_READS_WAITING),
        lock_waits: Arc::new(Semaphore::new(READS_MAX / 2)),
        sizes: Arc::default(),
    }))
}

#[tonic::async_trait]
impl Engine for Postgres {
    fn database_id(&self) -> u64 {
        self.connector.identity.database_id()
    }

    async fn apply(&self, source: Source, request: Request) -> Result<RequestResult, Problem> {
        check_integer_range(&request)?;
        if let Request::Adopt { .. } | Request::LowerFloor(_) = request {
            let moved = self.run(source, true, |connection| move_floor(connection, request)).await;
            return moved.map_err(Fault::from)?;
        }
        if let Request::Counter(_) = request {
            let done = self.run(source, true, |it| async move { apply_alone(&it, &request).await });
            return done.await.map_err(Fault::from)?;
        }
        if let Request::Prune(step) = request {
            let pruned = self.run(source, true, |it| async move { prune(&it, &step).await }).await;
            return pruned.map_err(Fault::from)?.map(RequestResult::Prune);
        }
        if let Request::Restore(step) = request {
            let done = self.run(source, true, |it| async move { restore(&it, &step).await }).await;
            return Ok(done.map_err(Fault::from)??);
        }
        self.queue.call(source, request)?.outcome().await
    }

    async fn enqueue(
        &self,
        source: Source,
        request: Request,
        stream: &Arc<StreamState>,
    ) -> Result<PendingOutcome, Problem> {
        check_integer_range(&request)?;
        Ok(self.queue.stream(source, request, stream).await?)
    }

    async fn read(&self, source: Source, query: Arc<Query>) -> Result<Lookup, Problem> {
        if let Some(raise) = query.raise() {
            return self.raise_mark_and_read(source, raise, query).await.map(Lookup::Page);
        }
        let presented = query.cluster_id.clone();
        let read = self.run(source, false, |session| async move {
            let page = read_page(&session, &query, WHOLE_PAGE);
            let state = session.client.query_one(&session.sql.state, &[]);
            let (page, state) = session.read(try_join(page, state)).await?;
            session.identity.check(&state)?;
            Ok((page, read_metadata(&state)?.cluster_id))
        });
        let (page, pinned) = read.await.map_err(Fault::from)?;
        check_cluster(pinned.as_ref(), presented.as_ref())?;
        Ok(Lookup::Page(page))
    }

    /// Batch the reads, because separate transactions would each lock the high-water mark for a
    /// whole commit.
    async fn read_in_group(
        &self,
        source: Source,
        query: &Arc<Query>,
    ) -> Result<Option<Page>, Problem> {
        let Some(raise) = query.raise() else { return Ok(None) };
        check_integer_range(&raise)?;
        let (reply, page) = oneshot::channel();
        self.queue.call_and_read(source, raise, Some((query.clone(), reply)))?.outcome().await?;
        Ok(page.await.ok().filter(|page| !page.more || page.entries.len() == query.page_size))
    }

    async fn counters(&self, source: Source) -> Result<Counters, Fault> {
        let sizes = self.sizes.clone();
        let counters = self.run(source, false, move |connection| async move {
            let (client, sql) = (&connection.client, &connection.sql);
            let state = connection.read(client.query_one(&sql.state, &[])).await?;
            connection.identity.check(&state)?;
            let (state, store_id) = (read_metadata(&state)?, connection.identity.database_id());
            let mut sizes = sizes.lock().await;
            let [revision, resources, highest_token, keys] = match *sizes {
                // A reset or a restore invalidates the cache, because it can lower the highest
                // token.
                Some((at, changes, it))
                    if at.elapsed() < SIZES_CACHE_TTL
                        && changes == (state.resets, state.restore)
                        && state.cluster_id.is_some() =>
                {
                    it
                }
                _ => {
                    let row = connection.read(client.query_one(&sql.sizes, &[])).await?;
                    let found = [0, 1, 2, 3].map(|column: usize| number(&row, column));
                    sizes.insert((Instant::now(), (state.resets, state.restore), found)).2
                }
            };
            Ok(Counters {
                cluster_id: state.cluster_id,
                floor: state.floor,
                highest_prefix_floor: state.highest_prefix_floor,
                revision,
                resources,
                keys,
                highest_token,
                mark_resets: state.resets,
                store_id,
                commits: 0,
                restore: state.restore,
                counter: state.counter,
            })
        });
        Ok(counters.await?)
    }

    async fn probe(&self, source: Source, for_writes: bool) -> Result<Option<ClusterId>, Problem> {
        Ok(self.metadata(source, for_writes).await?.cluster_id)
    }

    async fn observe(&self) -> Result<Metadata, Problem> {
        self.metadata(Source::NODE, true).await
    }

    fn activity(&self) -> &Activity {
        &self.connector.identity.activity
    }

    async fn next_unused_mark(
        &self,
        after: String,
        floor: FencingToken,
    ) -> Result<Option<String>, Fault> {
        let found = self.run(Source::NODE, false, move |session| async move {
            let (client, sql, floor) = (&session.client, &session.sql, signed(floor.get()));
            let row =
                session.read(client.query_opt(&sql.next_unused_mark, &[&after, &floor])).await?;
            Ok(row.map(|row| row.get(0)))
        });
        Ok(found.await?)
    }

    async fn pruned_prefixes(&self, floor: FencingToken) -> Result<Vec<String>, Fault> {
        let found = self.run(Source::NODE, false, move |session| async move {
            let (client, sql, floor) = (&session.client, &session.sql, signed(floor.get()));
            let rows = session.read(client.query(&sql.pruned_prefixes, &[&floor])).await?;
            Ok(rows.iter().map(|row| row.get(0)).collect())
        });
        Ok(found.await?)
    }

    async fn sizes(
        &self,
        source: Source,
        (resource, key): (String, String),
        end: String,
    ) -> Result<Sizes, Fault> {
        let found = self.run(source, false, move |session| async move {
            let (client, sql, limit) = (&session.client, &session.sql, Sizes::KEYS_MAX as i64);
            let rows = session
                .read(client.query(&sql.key_sizes, &[&resource, &key, &end, &limit]))
                .await?;
            let keys: u64 = rows.iter().map(|row| number(row, 2)).sum();
            let last = rows.last().filter(|_| keys == Sizes::KEYS_MAX as u64);
            let size = |row| number(row, 3) + KEY_OVERHEAD_BYTES * number(row, 2);
            let resources = rows.iter().map(|row| (row.get(0), size(row))).collect();
            Ok(Sizes { resources, next: last.map(|row| (row.get(0), row.get(1))) })
        });
        Ok(found.await?)
    }

    /// A constant, because PostgreSQL does not tell a client its free space.
    fn default_quota(&self) -> Option<QuotaBasis> {
        Some(QuotaBasis::Fixed(STORE_PREFIX_BYTES.value as u64))
    }

    async fn limits(&self) -> Vec<(Limit, usize)> {
        vec![self.queue.usage()]
    }

    fn supports_backups(&self) -> bool {
        false
    }

    async fn backup(&self, _: Source) -> Result<Option<Backup>, Fault> {
        Ok(None)
    }

    async fn stop(&self) {
        if tokio::time::timeout(STOP_TIMEOUT, self.queue.close()).await.is_err() {
            warn!("the database does not respond; clients must retry their last writes");
        }
    }
}

impl Postgres {
    async fn metadata(&self, source: Source, for_writes: bool) -> Result<Metadata, Problem> {
        let cache = self.cache.clone();
        let read = self.run(source, for_writes, move |session| async move {
            let state = session.read(session.client.query_one(&session.sql.state, &[])).await?;
            match for_writes {
                true => {
                    session.check_writable(&state)?;
                    cache.lock().set_state(&state);
                }
                false => session.identity.check(&state)?,
            }
            Ok(read_metadata(&state)?)
        });
        Ok(read.await.map_err(Fault::from)?)
    }

    /// Raises the high-water mark and reads a large page, in its own transaction.
    async fn raise_mark_and_read(
        &self,
        source: Source,
        raise: Request,
        query: Arc<Query>,
    ) -> Result<Page, Problem> {
        let (mut errors, mut has_waited, began) = (0, false, Instant::now());
        for _ in 0..TRIES_MAX {
            let may_wait = began.elapsed() >= WAIT_AFTER && !has_waited;
            let wait = may_wait.then(|| self.lock_waits.clone().try_acquire_owned().ok()).flatten();
            has_waited |= wait.is_some();
            let (raise, query, cache) = (raise.clone(), query.clone(), self.cache.clone());
            let done = self.run(source, true, |connection| async move {
                if let Some(_permit) = wait {
                    wait_for_mark(&connection, raise.resource()).await?;
                }
                guess::transact(&connection, &cache, &[(&raise, Some(&query))], WHOLE_PAGE).await
            });
            match done.await {
                Ok(mut results) => match results.pop() {
                    Some(StepResult { page: Some(page), .. }) => return Ok(page),
                    Some(StepResult { outcome: Ok(Err(refusal)), .. }) => {
                        return Err(refusal.into());
                    }
                    _ => {}
                },
                Err(TransactionError::RolledBack(_)) if errors < READ_RETRIES_MAX => errors += 1,
                Err(lost) => return Err(Fault::from(lost).into()),
            }
            tokio::time::sleep(BACKOFF).await;
        }
        Err(busy().into())
    }

    /// Runs `work` on a connection, in its own task. A client can give up while a commit waits for
    /// a standby, but its connection must not be closed then: the server would keep its process,
    /// and repeated requests could exhaust its connection limit.
    async fn run<T: Send + 'static, F>(
        &self,
        source: Source,
        for_writes: bool,
        work: impl FnOnce(Connection) -> F + Send + 'static,
    ) -> Result<T, TransactionError>
    where
        F: Future<Output = Result<T, TransactionError>> + Send + 'static,
    {
        let permits = if for_writes { &self.fenced_reads } else { &self.reads };
        let permit = permits.acquire(source).await.map_err(TransactionError::Lost)?;
        let (connector, idle) = (self.connector.clone(), self.idle.clone());
        let done = tokio::spawn(async move {
            let (_permit, reused) = (permit, idle.lock().pop());
            let connection = connector.connect(reused, for_writes).await?;
            let done = connector.watch(&connection, work(connection.clone())).await;
            if !matches!(done, Err(TransactionError::Lost(_))) && connector.is_current(&connection)
            {
                idle.lock().push(connection);
            }
            done
        });
        done.await
            .unwrap_or_else(|_| Err(TransactionError::unknown("the store is stopping".into())))
    }
}

/// Applies a store-wide request, in a transaction of its own.
async fn apply_alone(
    connection: &Connection,
    request: &Request,
) -> Result<Result<RequestResult, Problem>, TransactionError> {
    let result = transact(connection, &[(request, None)], WHOLE_PAGE).await?.results.pop();
    let Some(Ok(outcome)) = result.map(|it| it.outcome) else { return Ok(Err(busy().into())) };
    Ok(outcome.map(RequestResult::Write).map_err(Problem::from))
}

/// Applies a request that moves the floor. New transactions see the new floor immediately. This
/// function waits for transactions that have read the old floor, without blocking new ones.
async fn move_floor(
    connection: Connection,
    request: Request,
) -> Result<Result<RequestResult, Problem>, TransactionError> {
    let outcome = apply_alone(&connection, &request).await?;
    let (client, sql) = (&connection.client, &connection.sql);
    let begun: Vec<String> = connection.read(client.query_one(&sql.writers, &[])).await?.get(0);
    for _ in 0..ADOPT_TRIES {
        if connection.read(client.query(&sql.still_open, &[&begun])).await?.is_empty() {
            return Ok(outcome);
        }
        tokio::time::sleep(10 * BACKOFF).await;
    }
    let why = "an older transaction is still open; end it, and retry the call";
    Err(TransactionError::not_applied(why.into()))
}

/// Refuses numbers that do not fit into a signed `bigint`. No cluster grants such tokens.
fn check_integer_range(request: &Request) -> Result<(), BadField> {
    for (field, number) in [("token", request.token().get()), ("sequence", request.sequence())] {
        if i64::try_from(number).is_err() {
            return Err(BadField::new(field, number.to_string(), "at most 9223372036854775807"));
        }
    }
    Ok(())
}
