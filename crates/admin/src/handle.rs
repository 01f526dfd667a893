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

/// The delay before a hedged attempt starts.
const HEDGE_AFTER: Duration = Duration::from_millis(500);

pub(crate) type AdminService = AdminServiceClient<Channel>;

/// An admin client for a cluster and its stores. Use it inside a tokio runtime.
///
/// An operation fails when it has made no progress for the request timeout. Addresses are client
/// addresses, as `host:port` with or without a scheme.
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) config: ClientConfig,
    report: fn(&str),
    /// The client for all calls. Without it, each operation has its own connections.
    shared: Option<Client>,
}

impl Admin {
    /// Creates an admin client. Endpoints are validated on use, and may be empty, as for
    /// [`init`](Self::init).
    pub fn new(config: ClientConfig) -> Self {
        Self { config, report: |text| tracing::debug!("{text}"), shared: None }
    }

    /// Calls `report` with a progress message whenever a long operation changes state.
    #[must_use]
    pub fn on_progress(self, report: fn(&str)) -> Self {
        Self { report, ..self }
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress::new(self.report, self.config.runtime.clone(), self.timeout())
    }

    pub(crate) fn client(&self) -> Result<Client, BadField> {
        self.shared.clone().map_or_else(|| Client::new(self.config.clone()), Ok)
    }

    /// Makes all operations share their connections, for a caller that runs thousands of them.
    pub fn with_one_client(self) -> Result<Self, BadField> {
        Ok(Self { shared: Some(self.client()?), ..self })
    }

    /// Returns a copy of this client with other endpoints and another cluster id.
    pub(crate) fn with_endpoints(&self, endpoints: &[String], cluster_id: &str) -> Self {
        let (endpoints, cluster_id) = (endpoints.to_vec(), cluster_id.to_owned());
        Self {
            config: ClientConfig { endpoints, cluster_id, ..self.config.clone() },
            shared: None,
            ..*self
        }
    }

    /// Returns a copy of this client that is pinned to the id of the cluster at the endpoints.
    pub(crate) async fn pinned_to_cluster(&self) -> Result<Self, Error> {
        Ok(self.with_endpoints(&self.config.endpoints, self.client()?.cluster_id().await?.as_str()))
    }

    pub(crate) fn cluster_id(&self) -> Result<Option<ClusterId>, BadField> {
        ClusterId::parse_optional(&self.config.cluster_id)
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.config.request_timeout
    }

    pub(crate) fn now(&self) -> Instant {
        self.config.runtime.now()
    }

    pub(crate) async fn with_timeout<F: Future>(&self, future: F) -> Option<F::Output> {
        self.config.runtime.timeout(self.timeout(), future).await
    }

    /// Creates a channel that connects on first use.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, BadField> {
        // Later errors show the address, so it must not contain a password.
        let endpoint = Endpoint::from_shared(format!("http://{}", strip_scheme(address))).ok();
        let endpoint = endpoint
            .filter(|_| !address.contains(['@', '=']))
            .ok_or_else(|| BadField::new("address", Address::quote(address), "host:port"))?;
        Ok(self.config.connector.connect_lazily(endpoint))
    }

    /// Resolves an endpoint to one address for each node behind its DNS name.
    pub(crate) async fn addresses_of(&self, endpoint: &str) -> Vec<String> {
        let Ok(name) = Address::new("endpoint", strip_scheme(endpoint)) else {
            return vec![endpoint.to_owned()];
        };
        self.config.connector.addresses(&name).await.iter().map(Address::to_string).collect()
    }

    /// Waits for the response to one call.
    pub(crate) async fn await_response<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        let why = || format!("the node did not reply within {}", format_duration(self.timeout()));
        Ok(self.with_timeout(call).await.ok_or_else(|| outcome_unknown(why()))??.into_inner())
    }

    /// A hedged request: starts further attempts at growing intervals, and returns the first
    /// result. Unlike a retry, it also returns a failure, because an operator needs to see it.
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

/// Removes the scheme and a final slash from an address.
pub(crate) fn strip_scheme(address: &str) -> &str {
    let bare = address.split_once("://").map_or(address, |(_, bare)| bare);
    bare.strip_suffix('/').unwrap_or(bare)
}

/// Formats a duration for display, rounded down to milliseconds.
pub(crate) fn format_duration(duration: Duration) -> String {
    let below_ms = Duration::from_nanos((duration.subsec_nanos() % 1_000_000).into());
    humantime::format_duration(duration - below_ms).to_string()
}
