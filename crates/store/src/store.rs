//! The store without a network: constructs an engine, and stops it.

use std::future::ready;
use std::sync::Arc;

use leasehold_api::Problem;
use leasehold_fence::Floor;
use leasehold_types::{
    BadField, CheckedStoreList, CheckedWrite, ClusterId, Fault, FencingToken, Source,
};

use crate::config::{Config, EngineConfig};
use crate::engine::health::Health;
use crate::engine::redb::Redb;
use crate::engine::redb::commit_marker::LastCommit;
use crate::engine::redb::open::{open_backend, open_directory};
use crate::engine::redb::open_error::OpenError;
use crate::engine::redb::storage::Storage;
use crate::engine::redb::verify::verify_directory;
use crate::engine::{AnyError, Counters, Engine, Lookup, PostgresConfig, postgres};
use crate::execution::Execution;
use crate::rules::{Confirmation, Page, Query, Request, RequestResult, Restore, WriteResult};

/// A handle to an open store. Cheap to clone. The store closes when the last handle is dropped, but
/// only [`Self::stop`] reports errors.
#[derive(Clone, Debug)]
pub struct Store {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) health: Health,
    pub(crate) execution: Execution,
    /// The `cluster_id` setting.
    configured: Option<ClusterId>,
    /// The `floor` setting.
    configured_floor: Floor,
    /// How many high-water marks one client can create.
    pub(crate) marks_per_client_max: usize,
}

/// Reads and checks the whole database of a stopped store: the checksum of every page, every row,
/// and the invariants between rows. Does not modify data. After a crash it also completes the
/// repair that the next start would do.
///
/// # Errors
/// [`OpenError::InUse`] if the store is running, [`OpenError::Missing`] if there is none, and other
/// errors for damage.
pub fn verify(config: &Config) -> Result<Counters, OpenError> {
    match config.engine {
        EngineConfig::Embedded => verify_directory(&config.data_dir),
        EngineConfig::Postgres(_) => Err(OpenError::NotEmbedded),
    }
}

impl Store {
    /// Opens the store in the configured directory. Blocks the thread, and may read the whole
    /// database to check it.
    pub fn open(config: &Config, execution: Execution) -> Result<Self, OpenError> {
        Self::start(open_directory(&config.data_dir, &config.redb_options())?, config, execution)
    }

    /// Like [`Self::open`], but keeps the data in `file`. For a simulator.
    pub fn open_on(
        file: impl redb::StorageBackend,
        config: &Config,
        execution: Execution,
    ) -> Result<Self, OpenError> {
        let storage = open_backend(file, &config.redb_options(), LastCommit::None)?;
        Self::start(storage, config, execution)
    }

    pub(crate) fn start(
        storage: Storage,
        config: &Config,
        execution: Execution,
    ) -> Result<Self, OpenError> {
        let health = Health::default();
        let engine = Redb::start(storage, config.queue_max, &health, &execution);
        let engine = engine.map_err(OpenError::directory(&config.data_dir))?;
        Ok(Self {
            engine: Arc::new(engine),
            health,
            execution,
            configured: config.cluster_id.clone(),
            configured_floor: config.floor,
            marks_per_client_max: config.marks_per_client_max(),
        })
    }

    /// Opens a store whose data is in PostgreSQL.
    pub(crate) async fn connect(
        database: &PostgresConfig,
        config: &Config,
    ) -> Result<Self, AnyError> {
        let health = Health::default();
        let engine = postgres::open(database, config.queue_max, &health).await?;
        Ok(Self {
            engine,
            health,
            execution: Execution::Threads,
            configured: config.cluster_id.clone(),
            configured_floor: config.floor,
            marks_per_client_max: config.marks_per_client_max(),
        })
    }

    /// Binds the store to a new cluster whose first token is `floor`.
    pub async fn adopt(&self, cluster_id: ClusterId, floor: FencingToken) -> Result<(), Problem> {
        let request = Request::Adopt {
            cluster_id,
            first_token: floor,
            counter_id: floor.get(),
            is_new_cluster: true,
        };
        self.apply(Source::NODE, request).await.map(drop)
    }

    /// Applies a request. An unbound store binds only to the configured cluster, because any other
    /// binding would make its next start fail. No floor is lowered below the configured one,
    /// because the next start would raise it again.
    pub(crate) async fn apply(
        &self,
        source: Source,
        request: Request,
    ) -> Result<RequestResult, Problem> {
        if let (
            Request::Adopt { cluster_id, .. } | Request::Restore(Restore { cluster_id, .. }),
            Some(configured),
        ) = (&request, &self.configured)
            && cluster_id != configured
            && (matches!(request, Request::Restore(_))
                || self.engine.probe(source, false).await?.is_none())
        {
            let allowed = format!("{configured}, unless you change it in the config of the store");
            return Err(BadField::new("cluster_id", cluster_id.to_string(), allowed).into());
        }
        if let Request::LowerFloor(lower) = &request
            && self.configured_floor.admit(lower.to).is_err()
        {
            let allowed = "0; correct this setting in the store's config, and restart the store";
            return Err(BadField::new("floor", self.configured_floor.to_string(), allowed).into());
        }
        self.engine.apply(source, request).await
    }

    /// Applies a write without asking the cluster about its token, and returns when it is durable.
    /// Dropping the future does not cancel it.
    pub async fn write(&self, write: CheckedWrite) -> Result<WriteResult, Problem> {
        let request = Request::Write(write, Confirmation::Unneeded, Default::default());
        Ok(self.engine.apply(Source::NODE, request).await?.into_write())
    }

    /// Reads one page of keys.
    pub async fn list(&self, list: CheckedStoreList) -> Result<Page, Problem> {
        Ok(self.read(Source::NODE, list.into(), |_| ready(Ok(()))).await?.0)
    }

    /// Reads with a permit from `admit`, and returns the permit, too. While the engine raises the
    /// high-water mark, the read does not hold a permit, because an fsync can be slow. The argument
    /// of `admit` is the size of the page that is already in memory, or 0.
    pub(crate) async fn read<P, F: Future<Output = Result<P, Problem>>>(
        &self,
        source: Source,
        query: Query,
        admit: impl Fn(usize) -> F,
    ) -> Result<(Page, P), Problem> {
        let query = Arc::new(query);
        if let Some(page) = self.engine.read_in_group(source, &query).await? {
            let bytes =
                page.entries.iter().map(|it| size_of_val(it) + it.key.len() + it.value.len());
            let permit = admit(bytes.sum()).await?;
            return Ok((page, permit));
        }
        loop {
            let permit = admit(0).await?;
            match self.engine.read(source, query.clone()).await? {
                Lookup::Page(page) => return Ok((page, permit)),
                Lookup::RaiseFirst(raise) => {
                    drop(permit);
                    self.engine.apply(source, raise).await?;
                }
            }
        }
    }

    /// Statistics and settings of the store.
    pub async fn counters(&self) -> Result<Counters, Fault> {
        self.engine.counters(Source::NODE).await
    }

    /// Waits until the disk fails, and returns the reason.
    pub async fn failed(&self) -> String {
        self.health.failed().await
    }

    /// Refuses new requests, completes the queued ones, and closes the database.
    ///
    /// # Errors
    /// The fault that made the store fail, now or earlier.
    pub async fn stop(&self) -> Result<(), Fault> {
        self.engine.stop().await;
        self.health.check()
    }
}
