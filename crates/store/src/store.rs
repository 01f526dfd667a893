//! The store without a network. Writes go through a bounded queue to the writer, and reads to the
//! engine.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leasehold_api::Problem;
use leasehold_fence::Mark;
use leasehold_types::{
    BadField, CheckedStoreGet, CheckedStoreList, CheckedWrite, ClusterId, Fault, FencingToken,
    ResourceName, Source, StoreRefusal,
};
use tokio::sync::oneshot;
#[cfg(feature = "postgres")]
use tracing::warn;

use crate::config::Config;
#[cfg(feature = "postgres")]
use crate::config::PostgresConfig;
use crate::engine::health::Latch;
#[cfg(feature = "postgres")]
use crate::engine::postgres;
use crate::engine::queue::{Closed, Job, Pipeline, Queue, queue};
use crate::engine::redb::commit_marker::LastCommit;
use crate::engine::redb::open::{open_backend, open_directory};
use crate::engine::redb::open_error::OpenError;
use crate::engine::redb::setup::Options;
use crate::engine::redb::snapshot::{Counters, Entry, Page, Snapshot};
use crate::engine::redb::storage::Storage;
use crate::engine::redb::writer::{Writer, is_stale};
use crate::engine::redb::{Embedded, Guard, Lookup};
use crate::execution::Execution;
use crate::fault::StorageFault;
use crate::rules::{Outcome, Request, Reset, WriteResult};

/// Handle to an open store, for the requests of one connection. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    shared: Arc<Shared>,
    queue: Queue,
    source: Source,
}

#[derive(Debug)]
struct Shared {
    /// Identifies the database, so that clients notice if their stores have different ones.
    database_id: u64,
    reads: Reads,
    stale_refused: Arc<AtomicU64>,
    latch: Latch,
    execution: Execution,
}

/// The side of the engine that reads.
#[derive(Debug)]
enum Reads {
    Embedded(Embedded),
    #[cfg(feature = "postgres")]
    Postgres(postgres::Reads),
}

/// The owner's handle: stops the store and reports how it ended. The store also closes when this
/// and every [`Store`] are dropped, but then errors on closing are lost.
#[derive(Debug)]
pub struct Keeper {
    store: Store,
    end: oneshot::Receiver<Result<(), StorageFault>>,
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read<T> {
    /// The entry or page that was read.
    pub found: T,
    /// The resource's mark at the time of the read.
    pub mark: Mark,
}

impl Store {
    /// Opens the configured store and starts its writer. Blocks the thread, and may read the whole
    /// database to check it.
    pub fn open(config: &Config, execution: Execution) -> Result<(Self, Keeper), OpenError> {
        let storage = open_directory(&config.data_dir, &Options::from(config))?;
        Self::start(storage, config.queue_max, execution)
            .map_err(|source| OpenError::Directory { path: config.data_dir.clone(), source })
    }

    /// Like [`Self::open`], but keeps the data in `file` instead of the configured directory. For a
    /// simulator.
    pub fn open_on(
        file: impl redb::StorageBackend,
        config: &Config,
        execution: Execution,
    ) -> Result<(Self, Keeper), OpenError> {
        let storage = open_backend(file, &Options::from(config), LastCommit::None)?;
        Self::start(storage, config.queue_max, execution)
            .map_err(|source| OpenError::Directory { path: config.data_dir.clone(), source })
    }

    pub(crate) fn start(
        storage: Storage,
        queue_max: usize,
        execution: Execution,
    ) -> std::io::Result<(Self, Keeper)> {
        let (queue, orders) = queue(queue_max);
        let latch = Latch::new();
        let shared = Shared {
            database_id: storage.store_id(),
            reads: Reads::Embedded(Embedded::new(&storage, latch.clone(), execution.clone())),
            stale_refused: Arc::default(),
            latch: latch.clone(),
            execution: execution.clone(),
        };
        let stale_refused = shared.stale_refused.clone();
        let writer = Writer { engine: storage, orders, latch, stale_refused };
        Ok(Self::with(shared, queue, writer.start(execution)?))
    }

    /// Opens a store whose data is in PostgreSQL. Connects, to see whether the database is fit for
    /// it.
    #[cfg(feature = "postgres")]
    pub(crate) async fn connect(
        config: &Config,
        database: &PostgresConfig,
    ) -> Result<(Self, Keeper), OpenError> {
        let (queue, orders) = queue(config.queue_max);
        let connector = postgres::Connector::new(database)?;
        let reads = postgres::Reads::open(connector.clone()).await?;
        let shared = Shared {
            database_id: connector.database_id(),
            reads: Reads::Postgres(reads),
            stale_refused: Arc::default(),
            latch: Latch::new(),
            execution: Execution::Threads,
        };
        let end = postgres::write_for(orders, connector, &shared.stale_refused, &shared.latch);
        Ok(Self::with(shared, queue, end))
    }

    fn with(
        shared: Shared,
        queue: Queue,
        end: oneshot::Receiver<Result<(), StorageFault>>,
    ) -> (Self, Keeper) {
        let store = Self { shared: Arc::new(shared), queue, source: Source::NODE };
        (store.clone(), Keeper { store, end })
    }

    /// A handle to the same store, for the requests of the connection `source`.
    #[must_use]
    pub fn of(&self, source: Source) -> Self {
        Self { source, ..self.clone() }
    }

    /// Applies a write, and returns when it is durable.
    ///
    /// # Errors
    /// A refusal by the store, or a fault. `QUEUE_FULL` comes at once when too many writes are
    /// waiting.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the write: it may still be applied.
    pub async fn write(&self, write: CheckedWrite) -> Result<WriteResult, Problem> {
        self.submit(Request::Write(write)).await
    }

    /// Queues a request of a stream, and waits for room instead of failing with `QUEUE_FULL`. The
    /// writes of one stream are applied in the order in which they were queued.
    ///
    /// # Errors
    /// A fault, if the store is stopping or has failed. Then no later write is queued either.
    pub(crate) async fn enqueue(
        &self,
        pipeline: &Pipeline,
        request: Request,
    ) -> Result<Pending, Problem> {
        let (mut job, pending) = self.job(request);
        job.pipeline = Some(pipeline.clone());
        self.check(&job.request)?;
        self.queue.stream(pipeline, job).await.map_err(|Closed| self.gone())?;
        Ok(pending)
    }

    /// Makes the store follow another lease cluster, whose first token is `first_token`.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn adopt(
        &self,
        cluster_id: ClusterId,
        first_token: FencingToken,
    ) -> Result<(), Problem> {
        let adopt = Request::Adopt { cluster_id, first_token };
        #[cfg(feature = "postgres")]
        if let Reads::Postgres(reads) = &self.shared.reads {
            self.check(&adopt)?;
            return reads.adopt(self.source, adopt).await;
        }
        self.submit(adopt).await.map(drop)
    }

    /// Sets a mark back to the token `to` of a lease, because no lease has set it: see [`Reset`].
    ///
    /// # Errors
    /// As [`Self::write`], and [`leasehold_types::StoreRefusal::MarkChanged`].
    pub async fn reset_mark(
        &self,
        resource: &ResourceName,
        from: Mark,
        to: FencingToken,
        resets: u64,
    ) -> Result<(), Problem> {
        let resource = resource.to_string();
        self.submit(Request::Reset(Reset { resource, from, to, resets })).await.map(drop)
    }

    async fn submit(&self, request: Request) -> Result<WriteResult, Problem> {
        self.check(&request)?;
        if let Some(embedded) = self.embedded() {
            embedded.space.pass()?;
        }
        let (job, pending) = self.job(request);
        self.queue.call(job).map_err(|Closed| self.gone())?;
        self.outcome(pending).await
    }

    /// Refuses a request for another database. 0 is not checked.
    pub(crate) fn pass_database(&self, presented: u64) -> Result<(), StoreRefusal> {
        if presented == 0 || presented == self.shared.database_id {
            return Ok(());
        }
        Err(StoreRefusal::WrongDatabase)
    }

    /// Refuses numbers that the database cannot store.
    #[cfg_attr(
        not(feature = "postgres"),
        expect(unused_variables, reason = "the embedded engine stores all numbers")
    )]
    fn check(&self, request: &Request) -> Result<(), BadField> {
        match &self.shared.reads {
            Reads::Embedded(_) => Ok(()),
            #[cfg(feature = "postgres")]
            Reads::Postgres(_) => postgres::check(request),
        }
    }

    fn job(&self, request: Request) -> (Job, Pending) {
        let (reply, pending) = oneshot::channel();
        let job = Job {
            source: self.source,
            pipeline: None,
            #[cfg(feature = "postgres")]
            tries: 0,
            request,
            reply,
        };
        (job, Pending(pending))
    }

    pub(crate) async fn outcome(&self, pending: Pending) -> Result<WriteResult, Problem> {
        match pending.0.await {
            Ok(Ok(outcome)) => outcome.map_err(Problem::from),
            Ok(Err(fault)) => Err(fault.into()),
            Err(_) => Err(self.shared.latch.fault().unwrap_or_else(unanswered).into()),
        }
    }

    /// Reads one key.
    ///
    /// # Errors
    /// A refusal by the store, or a fault.
    pub async fn get(&self, ask: CheckedStoreGet) -> Result<Read<Option<Entry>>, Problem> {
        Ok(self.get_with(ask, || ready(Ok(()))).await?.0)
    }

    /// Like [`Self::get`], but each look at the data first gets a permit from `enter`. Returns the
    /// last permit.
    pub(crate) async fn get_with<P, F: Future<Output = Result<P, Problem>>>(
        &self,
        ask: CheckedStoreGet,
        enter: impl Fn() -> F,
    ) -> Result<(Read<Option<Entry>>, P), Problem> {
        let CheckedStoreGet { resource, key, token, cluster_id } = ask;
        #[cfg(feature = "postgres")]
        if let Reads::Postgres(reads) = &self.shared.reads {
            let range = postgres::Range::of_key(resource.as_str(), &key);
            let permit = enter().await?;
            let Read { mut found, mark } =
                self.read_postgres(reads, range, resource, token, cluster_id).await?;
            return Ok((Read { found: found.entries.pop(), mark }, permit));
        }
        let guard = Guard { resource: resource.as_str().to_owned(), token, cluster_id };
        self.read_guarded(guard, enter, move |snapshot| snapshot.get(resource.as_str(), &key)).await
    }

    /// Reads one page of keys.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn list(&self, ask: CheckedStoreList) -> Result<Read<Page>, Problem> {
        Ok(self.list_with(ask, || ready(Ok(()))).await?.0)
    }

    /// Like [`Self::list`], with permits as in [`Self::get_with`].
    pub(crate) async fn list_with<P, F: Future<Output = Result<P, Problem>>>(
        &self,
        ask: CheckedStoreList,
        enter: impl Fn() -> F,
    ) -> Result<(Read<Page>, P), Problem> {
        #[cfg(feature = "postgres")]
        if let Reads::Postgres(reads) = &self.shared.reads {
            let range = postgres::Range::of_page(&ask);
            let CheckedStoreList { resource, token, cluster_id, .. } = ask;
            let permit = enter().await?;
            return Ok((
                self.read_postgres(reads, range, resource, token, cluster_id).await?,
                permit,
            ));
        }
        let guard = Guard {
            resource: ask.resource.as_str().to_owned(),
            token: ask.token,
            cluster_id: ask.cluster_id.clone(),
        };
        self.read_guarded(guard, enter, move |snapshot| snapshot.list(&ask)).await
    }

    #[cfg(feature = "postgres")]
    async fn read_postgres(
        &self,
        reads: &postgres::Reads,
        range: postgres::Range,
        resource: ResourceName,
        token: Option<FencingToken>,
        cluster_id: Option<ClusterId>,
    ) -> Result<Read<Page>, Problem> {
        let Some(token) = token else {
            return reads.read(self.source, range, cluster_id.as_ref()).await;
        };
        let raise = Request::Raise { resource: resource.to_string(), token, cluster_id };
        self.check(&raise)?;
        let read = reads.raise_and_read(self.source, raise, range).await;
        read.inspect_err(|problem| self.count(problem))
    }

    /// Statistics and settings of the store.
    ///
    /// # Errors
    /// Any fault.
    pub async fn counters(&self) -> Result<Counters, Problem> {
        match &self.shared.reads {
            Reads::Embedded(embedded) => Ok(embedded.read(self.source, Snapshot::counters).await?),
            #[cfg(feature = "postgres")]
            Reads::Postgres(reads) => reads.counters(self.source).await,
        }
    }

    pub(crate) fn database_id(&self) -> u64 {
        self.shared.database_id
    }

    /// The engine of the data directory. `None`: the data is in another database.
    pub(crate) fn embedded(&self) -> Option<&Embedded> {
        match &self.shared.reads {
            Reads::Embedded(embedded) => Some(embedded),
            #[cfg(feature = "postgres")]
            Reads::Postgres(_) => None,
        }
    }

    /// Writes and reads refused as stale since the store was started.
    pub fn stale_refused(&self) -> u64 {
        self.shared.stale_refused.load(Ordering::Relaxed)
    }

    /// The fault that every request gets after the disk has failed; `None` before.
    pub fn fault(&self) -> Option<Fault> {
        self.shared.latch.fault()
    }

    /// Waits until the disk fails, and returns the reason. From then on the store fails every
    /// request.
    pub async fn failed(&self) -> String {
        self.shared.latch.closed().await
    }

    /// Checks the token and the cluster id of the request, then reads. If the token is larger than
    /// the stored one, the writer first stores it durably, and the read starts again. It has no
    /// permit meanwhile, because a sync can be slow.
    async fn read_guarded<T: Send + 'static, P, F: Future<Output = Result<P, Problem>>>(
        &self,
        guard: Guard,
        enter: impl Fn() -> F,
        find: impl Fn(&Snapshot) -> Result<T, StorageFault> + Clone + Send + 'static,
    ) -> Result<(Read<T>, P), Problem> {
        let embedded = self.embedded().expect("other engines read in their own way");
        loop {
            let permit = enter().await?;
            match embedded.look(self.source, guard.clone(), find.clone()).await? {
                Lookup::Found(read) => return Ok((read, permit)),
                Lookup::Refused(problem) => {
                    self.count(&problem);
                    return Err(problem);
                }
                Lookup::MarkIsBelow(raise) => {
                    drop(permit);
                    self.submit(raise).await?;
                }
            }
        }
    }

    fn count(&self, problem: &Problem) {
        if matches!(problem, Problem::Store(refusal) if is_stale(refusal)) {
            self.shared.stale_refused.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn source(&self) -> Source {
        self.source
    }

    pub(crate) fn execution(&self) -> &Execution {
        &self.shared.execution
    }

    fn gone(&self) -> Fault {
        self.shared.latch.fault().unwrap_or(Fault::ShuttingDown)
    }
}

impl Keeper {
    /// Refuses new requests, answers the queued ones, and closes the database.
    ///
    /// # Errors
    /// The fault that made the store fail, now or earlier.
    pub async fn stop(self) -> Result<(), StorageFault> {
        let Self { store, end } = self;
        if let Some(embedded) = store.embedded() {
            embedded.close().await;
        }
        store.queue.close();
        let ended = async { end.await.unwrap_or(Err(StorageFault::Panicked)) };
        #[cfg(feature = "postgres")]
        if store.embedded().is_none() {
            return tokio::time::timeout(postgres::STOP_MAX, ended).await.unwrap_or_else(|_| {
                warn!("the database does not answer; clients must repeat their last writes");
                Ok(())
            });
        }
        ended.await
    }
}

#[derive(Debug)]
pub(crate) struct Pending(oneshot::Receiver<Result<Outcome, Fault>>);

fn unanswered() -> Fault {
    Fault::OutcomeUnknown { why: String::from("the writer stopped before it answered") }
}
