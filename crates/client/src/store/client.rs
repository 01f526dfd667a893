//! A client of the fenced store, with the fencing token as an explicit argument, for the CLI and
//! tests.
//!
//! To write under a lease, use [`StoreClient::fenced`]. It adds the sequence numbers and keeps the
//! writes in order.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::proof_to_wire;
use leasehold_net::Channel;
use leasehold_types::{
    BadField, ClusterId, Fault, FencingToken, GrantProof, PAGE_BYTES_MAX, StoreRefusal,
};
use tonic::{Response, Status};

use crate::config::{CheckedConfig, ClientConfig};
use crate::error::Error;
use crate::store::batch::write_batch;
use crate::store::queues::Queues;
use crate::store::types::{Entry, Mutation, ReadResult, StoreStatus};
use crate::transport::channels::Link;
use crate::transport::pages::{PAGE_SIZE, next_page};
use crate::transport::retry::Retrier;
use crate::transport::write_stream::WriteOutcome;

/// Maximum size of a response. The store ends a page after the entry that exceeds
/// [`PAGE_BYTES_MAX`], so a response can be larger by one entry, plus overhead.
const RESPONSE_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX;

/// A client of one store, or of several with the same database. Cheap to clone. Connects when first
/// used, inside a tokio runtime.
#[derive(Clone, Debug)]
pub struct StoreClient {
    inner: Arc<Inner>,
    /// The cluster that has issued the tokens.
    cluster_id: Option<ClusterId>,
    proof: Option<GrantProof>,
}

#[derive(Debug)]
struct Inner {
    retrier: Retrier,
    /// The id of the database that all stores must share. Fetched on first use.
    database_id: OnceLock<u64>,
    /// For the writes without a sequence number.
    queues: Queues,
}

impl StoreClient {
    /// Creates a client of the store at `endpoint`, with default settings.
    ///
    /// # Errors
    /// [`BadField`], if `endpoint` is not a valid address.
    pub fn new(endpoint: &str) -> Result<Self, BadField> {
        Self::with_config(ClientConfig {
            endpoints: vec![endpoint.to_owned()],
            ..ClientConfig::default()
        })
    }

    /// Creates a client with [`ClientConfig::store_from_env`].
    ///
    /// # Errors
    /// [`BadField`] if [`ClientConfig::store_from_env`] fails, or an address or the cluster id is
    /// invalid.
    pub fn from_env() -> Result<Self, BadField> {
        Self::with_config(ClientConfig::store_from_env()?)
    }

    /// Checks the configuration and creates a client, which connects when it is first used.
    ///
    /// * `endpoints` are stores with the same database. Only stores whose data is in PostgreSQL can
    ///   share a database.
    /// * `cluster_id` identifies the cluster that issues the tokens, because a store refuses tokens
    ///   from other clusters. An empty id skips this check. A [`FencedStore`](crate::FencedStore)
    ///   uses the id from its lease instead.
    /// * `holder` is ignored.
    ///
    /// # Errors
    /// [`BadField`], naming the field of [`ClientConfig`] whose value is not allowed.
    pub fn with_config(config: ClientConfig) -> Result<Self, BadField> {
        let mut config = CheckedConfig::try_from(config)?;
        // Start at a random store to spread the load.
        if config.endpoints.len() > 1 {
            let at = usize::from(config.random.draw()[0]) % config.endpoints.len();
            config.endpoints.rotate_left(at);
        }
        let cluster_id = config.cluster_id.clone();
        let inner = Inner {
            retrier: Retrier::new(config),
            database_id: OnceLock::new(),
            queues: Queues::default(),
        };
        Ok(Self { inner: Arc::new(inner), cluster_id, proof: None })
    }

    /// Returns a clone that sends this proof with each token. Without a proof, the store asks the
    /// cluster, and accepts only a live lease of this client's principal.
    #[must_use]
    pub fn with_proof(&self, proof: Option<GrantProof>) -> Self {
        Self { proof, ..self.clone() }
    }

    /// Sets the cluster id that is sent with tokens. `None` keeps the configured id.
    pub(crate) fn with_cluster(self, cluster_id: Option<ClusterId>) -> Self {
        Self { cluster_id: cluster_id.or(self.cluster_id), ..self }
    }

    pub(crate) fn retrier(&self) -> &Retrier {
        &self.inner.retrier
    }

    pub(super) fn queues(&self) -> &Queues {
        &self.inner.queues
    }

    /// The database id to send with each request, or 0 if there is only one store. Two databases
    /// would have two high-water marks, so one of them could accept a stale token. The first
    /// request therefore checks that all reachable stores have the same database.
    pub(crate) async fn database_id(&self) -> Result<u64, Error> {
        let Inner { retrier, database_id, .. } = &*self.inner;
        match database_id.get() {
            Some(id) => return Ok(*id),
            None if !retrier.has_several_addresses().await? => return Ok(0),
            None => {}
        }
        let request = pb::StatusRequest { only_database_id: true };
        let status = |link| async move { Ok(service(link).status(request).await?.into_inner()) };
        let mut found = retrier.broadcast(status).await;
        if found.is_empty() {
            // The stores may just be slow. This call measures the round trip, which sets the next
            // timeout.
            found.push(retrier.call(None, status, |_| true).await?);
            found.extend(retrier.broadcast(status).await);
        }
        let id = found[0].database_id;
        if found.iter().any(|other| other.database_id != id) {
            return Err(StoreRefusal::WrongDatabase.into());
        }
        Ok(*database_id.get_or_init(|| id))
    }

    /// Sends validated writes in order. See [`write_batch`].
    pub(super) async fn write_all(
        &self,
        mut requests: Vec<pb::WriteRequest>,
        timeout: Duration,
        should_retry: impl Fn(&Fault) -> bool,
        on_error: impl Fn(&Error),
    ) -> Vec<WriteOutcome> {
        let database_id = match self.database_id().await {
            Ok(id) => id,
            Err(error) => return vec![Err(error); requests.len()],
        };
        for request in &mut requests {
            (request.cluster_id, request.proof) = self.grant();
            request.database_id = database_id;
        }
        write_batch(self.retrier(), requests, timeout, should_retry, on_error).await
    }

    /// Reads one key. This does not need a lease. If `token` is given, the store first raises the
    /// resource's high-water mark to it, or refuses the read if the token is stale.
    ///
    /// # Errors
    /// * [`Error::BadField`] if `resource` or `key` is invalid.
    /// * [`Error::Store`] if the token is stale, or the store is not bound to this cluster.
    /// * [`Error::Denied`] if the client lacks the `read` permission. A read with a token needs
    ///   `write`, and a proof if the lease is another principal's.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn get(
        &self,
        resource: &str,
        key: &str,
        token: Option<FencingToken>,
    ) -> Result<ReadResult, Error> {
        let (cluster_id, proof) = self.grant();
        let request = pb::GetRequest {
            resource: resource.to_owned(),
            key: key.to_owned(),
            token: token.map(FencingToken::get),
            cluster_id,
            proof,
            database_id: self.database_id().await?,
        };
        let answer = self.read(request, |mut to, it| async move { to.get(it).await }).await?;
        Ok(ReadResult { entry: answer.entry.map(Entry::from), mark: answer.mark.into() })
    }

    /// Reads all keys that start with `prefix`. A token has the same effect as in
    /// [`get`](Self::get).
    ///
    /// # Errors
    /// * [`Error::BadField`] if `resource` or `prefix` is invalid.
    /// * [`Error::Store`] if the token is stale, or the store is not bound to this cluster.
    /// * [`Error::Denied`] if the client lacks the `read` permission. A read with a token needs
    ///   `write`, and a proof if the lease is another principal's.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn list(
        &self,
        resource: &str,
        prefix: &str,
        token: Option<FencingToken>,
    ) -> Result<Vec<Entry>, Error> {
        let ((cluster_id, proof), mut entries) = (self.grant(), Vec::new());
        let mut request = pb::ListRequest {
            resource: resource.to_owned(),
            prefix: prefix.to_owned(),
            page_size: PAGE_SIZE,
            page_token: String::new(),
            token: token.map(FencingToken::get),
            cluster_id,
            proof,
            database_id: self.database_id().await?,
        };
        loop {
            let call = self.read(request.clone(), |mut to, it| async move { to.list(it).await });
            let page = call.await?;
            entries.extend(page.entries.into_iter().map(Entry::from));
            if !next_page(&mut request.page_token, page.next_page_token)? {
                return Ok(entries);
            }
        }
    }

    /// Reads the status of the store.
    ///
    /// # Errors
    /// * [`Error::Denied`] if the store denies access to this client.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn status(&self) -> Result<StoreStatus, Error> {
        let request = pb::StatusRequest::default();
        Ok(self.read(request, |mut to, it| async move { to.status(it).await }).await?.into())
    }

    async fn read<R: Clone, T, Fut: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: R,
        send: impl Fn(StoreServiceClient<Channel>, R) -> Fut,
    ) -> Result<T, Error> {
        let attempt = |link| {
            let answer = send(service(link), request.clone());
            async move { Ok(answer.await?.into_inner()) }
        };
        self.retrier().call(None, attempt, |_| true).await
    }

    /// The cluster id and the proof as message fields, which are empty for `None`.
    fn grant(&self) -> (String, Bytes) {
        let cluster_id = self.cluster_id.as_ref().map(ClusterId::to_string);
        (cluster_id.unwrap_or_default(), self.proof.map(proof_to_wire).unwrap_or_default())
    }
}

/// A write without the fields that [`StoreClient::write_all`] adds.
pub(super) fn write_request(
    resource: &str,
    token: FencingToken,
    sequence: u64,
    mutations: Vec<Mutation>,
) -> pb::WriteRequest {
    let (resource, token) = (resource.to_owned(), token.get());
    let mutations = mutations.into_iter().map(|mutation| mutation.0).collect();
    pb::WriteRequest { resource, token, sequence, mutations, ..Default::default() }
}

/// Allows responses above the gRPC library's default limit of 4 MiB.
fn service(link: Link) -> StoreServiceClient<Channel> {
    StoreServiceClient::new(link.channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}
