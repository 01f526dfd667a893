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

/// Who may use a web UI.
#[derive(Debug, Default)]
pub(crate) struct Audience {
    /// The host names that browsers may use, besides `localhost` and IP addresses.
    pub(crate) hosts: Vec<String>,
    /// Whether everybody who reaches the port is served, without a key.
    pub(crate) is_public: bool,
}

impl UiHandle {
    /// Starts serving, with a random key unless the audience is public. The key is in the URL
    /// fragment, which browsers never send to a server.
    pub(crate) async fn start(
        (listen, tls): (SocketAddr, Option<TlsServer>),
        (config, stores): (ClientConfig, Vec<String>),
        Audience { hosts, is_public }: Audience,
        bearer_connector: Option<TlsConnector>,
    ) -> Result<Self, Failure> {
        let is_encrypted = tls.is_some();
        let scheme = if is_encrypted { "https" } else { "http" };
        let bound = leasehold_host::listen("--listen", listen, tls).await;
        let (address, connections) = bound.map_err(Failure::from_error)?;
        let random = || getrandom::u64().map_err(Failure::other);
        let key = format!("{:016x}{:016x}", random()?, random()?);
        let key = (!is_public).then_some(key);
        let fragment = key.as_ref().map(|key| format!("#key={key}")).unwrap_or_default();
        let (web_ui, mut _task) = (
            UiServer::new(
                config,
                stores,
                RequestGuard { key, hosts, is_encrypted },
                bearer_connector,
            ),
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
