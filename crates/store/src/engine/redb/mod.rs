//! The "embedded" engine: redb, in the data directory.
//!
//! * `writer` is the one thread that changes the database, through `storage` and `transaction`.
//! * `wal` makes small commits durable, until the next checkpoint of redb.
//! * Reads run in parallel on blocking threads, each on its own `snapshot`.
//! * `tables`, `commit_marker` and `directory` define the files. `open` and `verify` create and
//!   check them.
//! * `reserve` keeps disk space, so that a full disk makes writes fail but does not stop the store.
//!   `backups` keeps a slow backup from filling the disk.

mod backups;
pub(crate) mod commit_marker;
mod creators;
pub(crate) mod database_file;
pub(crate) mod directory;
pub(crate) mod open;
pub(crate) mod open_error;
mod prune;
mod reserve;
mod restore;
pub(crate) mod snapshot;
pub(crate) mod storage;
pub(crate) mod tables;
mod transaction;
pub(crate) mod verify;
mod wal;
mod writer;

use std::sync::{Arc, Weak};

use futures_util::stream::{StreamExt, try_unfold};
use leasehold_api::Problem;
use leasehold_disk::Location;
use leasehold_limits::table::{STORE_READS_WAITING, STORE_RESOURCES};
use leasehold_limits::{FairSemaphore, Limit};
use leasehold_types::{ClusterId, Fault, FencingToken, Source, StoreRefusal};
use parking_lot::RwLock;
use redb::Database;

use crate::engine::activity::Activity;
use crate::engine::health::Health;
use crate::engine::queue::{self, PendingOutcome, StreamState};
use crate::engine::{Backup, Counters, Engine, Lookup, QuotaBasis, Sizes};
use crate::execution::Execution;
use crate::fault::StorageFault;
use crate::rules::{Metadata, Query, Request, RequestResult};
use backups::Backups;
use reserve::Reserve;
use snapshot::Snapshot;
use storage::{Storage, check_location};
use writer::Writer;

/// Limit on concurrent reads of the database. A small number is enough, because most reads find
/// their data in memory.
const READS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Redb {
    store_id: u64,
    resources_max: usize,
    reserve: Arc<Reserve>,
    backups: Arc<Backups>,
    activity: Arc<Activity>,
    queue: queue::Sender,
    reader: Arc<Reader>,
}

impl Redb {
    /// Starts the writer.
    pub(crate) fn start(
        storage: Storage,
        queue_max: usize,
        health: &Health,
        execution: &Execution,
    ) -> std::io::Result<Self> {
        let (store_id, resources_max) = (storage.store_id, storage.creators.resources_max);
        let (reserve, backups) = (storage.reserve.clone(), storage.backups.clone());
        reserve.set_may_wait(matches!(execution, Execution::Threads));
        let reader = Arc::new(Reader {
            database: Arc::downgrade(&storage.database),
            location: storage.location.clone(),
            permits: FairSemaphore::new(READS_MAX, STORE_READS_WAITING),
            health: health.clone(),
            execution: execution.clone(),
        });
        let ((queue, jobs), activity) =
            (queue::channel(queue_max, health), storage.activity.clone());
        Writer { storage, queue: jobs, next_compaction: None }.start(execution)?;
        Ok(Self { store_id, resources_max, reserve, backups, activity, queue, reader })
    }
}

#[tonic::async_trait]
impl Engine for Redb {
    fn database_id(&self) -> u64 {
        self.store_id
    }

    async fn apply(&self, source: Source, request: Request) -> Result<RequestResult, Problem> {
        self.reserve.check()?;
        self.queue.call(source, request)?.outcome().await
    }

    async fn enqueue(
        &self,
        source: Source,
        request: Request,
        stream: &Arc<StreamState>,
    ) -> Result<PendingOutcome, Problem> {
        self.reserve.check()?;
        Ok(self.queue.stream(source, request, stream).await?)
    }

    async fn read(&self, source: Source, query: Arc<Query>) -> Result<Lookup, Problem> {
        let resources_max = self.resources_max;
        let read = move |database: &_| Snapshot::take(database)?.look_up(&query, resources_max);
        Ok(self.reader.run(source, read).await??)
    }

    async fn counters(&self, source: Source) -> Result<Counters, Fault> {
        self.reader.run(source, |database| Snapshot::take(database)?.counters()).await
    }

    async fn probe(&self, source: Source, for_writes: bool) -> Result<Option<ClusterId>, Problem> {
        let cluster_id = self.counters(source).await?.cluster_id;
        if for_writes {
            self.reserve.check_room()?;
        }
        Ok(cluster_id)
    }

    async fn observe(&self) -> Result<Metadata, Problem> {
        Ok(self.reader.run(Source::NODE, |database| Snapshot::take(database)?.metadata()).await?)
    }

    fn activity(&self) -> &Activity {
        &self.activity
    }

    async fn next_unused_mark(
        &self,
        after: String,
        floor: FencingToken,
    ) -> Result<Option<String>, Fault> {
        let find =
            move |database: &_| Snapshot::take(database)?.next_unused_mark(&after, floor.get());
        self.reader.run(Source::NODE, find).await
    }

    async fn pruned_prefixes(&self, floor: FencingToken) -> Result<Vec<String>, Fault> {
        let list = move |database: &_| Snapshot::take(database)?.pruned_prefixes(floor.get());
        self.reader.run(Source::NODE, list).await
    }

    async fn sizes(
        &self,
        source: Source,
        after: (String, String),
        end: String,
    ) -> Result<Sizes, Fault> {
        self.reader.run(source, move |database| Snapshot::take(database)?.sizes(&after, &end)).await
    }

    fn default_quota(&self) -> Option<QuotaBasis> {
        self.reserve.free_bytes().map(QuotaBasis::FreeSpace)
    }

    async fn limits(&self) -> Vec<(Limit, usize)> {
        let resources = self.counters(Source::NODE).await.map(|it| it.resources as usize);
        let resources = resources.map(|used| (STORE_RESOURCES.with(self.resources_max), used));
        resources.into_iter().chain([self.queue.usage()]).collect()
    }

    fn supports_backups(&self) -> bool {
        true
    }

    async fn backup(&self, source: Source) -> Result<Option<Backup>, Fault> {
        let (backups, reader) = (self.backups.clone(), self.reader.clone());
        let begin = reader.run(source, move |database| {
            let snapshot = Snapshot::take(database)?;
            Ok((snapshot.counters()?, backups.begin(snapshot)))
        });
        let (counters, snapshot) = begin.await?;
        // The state is the resource and key after which the next part begins.
        let parts = try_unfold((String::new(), String::new()), move |after| {
            let (reader, snapshot) = (reader.clone(), snapshot.clone());
            async move {
                let read =
                    move |_: &_| snapshot.lock().as_ref().map(|it| it.part(&after)).transpose();
                let part = reader.run(source, read).await?.ok_or(StoreRefusal::BackupCancelled)?;
                let last = part.last().map(|it| (it.resource.clone(), it.entry.key.clone()));
                Ok(last.map(|last| (part, last)))
            }
        });
        Ok(Some(Backup { counters, parts: parts.boxed() }))
    }

    async fn stop(&self) {
        self.reader.permits.close().await;
        self.reserve.set_may_wait(false);
        self.queue.close().await;
    }
}

#[derive(Debug)]
struct Reader {
    database: Weak<RwLock<Database>>,
    location: Option<Location>,
    permits: FairSemaphore,
    health: Health,
    execution: Execution,
}

impl Reader {
    /// Runs one read. If it fails, the store stops.
    async fn run<T: Send + 'static>(
        &self,
        source: Source,
        read: impl FnOnce(&Database) -> Result<T, StorageFault> + Send + 'static,
    ) -> Result<T, Fault> {
        self.health.check()?;
        let permit = self.permits.acquire(source).await?;
        let (database, health) = (self.database.clone(), self.health.clone());
        let location = self.location.clone();
        let done = self.execution.run(move || {
            // Dropped last: shutdown waits for all permits, because the database can be closed only
            // when no read uses it.
            let _permit = permit;
            let database = database.upgrade().ok_or_else(|| health.stopped())?;
            let found = check_location(location.as_ref())
                .and_then(|()| database_file::reading(|| read(&database.read())));
            found.map_err(|fault| health.fail(&fault))
        });
        done.await.unwrap_or_else(|_| Err(self.health.fail(&StorageFault::Panicked)))
    }
}
