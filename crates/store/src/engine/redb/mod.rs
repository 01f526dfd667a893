//! Reads of the embedded engine. They run in parallel on blocking threads, a bounded number at a
//! time, each on its own snapshot of the last durable commit.

pub(crate) mod commit_marker;
pub(crate) mod contents;
pub(crate) mod database_file;
pub(crate) mod directory;
pub(crate) mod open;
pub(crate) mod open_error;
pub(crate) mod reserve;
pub(crate) mod restore;
pub(crate) mod setup;
pub(crate) mod snapshot;
pub(crate) mod storage;
pub(crate) mod tables;
pub(crate) mod transaction;
pub(crate) mod usage;
pub(crate) mod verify;
pub(crate) mod writer;

use std::sync::{Arc, Weak};

use leasehold_api::Problem;
use leasehold_limits::FairSemaphore;
use leasehold_limits::table::STORE_READS_WAITING;
use leasehold_types::{ClusterId, Fault, FencingToken, Source, with_causes};
use redb::Database;
use tracing::error;

use crate::engine::health::Latch;
use crate::engine::redb::reserve::Reserve;
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::Storage;
use crate::execution::Execution;
use crate::fault::StorageFault;
use crate::rules::{Decision, Effect, Request, Rules, decide, pass_cluster};
use crate::store::Read;

/// Limit on concurrent reads of the database. A small number is enough, because most reads find
/// their data in memory.
const READS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Embedded {
    database: Weak<Database>,
    rules: Rules,
    pub(crate) space: Arc<Reserve>,
    turns: FairSemaphore,
    latch: Latch,
    execution: Execution,
}

impl Embedded {
    pub(crate) fn new(storage: &Storage, latch: Latch, execution: Execution) -> Self {
        let space = storage.space().clone();
        space.set_may_wait(matches!(execution, Execution::Threads));
        let database = Arc::downgrade(storage.database());
        let turns = FairSemaphore::new(READS_MAX, STORE_READS_WAITING);
        Self { database, rules: storage.rules(), space, turns, latch, execution }
    }

    /// All data as it is now. Later writes do not change it.
    ///
    /// # Errors
    /// Any fault.
    pub(crate) async fn snapshot(&self, source: Source) -> Result<Snapshot, Fault> {
        self.on_database(source, Snapshot::take).await
    }

    /// Reads the newest data.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        source: Source,
        read: impl FnOnce(&Snapshot) -> Result<T, StorageFault> + Send + 'static,
    ) -> Result<T, Fault> {
        self.on_database(source, |database| read(&Snapshot::take(database)?)).await
    }

    pub(crate) async fn look<T: Send + 'static>(
        &self,
        source: Source,
        guard: Guard,
        find: impl FnOnce(&Snapshot) -> Result<T, StorageFault> + Send + 'static,
    ) -> Result<Lookup<T>, Fault> {
        let rules = self.rules;
        self.read(source, move |snapshot| guard.look(rules, snapshot, find)).await
    }

    /// Runs one read. If the disk fails, closes the [`Latch`], which stops the store.
    pub(crate) async fn on_database<T: Send + 'static>(
        &self,
        source: Source,
        read: impl FnOnce(&Database) -> Result<T, StorageFault> + Send + 'static,
    ) -> Result<T, Fault> {
        if let Some(fault) = self.latch.fault() {
            return Err(fault);
        }
        let turn = self.turns.acquire(source).await.map_err(|fault| match fault {
            Fault::ShuttingDown => self.gone(),
            full => full,
        })?;
        let (database, latch) = (self.database.clone(), self.latch.clone());
        let done = self.execution.run(move || {
            let result = match database.upgrade() {
                Some(database) => read(&database),
                None => return Err(latch.fault().unwrap_or(Fault::ShuttingDown)),
            };
            // Drop the permit last. `Keeper::stop` waits for all permits, because the database can
            // be closed only when no read uses it.
            drop(turn);
            result.map_err(|fault| {
                let why = with_causes(&fault);
                error!(why, "the disk failed: the store is stopping");
                latch.close(why);
                fault.to_fault()
            })
        });
        done.await.unwrap_or_else(|_| {
            self.latch.close(String::from("a read panicked"));
            Err(self.gone())
        })
    }

    fn gone(&self) -> Fault {
        self.latch.fault().unwrap_or(Fault::ShuttingDown)
    }

    /// Waits until no read uses the database, and refuses new ones.
    pub(crate) async fn close(&self) {
        self.turns.close().await;
        self.space.set_may_wait(false);
    }
}

/// The part of a read request that is checked before anything is read.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    pub(crate) resource: String,
    pub(crate) token: Option<FencingToken>,
    pub(crate) cluster_id: Option<ClusterId>,
}

pub(crate) enum Lookup<T> {
    Found(Read<T>),
    Refused(Problem),
    /// The writer must first raise the mark with this request.
    MarkIsBelow(Request),
}

impl Guard {
    fn look<T>(
        self,
        rules: Rules,
        snapshot: &Snapshot,
        find: impl FnOnce(&Snapshot) -> Result<T, StorageFault>,
    ) -> Result<Lookup<T>, StorageFault> {
        let (metadata, record) = (snapshot.metadata()?, snapshot.record(&self.resource)?);
        let Self { resource, token, cluster_id } = self;
        match token {
            None => {
                if let Err(refusal) =
                    pass_cluster(metadata.cluster_id.as_ref(), cluster_id.as_ref())
                {
                    return Ok(Lookup::Refused(refusal.into()));
                }
            }
            Some(token) => {
                let raise = Request::Raise { resource, token, cluster_id };
                match decide(rules, &metadata, &record, &raise, |_| Ok(None))? {
                    Decision::Answer(Err(refusal)) => return Ok(Lookup::Refused(refusal.into())),
                    Decision::Effect(Effect { record: Some(_), .. }) => {
                        return Ok(Lookup::MarkIsBelow(raise));
                    }
                    Decision::Answer(Ok(_)) | Decision::Effect(_) => {}
                }
            }
        }
        Ok(Lookup::Found(Read { found: find(snapshot)?, mark: record.mark }))
    }
}
