//! Serves the web UI in the background, for `ui`, `dev` and `demo`.

use std::net::SocketAddr;
use std::sync::Arc;

use leasehold_client::ClientConfig;
use leasehold_host::TlsServer;
use leasehold_net::TlsConnector;
use leasehold_ui::{RequestGuard, UiServer};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::exit::Failure;
use crate::output::Show;

/// Serves the web UI until dropped.
#[derive(Debug, Serialize)]
pub(crate) struct UiHandle {
    /// The URL to open in a browser.
    pub(crate) url: String,
    #[serde(skip)]
    pub(crate) web_ui: Arc<UiServer>,
    #[serde(skip)]
    _task: JoinSet<()>,
}

impl UiHandle {
    /// Starts serving. On loopback, requests need a random key. The key is in the URL fragment,
    /// which browsers never send to a server.
    pub(crate) async fn start(
        (listen, tls): (SocketAddr, Option<TlsServer>),
        (config, stores): (ClientConfig, Vec<String>),
        guard: RequestGuard,
        bearer_connector: Option<TlsConnector>,
    ) -> Result<Self, Failure> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let bound = leasehold_host::listen("--listen", listen, tls).await;
        let (address, connections) = bound.map_err(Failure::from_error)?;
        let random = || getrandom::u64().map_err(Failure::other);
        let key = format!("{:016x}{:016x}", random()?, random()?);
        let key = listen.ip().to_canonical().is_loopback().then_some(key);
        let fragment = key.as_ref().map(|key| format!("#key={key}")).unwrap_or_default();
        let (web_ui, mut _task) = (
            UiServer::new(config, stores, RequestGuard { key, ..guard }, bearer_connector),
            JoinSet::new(),
        );
        _task.spawn(web_ui.clone().serve(connections));
        Ok(Self { url: format!("{scheme}://{address}/{fragment}"), web_ui, _task })
    }
}

impl Show for UiHandle {
    fn text(&self) -> String {
        self.url.clone()
    }
}
