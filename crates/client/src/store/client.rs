//! A client of the fenced store, with the fencing token as an explicit argument, for command lines
//! and tests.
//!
//! To write under a lease, use [`StoreClient::fenced`]. It adds the sequence numbers and keeps the
//! writes in order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::proof_to_wire;
use leasehold_net::{Channel, Connector, Runtime, TcpConnector, Tokio};
use leasehold_types::{
    Address, BadField, CheckedWrite, ClusterId, Fault, FencingToken, GrantProof, PAGE_BYTES_MAX,
    StoreRefusal,
};

use crate::config::{connect_timeout_within, request_timeout_within};
use crate::error::StoreError;
use crate::random::{Random, SystemRandom};
use crate::transport::channels::Channels;
use crate::transport::retry::Retrier;

const PAGE_SIZE: u32 = 1_000;
/// Maximum size of an answer. The store ends a page after the entry that exceeds
/// [`PAGE_BYTES_MAX`], so an answer can be larger by one entry, plus overhead.
const ANSWER_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX;

/// Configuration of a [`StoreClient`].
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Addresses of 1 to 64 stores with the same database, as `host:port`, `http://host:port` or,
    /// with TLS, `https://host:port`. Only stores whose data is in PostgreSQL can share a database.
    pub endpoints: Vec<String>,
    /// Id of the lease cluster that issues the tokens. A store refuses the tokens of other
    /// clusters. At most 256 bytes. Default: the environment variable `LEASEHOLD_CLUSTER_ID`. Empty
    /// skips this check. A [`FencedStore`](crate::FencedStore) uses the id from its lease instead.
    pub cluster_id: String,
    /// Time limit for a request with its retries. 1 ms to 1 h. Default: 10 s.
    pub request_timeout: Duration,
    /// Time limit for the first attempt to connect, not counting the look-up. It grows after each
    /// timeout. 1 ms to 1 min. Default: 1 s.
    pub connect_timeout: Duration,
    /// Source of retry jitter. Default: the operating system's random generator.
    pub random: Arc<dyn Random>,
    /// How connections are made. Default: over TCP without TLS. For TLS, use a
    /// [`TlsConnector`](crate::TlsConnector).
    pub connector: Arc<dyn Connector>,
    /// Where background tasks and timers run. Default: on tokio.
    pub runtime: Arc<dyn Runtime>,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            cluster_id: config::cluster_id_of_environment(),
            request_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(1),
            random: Arc::new(SystemRandom),
            connector: Arc::new(TcpConnector),
            runtime: Arc::new(Tokio),
        }
    }
}

/// A change to one key: put, delete or append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub(crate) key: String,
    pub(crate) operation: Operation,
    pub(crate) expected_version: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Put(Bytes),
    Delete,
    Append(Bytes),
}

impl Mutation {
    /// Sets a value.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::new(key.into(), Operation::Put(value.into()))
    }

    /// Removes a key.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::new(key.into(), Operation::Delete)
    }

    /// Adds bytes to the end of a value.
    pub fn append(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::new(key.into(), Operation::Append(value.into()))
    }

    /// Makes the whole write conditional: the key must have this version, or not exist if `version`
    /// is 0.
    #[must_use]
    pub fn expecting(self, version: u64) -> Self {
        Self { expected_version: Some(version), ..self }
    }

    fn new(key: String, operation: Operation) -> Self {
        Self { key, operation, expected_version: None }
    }
}

/// The highest (token, sequence) that a store has seen for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// The largest token seen; 0 if none was seen.
    pub token: u64,
    /// The highest sequence number seen under that token.
    pub sequence: u64,
}

/// The result of an accepted write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// The mark of the resource after the write.
    pub mark: Mark,
    /// The resource's revision after the write, which is also the new version of every key that it
    /// changed.
    pub revision: u64,
}

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value.
    pub value: Bytes,
    /// The revision of the write that last changed this entry.
    pub version: u64,
    /// The fencing token of that write.
    pub token: u64,
}

/// The answer to a read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadResult {
    /// The entry. `None` if the key does not exist.
    pub entry: Option<Entry>,
    /// The mark of the resource after the read. A read with a token raises the mark to that token.
    pub mark: Mark,
}

/// The status of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    /// The version of the program.
    pub version: String,
    /// The lease cluster whose tokens the store accepts. Empty if neither the store's configuration
    /// nor a request has named one yet.
    pub cluster_id: String,
    /// The smallest token that the store accepts.
    pub floor: u64,
    /// The number of writes accepted so far, on all resources.
    pub revision: u64,
    /// Number of resources that have a mark.
    pub resources: u64,
    /// Number of stored keys.
    pub keys: u64,
    /// The highest token seen on any resource.
    pub highest_token: u64,
    /// Writes and reads refused as stale since the store was started.
    pub stale_refused: u64,
    /// A hash of the access file. Empty if the store checks no rights.
    pub access_digest: String,
    /// Whether the store accepts connections without TLS.
    pub accepts_plain_text: bool,
    /// How many marks were reset since the store was created.
    pub mark_resets: u64,
    /// Identifies the database. Stores with the same one can be used together.
    pub database_id: u64,
}

/// A client of one store, or of several with the same database. Cheap to clone. Connects when first
/// used, inside a tokio runtime.
#[derive(Clone, Debug)]
pub struct StoreClient {
    inner: Arc<Inner>,
    proof: Option<GrantProof>,
}

#[derive(Debug)]
struct Inner {
    addresses: Vec<Address>,
    cluster_id: Option<ClusterId>,
    retrier: Retrier,
    /// Of the database that all stores must have. Empty until they were asked.
    database_id: OnceLock<u64>,
}

impl StoreClient {
    /// Creates a client of the store at `endpoint`, with default settings.
    ///
    /// # Errors
    /// [`BadField`], if `endpoint` is not a valid address.
    pub fn new(endpoint: &str) -> Result<Self, BadField> {
        Self::with(StoreConfig { endpoints: vec![endpoint.to_owned()], ..StoreConfig::default() })
    }

    /// Checks the configuration and creates a client, which connects when it is first used.
    ///
    /// # Errors
    /// [`BadField`], naming the field of [`StoreConfig`] whose value is not allowed.
    pub fn with(config: StoreConfig) -> Result<Self, BadField> {
        let StoreConfig {
            endpoints,
            cluster_id,
            request_timeout,
            connect_timeout,
            random,
            connector,
            runtime,
        } = config;
        let mut addresses = config::endpoints(&endpoints, &*connector)?;
        // So that clients spread over the stores.
        if addresses.len() > 1 {
            let at = usize::from(random.draw()[0]) % addresses.len();
            addresses.rotate_left(at);
        }
        let request_timeout = request_timeout_within(request_timeout)?;
        let connect_timeout = connect_timeout_within(connect_timeout)?;
        let cluster_id = ClusterId::if_told(&cluster_id)?;
        let channels = Channels::new(connector, connect_timeout);
        let retrier = Retrier::new(addresses.clone(), channels, request_timeout, random, runtime);
        let inner = Inner { addresses, cluster_id, retrier, database_id: OnceLock::new() };
        Ok(Self { inner: Arc::new(inner), proof: None })
    }

    /// The same client, which presents this proof with each token. Stores that have the cluster's
    /// keys need it.
    #[must_use]
    pub fn with_proof(&self, proof: Option<GrantProof>) -> Self {
        Self { inner: Arc::clone(&self.inner), proof }
    }

    /// The database that each request names, if there are several stores, or else 0. Two databases
    /// would have two marks, and an old token that one refuses could be accepted by the other. So
    /// the first request asks all stores that can be reached.
    ///
    /// # Errors
    /// [`StoreRefusal::WrongDatabase`] if the stores have different databases, or another
    /// [`StoreError`].
    pub async fn database_id(&self) -> Result<u64, StoreError> {
        let Inner { retrier, database_id, .. } = &*self.inner;
        match database_id.get() {
            Some(id) => return Ok(*id),
            None if !retrier.has_several_addresses().await? => return Ok(0),
            None => {}
        }
        let request = pb::StatusRequest { only_database_id: true };
        let status = |channel| async move { client(channel).status(request).await };
        let mut found = retrier.ask_each(status).await;
        if found.is_empty() {
            // The stores may only be slow. This call measures how long the second round must wait.
            found.push(retrier.call(status, |_| true).await?);
            found.extend(retrier.ask_each(status).await);
        }
        let id = found[0].database_id;
        if found.iter().any(|other| other.database_id != id) {
            return Err(StoreRefusal::WrongDatabase.into());
        }
        Ok(*database_id.get_or_init(|| id))
    }

    /// Applies mutations atomically, under an explicit token and sequence number.
    ///
    /// An unanswered write with a sequence of 1 or more is sent again, because the store recognizes
    /// the number and does not apply the write twice. With sequence 0 the store cannot recognize a
    /// repeated write. So the write is sent again only if it was surely not applied.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn write_with(
        &self,
        resource: &str,
        token: FencingToken,
        sequence: u64,
        mutations: Vec<Mutation>,
    ) -> Result<WriteResult, StoreError> {
        let request = pb::WriteRequest {
            resource: resource.to_owned(),
            token: token.get(),
            sequence,
            mutations: mutations.into_iter().map(pb::Mutation::from).collect(),
            cluster_id: cluster_id_to_wire(self.inner.cluster_id.as_ref()),
            proof: self.proof.map(proof_to_wire).unwrap_or_default(),
            database_id: 0,
        };
        CheckedWrite::try_from(request.clone())?;
        self.write_while(request, |fault| sequence > 0 || fault.surely_not_applied()).await
    }

    /// Sends one checked write, and repeats it until there is a definite answer, the request
    /// timeout passes, or `keep_on` returns false.
    ///
    /// If an attempt got no answer and the next one is refused as stale, the outcome is unknown:
    /// the first attempt may have been applied before the store saw a newer write.
    pub(crate) async fn write_while(
        &self,
        request: pb::WriteRequest,
        keep_on: impl Fn(&Fault) -> bool,
    ) -> Result<WriteResult, StoreError> {
        let request = pb::WriteRequest { database_id: self.database_id().await?, ..request };
        let in_doubt = AtomicBool::new(false);
        let call = self.inner.retrier.call(
            |channel| {
                let request = request.clone();
                async move { client(channel).write(request).await }
            },
            |fault| {
                let is_repeated = keep_on(fault);
                in_doubt.fetch_or(is_repeated && !fault.surely_not_applied(), Ordering::Relaxed);
                is_repeated
            },
        );
        match call.await.map_err(StoreError::from) {
            Ok(answer) => Ok(WriteResult { mark: mark(answer.mark), revision: answer.revision }),
            Err(no) if no.is_stale() && in_doubt.into_inner() => {
                let why = format!("an earlier attempt got no answer; the retry was refused: {no}");
                Err(Fault::OutcomeUnknown { why }.into())
            }
            Err(error) => Err(error),
        }
    }

    /// Reads one key. If `token` is given, the store first raises the resource's mark to it, or
    /// refuses the read if the token is stale.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn get(
        &self,
        resource: &str,
        key: &str,
        token: Option<FencingToken>,
    ) -> Result<ReadResult, StoreError> {
        self.get_as(resource, key, token, self.inner.cluster_id.as_ref()).await
    }

    pub(crate) async fn get_as(
        &self,
        resource: &str,
        key: &str,
        token: Option<FencingToken>,
        cluster_id: Option<&ClusterId>,
    ) -> Result<ReadResult, StoreError> {
        let request = pb::GetRequest {
            resource: resource.to_owned(),
            key: key.to_owned(),
            token: token.map(FencingToken::get),
            cluster_id: cluster_id_to_wire(cluster_id),
            proof: self.proof.map(proof_to_wire).unwrap_or_default(),
            database_id: self.database_id().await?,
        };
        let call = self.inner.retrier.call(
            |channel| {
                let request = request.clone();
                async move { client(channel).get(request).await }
            },
            |_| true,
        );
        let answer = call.await?;
        Ok(ReadResult { entry: answer.entry.map(Entry::from), mark: mark(answer.mark) })
    }

    /// Reads all keys that start with `prefix`. A token has the same effect as in
    /// [`get`](Self::get).
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn list(
        &self,
        resource: &str,
        prefix: &str,
        token: Option<FencingToken>,
    ) -> Result<Vec<Entry>, StoreError> {
        self.list_as(resource, prefix, token, self.inner.cluster_id.as_ref()).await
    }

    pub(crate) async fn list_as(
        &self,
        resource: &str,
        prefix: &str,
        token: Option<FencingToken>,
        cluster_id: Option<&ClusterId>,
    ) -> Result<Vec<Entry>, StoreError> {
        let mut entries = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = pb::ListRequest {
                resource: resource.to_owned(),
                prefix: prefix.to_owned(),
                page_size: PAGE_SIZE,
                page_token: page_token.clone(),
                token: token.map(FencingToken::get),
                cluster_id: cluster_id_to_wire(cluster_id),
                proof: self.proof.map(proof_to_wire).unwrap_or_default(),
                database_id: self.database_id().await?,
            };
            let call = self.inner.retrier.call(
                |channel| {
                    let request = request.clone();
                    async move { client(channel).list(request).await }
                },
                |_| true,
            );
            let page = call.await?;
            entries.extend(page.entries.into_iter().map(Entry::from));
            if page.next_page_token.is_empty() {
                return Ok(entries);
            }
            // Without this check, a server that repeats a page would make this loop endless.
            if page.next_page_token <= page_token {
                let why = "the server repeated a page of the list".into();
                return Err(Fault::OutcomeUnknown { why }.into());
            }
            page_token = page.next_page_token;
        }
    }

    /// Reads the status of the store.
    ///
    /// # Errors
    /// [`StoreError::Fault`].
    pub async fn status(&self) -> Result<StoreStatus, StoreError> {
        let call = self.inner.retrier.call(
            |channel| async move { client(channel).status(pb::StatusRequest::default()).await },
            |_| true,
        );
        let raw = call.await?;
        Ok(StoreStatus {
            version: raw.version,
            cluster_id: raw.cluster_id,
            floor: raw.floor,
            revision: raw.revision,
            resources: raw.resources,
            keys: raw.keys,
            highest_token: raw.highest_token,
            stale_refused: raw.stale_refused,
            access_digest: raw.access_digest,
            accepts_plain_text: raw.accepts_plain_text,
            mark_resets: raw.mark_resets,
            database_id: raw.database_id,
        })
    }

    /// The addresses, which identify the database: each lease has one queue of writes for each.
    pub(crate) fn addresses(&self) -> &[Address] {
        &self.inner.addresses
    }
}

/// The cluster id as a message field, where an empty string stands for `None`.
pub(crate) fn cluster_id_to_wire(cluster_id: Option<&ClusterId>) -> String {
    cluster_id.map_or_else(String::new, ClusterId::to_string)
}

/// Allows answers above the gRPC library's default limit of 4 MiB.
fn client(channel: Channel) -> StoreServiceClient<Channel> {
    StoreServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

fn mark(raw: Option<pb::Mark>) -> Mark {
    let pb::Mark { token, sequence } = raw.unwrap_or_default();
    Mark { token, sequence }
}

impl From<pb::Entry> for Entry {
    fn from(raw: pb::Entry) -> Self {
        let pb::Entry { key, value, version, token } = raw;
        Self { key, value, version, token }
    }
}

impl From<Mutation> for pb::Mutation {
    fn from(mutation: Mutation) -> Self {
        use pb::mutation::Operation as Wire;
        let Mutation { key, operation, expected_version } = mutation;
        let operation = match operation {
            Operation::Put(value) => Wire::Put(pb::Put { key, value }),
            Operation::Delete => Wire::Delete(pb::Delete { key }),
            Operation::Append(value) => Wire::Append(pb::Append { key, value }),
        };
        Self { operation: Some(operation), expected_version }
    }
}
