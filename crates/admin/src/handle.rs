//! [`Admin`], and its calls to single servers.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_client::internal::outcome_unknown;
use leasehold_client::{Client, ClientConfig};
use leasehold_net::Channel;
use leasehold_types::{Address, BadField, ClusterId};
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Response, Status};

use crate::error::Error;
use crate::progress::Progress;

/// After this time without an answer, a second attempt starts beside the first.
const HEDGE_AFTER: Duration = Duration::from_millis(500);

pub(crate) type AdminService = AdminServiceClient<Channel>;

/// The calls for the operators of a cluster and its stores. Use it inside a tokio runtime.
///
/// An operation fails when it has made no progress for the request timeout. Addresses are those
/// for clients, as `host:port` with or without a scheme.
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) config: ClientConfig,
    report: fn(&str),
}

impl Admin {
    /// Only the operations that use the endpoints check them. So there may be none, as for
    /// [`init`](Self::init).
    pub fn new(config: ClientConfig) -> Self {
        Self { config, report: |text| tracing::debug!("{text}") }
    }

    /// Calls `report` with a text for people, whenever a long operation has another state.
    #[must_use]
    pub fn on_progress(self, report: fn(&str)) -> Self {
        Self { report, ..self }
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress::new(self.report, self.config.runtime.clone(), self.timeout())
    }

    pub(crate) fn client(&self) -> Result<Client, BadField> {
        Client::new(self.config.clone())
    }

    /// The same handle, for the nodes of this cluster at these addresses.
    pub(crate) fn at(&self, endpoints: &[String], cluster_id: &str) -> Self {
        let (endpoints, cluster_id) = (endpoints.to_vec(), cluster_id.to_owned());
        Self { config: ClientConfig { endpoints, cluster_id, ..self.config.clone() }, ..*self }
    }

    /// The same handle, bound to the cluster that answers at the endpoints.
    pub(crate) async fn identified(&self) -> Result<Self, Error> {
        Ok(self.at(&self.config.endpoints, self.client()?.cluster_id().await?.as_str()))
    }

    pub(crate) fn cluster_id(&self) -> Result<Option<ClusterId>, BadField> {
        ClusterId::if_told(&self.config.cluster_id)
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.config.request_timeout
    }

    pub(crate) fn now(&self) -> Instant {
        self.config.runtime.now()
    }

    pub(crate) async fn in_time<F: Future>(&self, future: F) -> Option<F::Output> {
        self.config.runtime.timeout(self.timeout(), future).await
    }

    /// A new connection, which is made at its first call.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, BadField> {
        let bad = |_| BadField::new("address", format!("{address:?}"), "host:port");
        let endpoint = Endpoint::from_shared(format!("http://{}", bare(address))).map_err(bad)?;
        Ok(self.config.connector.connect_lazily(endpoint))
    }

    /// The addresses that an endpoint stands for: one for each node behind a name.
    pub(crate) async fn addresses_of(&self, endpoint: &str) -> Vec<String> {
        let Ok(name) = Address::new("endpoint", bare(endpoint)) else {
            return vec![endpoint.to_owned()];
        };
        self.config.connector.addresses(&name).await.iter().map(Address::to_string).collect()
    }

    /// Waits for the answer to one call.
    pub(crate) async fn answer<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        let why = || format!("the node did not answer within {}", human(self.timeout()));
        Ok(self.in_time(call).await.ok_or_else(|| outcome_unknown(why()))??.into_inner())
    }

    /// A hedged request: starts further attempts at growing intervals, and returns the first
    /// result. Unlike a retry, it also returns a failure, because that is what an operator asks
    /// for.
    pub(crate) async fn hedged<F: Future>(&self, attempt: impl Fn() -> F) -> F::Output {
        let (mut attempts, mut interval) = (FuturesUnordered::new(), HEDGE_AFTER);
        loop {
            attempts.push(attempt());
            if let Some(Some(result)) = self.config.runtime.timeout(interval, attempts.next()).await
            {
                return result;
            }
            interval += interval / 2;
        }
    }
}

/// Removes the scheme from an address.
pub(crate) fn bare(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, bare)| bare)
}

/// Formats a duration for people, rounded down to milliseconds.
pub(crate) fn human(duration: Duration) -> String {
    let below_ms = Duration::from_nanos((duration.subsec_nanos() % 1_000_000).into());
    humantime::format_duration(duration - below_ms).to_string()
}
