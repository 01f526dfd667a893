//! A client of the fenced store, with the fencing token as an explicit argument, for the CLI and
//! tests.
//!
//! To write under a lease, use [`StoreClient::fenced`]. It adds the sequence numbers and keeps the
//! writes in order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::proof_to_wire;
use leasehold_net::Channel;
use leasehold_types::{
    BadField, ClusterId, Fault, FencingToken, GrantProof, PAGE_BYTES_MAX, ResourceName,
    StoreRefusal,
};
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::config::{CheckedConfig, ClientConfig};
use crate::error::Error;
use crate::grant::Grant;
use crate::lease::handles::registry;
use crate::store::batch::write_batch;
use crate::store::database::Database;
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
    /// Whether a read without a token is fenced, if this process holds the resource.
    uses_own_tokens: bool,
}

#[derive(Debug)]
struct Inner {
    retrier: Retrier,
    database: Database,
    /// See [`Grant::inherited`].
    inherited: Vec<Grant>,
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
            database: Database::default(),
            inherited: Grant::inherited(),
            queues: Queues::default(),
        };
        Ok(Self { inner: Arc::new(inner), cluster_id, proof: None, uses_own_tokens: true })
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

    pub(crate) fn without_own_tokens(&self) -> Self {
        Self { uses_own_tokens: false, ..self.clone() }
    }

    /// See [`Database::id`].
    pub(crate) async fn database_id(&self) -> Result<u64, Error> {
        self.inner.database.id(self.retrier(), self.retrier().deadline()).await
    }

    /// Sends validated writes in order. See [`write_batch`].
    pub(super) async fn write_all(
        &self,
        mut requests: Vec<pb::WriteRequest>,
        timeout: Duration,
        should_retry: impl Fn(&Fault) -> bool,
        on_error: impl Fn(&Error),
    ) -> Vec<WriteOutcome> {
        let Inner { retrier, database, .. } = &*self.inner;
        let deadline = retrier.config.runtime.now() + timeout;
        let id = match database.id(retrier, deadline).await {
            Ok(id) => id,
            Err(error) => return vec![Err(error); requests.len()],
        };
        for request in &mut requests {
            (request.cluster_id, request.proof) = self.grant();
            request.database_id = id;
        }
        let send =
            |it| write_batch(retrier, it, retrier.left_until(deadline), &should_retry, &on_error);
        // With only one store, no write is refused for its database.
        let copies = if id == 0 { Vec::new() } else { requests.clone() };
        let mut outcomes = send(requests).await;
        let refused = outcomes.iter_mut().zip(copies).filter(|(it, _)| is_wrong_database(it));
        let (refused, mut again): (Vec<_>, Vec<_>) = refused.unzip();
        if !again.is_empty() {
            let retried = match database.follow(retrier, id).await {
                Ok(id) => {
                    again.iter_mut().for_each(|request| request.database_id = id);
                    send(again).await
                }
                Err(error) => vec![Err(error); again.len()],
            };
            refused.into_iter().zip(retried).for_each(|(outcome, retried)| *outcome = retried);
        }
        outcomes
    }

    /// Reads one key. This does not need a lease. If `token` is given, the store first raises the
    /// resource's high-water mark to it, or refuses the read if the token is stale.
    ///
    /// Without `token`, the read has the token of a valid lease of this process on `resource`, or
    /// that of `leasehold lock`. So no earlier holder can change the value afterwards. If the store
    /// refuses that token, the read is repeated without it.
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
        let get = |store: Self, token: Option<FencingToken>, deadline| async move {
            let (cluster_id, proof) = store.grant();
            let request = |database_id| pb::GetRequest {
                resource: resource.to_owned(),
                key: key.to_owned(),
                token: token.map(FencingToken::get),
                cluster_id: cluster_id.clone(),
                proof: proof.clone(),
                database_id,
            };
            store.read(deadline, request, |mut to, it| async move { to.get(it).await }).await
        };
        let answer = self.with_best_token(resource, token, get).await?;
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
        let list = |store: Self, token: Option<FencingToken>, mut deadline| async move {
            let (mut entries, mut page_token) = (Vec::new(), String::new());
            loop {
                let page = store.read_page(resource, prefix, token, &page_token, deadline).await?;
                entries.extend(page.entries.into_iter().map(Entry::from));
                if !next_page(&mut page_token, page.next_page_token)? {
                    return Ok(entries);
                }
                deadline = store.retrier().deadline();
            }
        };
        self.with_best_token(resource, token, list).await
    }

    /// Reads one page of [`list`](Self::list), and advances `page_token`. That token is empty
    /// before the first page, and after the last one.
    pub(crate) async fn list_page(
        &self,
        resource: &str,
        prefix: &str,
        token: Option<FencingToken>,
        page_token: &mut String,
    ) -> Result<Vec<Entry>, Error> {
        let at = page_token.as_str();
        let read = |store: Self, token, deadline| async move {
            store.read_page(resource, prefix, token, at, deadline).await
        };
        let page = self.with_best_token(resource, token, read).await?;
        next_page(page_token, page.next_page_token)?;
        Ok(page.entries.into_iter().map(Entry::from).collect())
    }

    async fn read_page(
        &self,
        resource: &str,
        prefix: &str,
        token: Option<FencingToken>,
        page_token: &str,
        deadline: Instant,
    ) -> Result<pb::ListResponse, Error> {
        let (cluster_id, proof) = self.grant();
        let request = |database_id| pb::ListRequest {
            resource: resource.to_owned(),
            prefix: prefix.to_owned(),
            page_size: PAGE_SIZE,
            page_token: page_token.to_owned(),
            token: token.map(FencingToken::get),
            cluster_id: cluster_id.clone(),
            proof: proof.clone(),
            database_id,
        };
        self.read(deadline, request, |mut to, it| async move { to.list(it).await }).await
    }

    /// Reads with `token`, or else with a token that this process has for the resource. If the store
    /// refuses that one, it also refuses the writes that could depend on the read.
    async fn with_best_token<T, Fut: Future<Output = Result<T, Error>>>(
        &self,
        resource: &str,
        token: Option<FencingToken>,
        read: impl Fn(Self, Option<FencingToken>, Instant) -> Fut,
    ) -> Result<T, Error> {
        let deadline = self.retrier().deadline();
        if token.is_none() && self.uses_own_tokens {
            for (store, own) in self.own_tokens(resource) {
                match read(store, Some(own), deadline).await {
                    Err(Error::Store(_) | Error::Denied(_) | Error::Refused(_)) => {}
                    answer => return answer,
                }
            }
        }
        read(self.clone(), token, deadline).await
    }

    /// The tokens of this process's leases and of `leasehold lock`, each with a client that sends
    /// its proof.
    fn own_tokens(&self, resource: &str) -> Vec<(Self, FencingToken)> {
        let sender = |cluster_id, proof| self.with_proof(proof).with_cluster(cluster_id);
        // The store reports an invalid name.
        let leases = ResourceName::new(resource).map(|name| registry::valid_leases(&name));
        let leases = leases.unwrap_or_default().into_iter();
        let leases = leases.map(|it| (sender(it.cluster_id.clone(), it.view.proof()), it.token));
        let inherited = self.inner.inherited.iter().find(|grant| grant.fenced_as == resource);
        let inherited =
            inherited.map(|it| (sender(ClusterId::new(&it.cluster_id).ok(), it.proof), it.token));
        leases.chain(inherited).collect()
    }

    /// Reads the status of the store.
    ///
    /// # Errors
    /// * [`Error::Denied`] if the store denies access to this client.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn status(&self) -> Result<StoreStatus, Error> {
        let attempt =
            |link| async { Ok(service(link).status(pb::StatusRequest::default()).await?) };
        Ok(self.retrier().call(None, attempt, |_| true).await?.into_inner().into())
    }

    /// Sends the request for the client's database, and again if the stores were restored.
    async fn read<R, T, Fut: Future<Output = Result<Response<T>, Status>>>(
        &self,
        deadline: Instant,
        request: impl Fn(u64) -> R,
        send: impl Fn(StoreServiceClient<Channel>, R) -> Fut,
    ) -> Result<T, Error> {
        let (Inner { retrier, database, .. }, request, send) = (&*self.inner, &request, &send);
        let call = |id| {
            let attempt = move |link| {
                let answer = send(service(link), request(id));
                async move { Ok(answer.await?.into_inner()) }
            };
            retrier.call_within(retrier.left_until(deadline), None, attempt, |_| true)
        };
        let id = database.id(retrier, deadline).await?;
        let answer = call(id).await;
        if is_wrong_database(&answer) {
            call(database.follow(retrier, id).await?).await
        } else {
            answer
        }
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

const fn is_wrong_database<T>(answer: &Result<T, Error>) -> bool {
    matches!(answer, Err(Error::Store(StoreRefusal::WrongDatabase)))
}

/// Allows responses above the gRPC library's default limit of 4 MiB.
fn service(link: Link) -> StoreServiceClient<Channel> {
    StoreServiceClient::new(link.channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}
