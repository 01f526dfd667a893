//! [`Client`], the handle of a lease cluster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_net::Channel;
use leasehold_types::BadField;
use tokio::sync::oneshot;
use tonic::{Response, Status};

use crate::config::{CheckedConfig, ClientConfig};
use crate::error::{Error, outcome_unknown, shutdown_error};
use crate::grant::Grant;
use crate::lease::monitor::{Monitor, Stats};
use crate::lease::rules::claims::ClaimKey;
use crate::lease::session::{EndRequest, SessionHandle};
use crate::transport::identity::{Identity, Purpose};
use crate::transport::retry::Retrier;

/// A client of one lease cluster. Cheap to clone. Use it inside a tokio runtime.
///
/// The first acquire starts a background task, which renews all leases over one stream. When all
/// clones and guards are dropped, the task waits for the responses to their releases and then
/// exits. If no responses arrive, it exits after a ttl plus the request timeout.
///
/// Dropping a guard does not wait for its release. To be sure that a lease is released before the
/// program exits, await [`LeaseGuard::release`](crate::LeaseGuard::release) or [`Client::close`].
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    id: OnceLock<u128>,
    identity: Arc<Identity>,
    monitor: Arc<Monitor>,
    session: OnceLock<SessionHandle>,
    next_key: AtomicU64,
    is_closed: AtomicBool,
    retrier: Retrier,
    /// See [`Grant::inherited`].
    inherited: Vec<Grant>,
}

impl Client {
    /// Checks the configuration and creates a client, which connects when it is first used.
    ///
    /// # Errors
    /// [`BadField`], naming the field of [`ClientConfig`] whose value is not allowed.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example() -> Result<(), Error> {
    /// let client = Client::new(ClientConfig {
    ///     endpoints: vec!["node1:7100".into(), "node2:7100".into(), "node3:7100".into()],
    ///     ..ClientConfig::default()
    /// })?;
    /// # Ok(()) }
    /// ```
    pub fn new(config: ClientConfig) -> Result<Self, BadField> {
        let config = CheckedConfig::try_from(config)?;
        let inner = Inner {
            id: OnceLock::new(),
            identity: Arc::new(Identity::new(config.clone())),
            monitor: Arc::new(Monitor::new(Arc::clone(&config.clock))),
            session: OnceLock::new(),
            next_key: AtomicU64::new(1),
            is_closed: AtomicBool::new(false),
            retrier: Retrier::new(config),
            inherited: Grant::inherited(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Creates a client with [`ClientConfig::from_env`].
    ///
    /// # Errors
    /// [`BadField`] if [`ClientConfig::from_env`] fails, or an address or the cluster id is
    /// invalid.
    pub fn from_env() -> Result<Self, BadField> {
        Self::new(ClientConfig::from_env()?)
    }

    /// Whether this client or a clone has a valid lease on `resource`. Does not send a request.
    /// Leases are not reentrant, so a second acquire would wait for the first lease to end.
    pub async fn holds(&self, resource: &str) -> bool {
        let (reply, answer) = oneshot::channel();
        self.session().end(EndRequest::Holds(resource.to_owned(), reply));
        answer.await.unwrap_or(false)
    }

    /// A snapshot of the statistics of this client and its clones, including the leases that
    /// recipes hold. It sends no request, and its cost does not grow with the number of leases. It
    /// also works outside of a runtime, and after [`close`](Self::close).
    pub fn stats(&self) -> Stats {
        self.inner.monitor.stats()
    }

    /// Closes this client and its clones. Waiting and later acquires fail with [`Error::Closed`],
    /// and the call waits for their cancellation. Reads and watches keep working.
    ///
    /// Each lease gets a [stop notice](crate::LeaseGuard::notice), but stays valid, because its work
    /// may still run. The client renews it until the application ends it: at most until its
    /// `max_hold`, or else for two minutes. This call does not wait for that.
    ///
    /// Cancel safe: the client keeps ending the claims in the background.
    ///
    /// # Errors
    /// [`Error::Fault`] if a release or cancellation is still unconfirmed after the request
    /// timeout. That claim expires after its ttl at the latest.
    pub async fn close(&self) -> Result<(), Error> {
        self.inner.is_closed.store(true, Ordering::Relaxed);
        self.session().end(EndRequest::Close);
        self.flush().await
    }

    /// Waits for all pending releases and cancellations, such as those from dropped guards. Does
    /// not affect other claims. Call it before the program exits.
    ///
    /// # Errors
    /// [`Error::Fault`] if a release or cancellation is still unconfirmed after the request
    /// timeout.
    pub async fn flush(&self) -> Result<(), Error> {
        let (reply, answer) = oneshot::channel();
        self.session().end(EndRequest::Flush(reply));
        let CheckedConfig { runtime, request_timeout, .. } = self.config();
        match runtime.timeout(*request_timeout, answer).await {
            Some(answer) => answer.map_err(|_| shutdown_error()),
            None => Err(outcome_unknown(
                "the release or cancellation of a claim was not confirmed in time",
            )
            .into()),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.inner.is_closed.load(Ordering::Relaxed)
    }

    /// Whether a `leasehold lock` on `resource` encloses this process.
    pub(crate) fn runs_under_lock(&self, resource: &str) -> bool {
        self.inner.inherited.iter().any(|grant| grant.fenced_as == resource)
    }

    pub(crate) fn config(&self) -> &CheckedConfig {
        &self.inner.retrier.config
    }

    /// A random number that tells this client from all others.
    pub(crate) fn id(&self) -> u128 {
        *self.inner.id.get_or_init(|| u128::from_le_bytes(self.config().random.draw()))
    }

    pub(crate) fn monitor(&self) -> &Monitor {
        &self.inner.monitor
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Sends a request to the lease service of this client's cluster, with retries.
    pub(crate) async fn ask<R: Clone, T, Fut: Future<Output = Result<Response<T>, Status>>>(
        &self,
        purpose: Purpose,
        request: R,
        send: impl Fn(LeaseServiceClient<Channel>, R) -> Fut,
    ) -> Result<T, Error> {
        let attempt = |channel| {
            let answer = send(LeaseServiceClient::new(channel), request.clone());
            async move { Ok(answer.await?.into_inner()) }
        };
        self.call(purpose, attempt).await
    }

    /// Like [`ask`](Self::ask), for any service.
    pub(crate) async fn call<T, Fut: Future<Output = Result<T, Error>>>(
        &self,
        purpose: Purpose,
        attempt: impl Fn(Channel) -> Fut,
    ) -> Result<T, Error> {
        let Inner { identity, retrier, .. } = &*self.inner;
        match retrier.call(Some((identity, purpose)), |link| attempt(link.channel), |_| true).await
        {
            Err(Error::Fault(fault)) => Err(identity.explain(fault, purpose).into()),
            answer => answer,
        }
    }

    pub(crate) fn session(&self) -> &SessionHandle {
        let Inner { identity, monitor, session, .. } = &*self.inner;
        session.get_or_init(|| {
            SessionHandle::start(self.config().clone(), Arc::clone(identity), Arc::clone(monitor))
        })
    }

    pub(crate) fn next_key(&self) -> ClaimKey {
        ClaimKey(self.inner.next_key.fetch_add(1, Ordering::Relaxed))
    }
}
