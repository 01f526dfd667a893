//! The [`Engine`]: the database that keeps a store's data, and what all engines share.
//!
//! Each engine has one writer, which commits requests in groups. It takes all waiting requests from
//! the `queue`, applies them to a `group` in memory, commits the changes, and then responds.
//! Meanwhile new requests accumulate, so a busier store shares each fsync among more requests. The
//! writer never waits for a group to fill.

pub(crate) mod activity;
mod group;
pub(crate) mod health;
pub(crate) mod postgres;
pub(crate) mod queue;
pub(crate) mod redb;

use std::fmt::{self, Debug};
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use leasehold_api::Problem;
use leasehold_fence::Floor;
use leasehold_limits::Limit;
use leasehold_types::{ClusterId, Fault, FencingToken, Source};

use crate::rules::{
    BackupEntry, Counter, Metadata, Page, Query, Request, RequestResult, RestoreProgress,
};
use activity::Activity;
use queue::{PendingOutcome, StreamState};

/// The error message when a backup or verification is requested for data in PostgreSQL.
pub(crate) const USE_DATABASE_TOOLS: &str = "the data of this store is in PostgreSQL: use the \
    tools of that database, such as pg_dump";

pub(crate) type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// A database that executes requests according to [`crate::rules`]. No response depends on data
/// that is not yet durable. Requests are scheduled fairly by `source`.
#[tonic::async_trait]
pub(crate) trait Engine: Debug + Send + Sync {
    /// Identifies the database, so that a client notices if its store endpoints serve different
    /// databases.
    fn database_id(&self) -> u64;

    /// Applies a request. Fails with `QUEUE_FULL` immediately if too many requests wait. Dropping
    /// the future does not cancel the request.
    async fn apply(&self, source: Source, request: Request) -> Result<RequestResult, Problem>;

    /// Queues a streamed request, and waits for capacity instead of failing. The requests of one
    /// stream are applied in the order in which they were queued.
    async fn enqueue(
        &self,
        source: Source,
        request: Request,
        stream: &Arc<StreamState>,
    ) -> Result<PendingOutcome, Problem>;

    async fn read(&self, source: Source, query: Arc<Query>) -> Result<Lookup, Problem>;

    /// Tries to serve a read in the next group commit. `None` means: use [`Self::read`] instead,
    /// for example because the page is large.
    async fn read_in_group(&self, _: Source, _: &Arc<Query>) -> Result<Option<Page>, Problem> {
        Ok(None)
    }

    async fn counters(&self, source: Source) -> Result<Counters, Fault>;

    /// Checks that the database is readable or, with `for_writes`, writable. Returns the cluster
    /// that the store is bound to. Changes nothing.
    async fn probe(&self, source: Source, for_writes: bool) -> Result<Option<ClusterId>, Problem>;

    /// The metadata, as the next write would see it.
    async fn observe(&self) -> Result<Metadata, Problem>;

    fn activity(&self) -> &Activity;

    /// The first resource after `after` that has no data, and whose mark is below `floor`.
    async fn next_unused_mark(
        &self,
        after: String,
        floor: FencingToken,
    ) -> Result<Option<String>, Fault>;

    /// The prefixes whose floor is at most `floor`, in order.
    async fn pruned_prefixes(&self, floor: FencingToken) -> Result<Vec<String>, Fault>;

    /// The sizes of the next keys after a resource and a key, for the resources below `end`.
    async fn sizes(
        &self,
        source: Source,
        after: (String, String),
        end: String,
    ) -> Result<Sizes, Fault>;

    /// The quota of a team's prefix, unless the access file sets one. `None` is unlimited.
    fn default_quota(&self) -> Option<QuotaBasis>;

    /// The main limits, and how much of each is in use.
    async fn limits(&self) -> Vec<(Limit, usize)>;

    /// A consistent snapshot of all values, taken without blocking writes. `None` if the database
    /// has its own tools for backups.
    async fn backup(&self, source: Source) -> Result<Option<Backup>, Fault>;

    /// False if operators back up the data with the tools of the database.
    fn supports_backups(&self) -> bool;

    /// Refuses new requests, completes the queued ones, and closes the database.
    async fn stop(&self);
}

/// The result of [`Engine::read`].
#[derive(Debug)]
pub(crate) enum Lookup {
    Page(Page),
    /// The read's token is above the high-water mark. Apply this request, then read again.
    RaiseFirst(Request),
}

/// The basis of a quota, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QuotaBasis {
    Fixed(u64),
    FreeSpace(u64),
}

/// The result of [`Engine::sizes`].
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    /// Resources in order, each with the bytes that its keys on this page count against a quota.
    pub(crate) resources: Vec<(String, u64)>,
    /// The last resource and key, if the page is full.
    pub(crate) next: Option<(String, String)>,
}

impl Sizes {
    /// The number of keys on a full page.
    pub(crate) const KEYS_MAX: usize = 20_000;
}

/// A consistent snapshot of a store.
pub(crate) struct Backup {
    pub(crate) counters: Counters,
    /// All values, in parts.
    pub(crate) parts: BoxStream<'static, Result<Vec<BackupEntry>, Problem>>,
}

/// Statistics and settings of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The lease cluster that the store belongs to; `None` while the store is unbound.
    pub cluster_id: Option<ClusterId>,
    /// The smallest token accepted.
    pub floor: Floor,
    /// The highest floor that a prune has set for a prefix.
    pub highest_prefix_floor: Floor,
    /// Accepted writes since the store was created.
    pub revision: u64,
    /// Number of resources for which the store remembers a token.
    pub resources: u64,
    /// The number of stored keys.
    pub keys: u64,
    /// The highest token seen on any resource.
    pub highest_token: u64,
    /// How many high-water marks were reset since the store was created.
    pub mark_resets: u64,
    /// A random id, generated when the store was created.
    pub(crate) store_id: u64,
    /// Commits since the store was created.
    pub(crate) commits: u64,
    pub(crate) restore: RestoreProgress,
    pub(crate) counter: Counter,
}

/// The `[postgres]` section of the config. Every build can parse it.
#[derive(Clone, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct PostgresConfig {
    /// The URL, with all servers of the database.
    #[serde(serialize_with = "redact")]
    pub(crate) url: Option<String>,
    /// Whether to accept writes without a synchronous standby.
    pub(crate) allow_unreplicated: bool,
    /// The CA of the server's certificate.
    pub(crate) ca: Option<PathBuf>,
}

fn redact<S: serde::Serializer>(_: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str("(secret)")
}

/// Omits the URL, because it can contain a password.
impl Debug for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "PostgresConfig {{ allow_unreplicated: {}, ca: {:?}, .. }}",
            self.allow_unreplicated, self.ca
        )
    }
}
