//! Reads. Those without a token see what is committed. Those with a token raise the mark first.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_api::Problem;
use leasehold_fence::{Floor, Mark};
use leasehold_limits::table::STORE_READS_WAITING;
use leasehold_limits::{FairSemaphore, Permit};
use leasehold_types::{CheckedStoreList, ClusterId, Fault, KEY_BYTES_MAX, PAGE_BYTES_MAX, Source};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_postgres::Error;

use super::connector::{Connector, Link, OpenError};
use super::rows::number;
use super::transaction::{
    BUSY, PAUSE, TRIES_MAX, TransactionError, WAIT_AFTER, transact, wait_for_mark,
};
use crate::engine::redb::snapshot::{Counters, Entry, Page};
use crate::rules::{Request, pass_cluster};
use crate::store::Read;

/// Limit on concurrent reads of each kind. Each has a connection.
const READS_MAX: usize = 8;
/// How often a read is tried again after the database has refused it. Another transaction can be
/// the reason.
const ERRORS_MAX: u32 = 5;
/// How often a call looks whether older transactions have ended. This takes about five seconds.
const ADOPT_TRIES: u32 = 250;
/// For how long the sizes of the tables are kept. They are counted row by row.
const SIZES_KEPT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Reads(Arc<Shared>);

struct Shared {
    connector: Connector,
    idle: Mutex<Vec<Link>>,
    reads: FairSemaphore,
    /// Reads with a token have their own limit, because they may wait for a standby.
    fenced_reads: FairSemaphore,
    /// Half of these reads may wait for a locked mark, so that reads of other resources go on.
    lock_waits: Arc<Semaphore>,
    /// With the time and the number of resets at which they were counted.
    sizes: tokio::sync::Mutex<Option<(Instant, u64, [u64; 4])>>,
}

impl std::fmt::Debug for Reads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reads").field(&self.0.connector).finish()
    }
}

/// Some keys of a resource, in their order.
#[derive(Clone, Debug)]
pub(crate) struct Range {
    resource: String,
    from: String,
    after: String,
    end: String,
    page_size: usize,
}

/// What was read, with the mark and the cluster at that time.
pub(crate) struct PageAndMark {
    page: Page,
    mark: Mark,
    cluster_id: Option<String>,
}

impl Range {
    pub(crate) fn of_key(resource: &str, key: &str) -> Self {
        // No key has control characters, so none lies between.
        let (from, end) = (key.to_owned(), format!("{key}\u{1}"));
        Self { resource: resource.to_owned(), from, after: String::new(), end, page_size: 1 }
    }

    pub(crate) fn of_page(ask: &CheckedStoreList) -> Self {
        // PostgreSQL has no such character in texts, and no key has a control character.
        let without_nul = |text: &str| text.replace('\0', "\u{1}");
        let prefix = without_nul(&ask.prefix);
        Self {
            resource: ask.resource.to_string(),
            from: prefix.clone(),
            after: without_nul(ask.after.as_deref().unwrap_or_default()),
            end: end_of(&prefix),
            page_size: ask.page_size,
        }
    }

    pub(super) async fn read(&self, link: &Link) -> Result<PageAndMark, Error> {
        let Self { resource, from, after, end, page_size } = self;
        // One more shows whether the page is the last one.
        let (limit, bytes) = (*page_size as i64 + 1, PAGE_BYTES_MAX as i64);
        let wanted: [&(dyn tokio_postgres::types::ToSql + Sync); 6] =
            [resource, from, after, end, &limit, &bytes];
        let rows = link.client.query(&link.sql.read, &wanted).await?;
        let Some(first) = rows.first() else {
            return Ok(PageAndMark { page: Page::default(), mark: Mark::NONE, cluster_id: None });
        };
        let mark = Mark::from_parts(
            first.get::<_, Option<i64>>(1).map_or(0, i64::unsigned_abs),
            first.get::<_, Option<i64>>(2).map_or(0, i64::unsigned_abs),
        );
        let mut found = PageAndMark {
            page: Page::default(),
            mark: mark.unwrap_or(Mark::NONE),
            cluster_id: first.get(0),
        };
        for row in &rows {
            let Some(key) = row.get::<_, Option<String>>(3) else { break };
            let value: Option<&[u8]> = row.get(6);
            let (Some(value), true) = (value, found.page.entries.len() < *page_size) else {
                found.page.more = true;
                break;
            };
            let (version, token) =
                (row.get::<_, i64>(4).unsigned_abs(), row.get::<_, i64>(5).unsigned_abs());
            let value = bytes::Bytes::copy_from_slice(value);
            found.page.entries.push(Entry { key, value, version, token });
        }
        Ok(found)
    }
}

/// A text after all keys with this prefix, and before all others that come after them.
fn end_of(prefix: &str) -> String {
    let mut end = prefix.to_owned();
    while let Some(last) = end.pop() {
        // The range leaves out the numbers that are no characters.
        if let Some(next) = (last..=char::MAX).nth(1) {
            end.push(next);
            return end;
        }
    }
    char::MAX.to_string().repeat(KEY_BYTES_MAX / char::MAX.len_utf8() + 1)
}

impl Reads {
    /// Connects, to see whether the database is fit for the store.
    pub(crate) async fn open(connector: Connector) -> Result<Self, OpenError> {
        let idle = Mutex::new(vec![connector.connect(true).await?]);
        let turns = || FairSemaphore::new(READS_MAX, STORE_READS_WAITING);
        let (reads, fenced_reads) = (turns(), turns());
        Ok(Self(Arc::new(Shared {
            connector,
            idle,
            reads,
            fenced_reads,
            lock_waits: Arc::new(Semaphore::new(READS_MAX / 2)),
            sizes: Default::default(),
        })))
    }

    /// Reads without a token.
    pub(crate) async fn read(
        &self,
        source: Source,
        range: Range,
        cluster_id: Option<&ClusterId>,
    ) -> Result<Read<Page>, Problem> {
        let turn = self.0.reads.acquire(source).await?;
        let found = self
            .run(turn, false, move |link| async move { link.read(range.read(link)).await }.boxed());
        let PageAndMark { page, mark, cluster_id: pinned } = found.await.map_err(Fault::from)?;
        let pinned = pinned.and_then(|id| ClusterId::new(&id).ok());
        pass_cluster(pinned.as_ref(), cluster_id)?;
        Ok(Read { found: page, mark })
    }

    /// Raises the mark with `raise`, then reads.
    pub(crate) async fn raise_and_read(
        &self,
        source: Source,
        raise: Request,
        range: Range,
    ) -> Result<Read<Page>, Problem> {
        let (raise, range) = (Arc::new(raise), Arc::new(range));
        let (mut errors, mut has_waited, began) = (0, false, Instant::now());
        for _ in 0..TRIES_MAX {
            let may_wait = began.elapsed() >= WAIT_AFTER && !has_waited;
            let wait =
                may_wait.then(|| self.0.lock_waits.clone().try_acquire_owned().ok()).flatten();
            has_waited |= wait.is_some();
            let turn = self.0.fenced_reads.acquire(source).await?;
            let (raise, range) = (raise.clone(), range.clone());
            let done = self.run(turn, true, move |link| {
                async move {
                    if let Some(_permit) = wait {
                        wait_for_mark(link, raise.resource()).await?;
                    }
                    transact(link, &[&raise], Some(&range)).await
                }
                .boxed()
            });
            match done.await {
                Ok((mut outcomes, found)) => match (outcomes.pop(), found) {
                    (Some(Ok(Ok(written))), Some(found)) => {
                        return Ok(Read { found: found.page, mark: written.mark });
                    }
                    (Some(Ok(Err(refusal))), _) => return Err(refusal.into()),
                    _ => {}
                },
                Err(TransactionError::RolledBack(_)) if errors < ERRORS_MAX => errors += 1,
                Err(lost) => return Err(Fault::from(lost).into()),
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(Fault::Database { why: BUSY.into() }.into())
    }

    /// Makes the store follow another cluster. New transactions see the new floor at once. This
    /// waits for those that have read the old one, without holding up others.
    pub(crate) async fn adopt(&self, source: Source, adopt: Request) -> Result<(), Problem> {
        let turn = self.0.fenced_reads.acquire(source).await?;
        let done = self.run(turn, true, move |link| {
            async move {
                transact(link, &[&adopt], None).await?;
                let (client, sql) = (&link.client, &link.sql);
                let begun = link.read(client.query_one(&sql.writers, &[])).await?;
                let begun: Vec<String> = begun.get(0);
                for _ in 0..ADOPT_TRIES {
                    let open = link.read(client.query(&sql.still_open, &[&begun])).await?;
                    if open.is_empty() {
                        return Ok(());
                    }
                    tokio::time::sleep(10 * PAUSE).await;
                }
                let why = "a transaction that has begun before is still open; end it, and repeat the call";
                Err(TransactionError::not_applied(why.into()))
            }
            .boxed()
        });
        Ok(done.await.map_err(Fault::from)?)
    }

    pub(crate) async fn counters(&self, source: Source) -> Result<Counters, Problem> {
        let turn = self.0.reads.acquire(source).await?;
        let shared = self.0.clone();
        let (state, [revision, resources, highest_token, keys]) = self
            .run(turn, false, move |link| {
                async move {
                    let (client, sql) = (&link.client, &link.sql);
                    let state = link.read(client.query_one(&sql.state, &[])).await?;
                    let mut sizes = shared.sizes.lock().await;
                    // A reset can lower the highest token.
                    let resets = number(&state, "resets");
                    if let Some((since, resets_then, known)) = *sizes
                        && since.elapsed() < SIZES_KEPT
                        && resets_then == resets
                    {
                        return Ok((state, known));
                    }
                    let row = link.read(client.query_one(&sql.sizes, &[])).await?;
                    let found = [0, 1, 2, 3].map(|column| row.get::<_, i64>(column).unsigned_abs());
                    *sizes = Some((Instant::now(), resets, found));
                    Ok((state, found))
                }
                .boxed()
            })
            .await
            .map_err(Fault::from)?;
        let cluster_id: Option<String> = state.get("cluster_id");
        Ok(Counters {
            cluster_id: cluster_id.and_then(|id| ClusterId::new(&id).ok()),
            floor: Floor::new(number(&state, "floor")),
            revision,
            resources,
            keys,
            highest_token,
            mark_resets: number(&state, "resets"),
            store_id: self.0.connector.database_id(),
            commits: 0,
        })
    }

    /// Does something on a connection, in a task of its own. A caller can give up while a commit
    /// waits for a standby, but its connection must not be closed then: the server would keep its
    /// process, and repeated requests could use up all of them.
    async fn run<T: Send + 'static>(
        &self,
        turn: Permit,
        for_writes: bool,
        work: impl for<'a> FnOnce(&'a Link) -> BoxFuture<'a, Result<T, TransactionError>>
        + Send
        + 'static,
    ) -> Result<T, TransactionError> {
        let shared = self.0.clone();
        let done = tokio::spawn(async move {
            let _turn = turn;
            let idle = shared.idle.lock().pop().filter(|link| shared.connector.is_current(link));
            let link = match idle {
                Some(link) => link,
                None => shared.connector.connect(for_writes).await?,
            };
            let done = shared.connector.watch(&link, work(&link)).await;
            if !matches!(done, Err(TransactionError::Lost(_))) && shared.connector.is_current(&link)
            {
                shared.idle.lock().push(link);
            }
            done
        });
        done.await
            .unwrap_or_else(|_| Err(TransactionError::unknown("the store is stopping".into())))
    }
}

#[cfg(test)]
mod tests {
    use super::end_of;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        assert_eq!(end_of("jobs/"), "jobs0");
        assert_eq!(end_of("a\u{d7ff}"), "a\u{e000}");
        assert_eq!(end_of("a\u{10ffff}"), "b");
        assert!(end_of("").as_str() > "\u{10ffff}".repeat(256).as_str());
    }
}
