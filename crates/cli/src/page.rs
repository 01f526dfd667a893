//! Serves the page in the background, for `ui`, `dev` and `demo`.

use std::net::SocketAddr;
use std::sync::Arc;

use leasehold_client::ClientConfig;
use leasehold_host::TlsServer;
use leasehold_net::TlsConnector;
use leasehold_ui::{Guard, Page};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::exit::Failure;
use crate::output::Show;

/// The page is served until this is dropped.
#[derive(Debug, Serialize)]
pub(crate) struct ServedPage {
    /// The address for a browser.
    pub(crate) url: String,
    #[serde(skip)]
    pub(crate) page: Arc<Page>,
    #[serde(skip)]
    _task: JoinSet<()>,
}

impl ServedPage {
    /// On loopback, the guard gets a new key. It stands in the fragment of the address, which a
    /// browser sends to no server.
    pub(crate) async fn start(
        (listen, tls): (SocketAddr, Option<TlsServer>),
        (config, stores): (ClientConfig, Vec<String>),
        guard: Guard,
        passing: Option<TlsConnector>,
    ) -> Result<Self, Failure> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let bound = leasehold_host::listen("--listen", listen, tls).await;
        let (address, connections) = bound.map_err(Failure::because)?;
        let random = || getrandom::u64().map_err(Failure::other);
        let key = format!("{:016x}{:016x}", random()?, random()?);
        let key = listen.ip().to_canonical().is_loopback().then_some(key);
        let fragment = key.as_ref().map(|key| format!("#key={key}")).unwrap_or_default();
        let (page, mut _task) =
            (Page::new(config, stores, Guard { key, ..guard }, passing), JoinSet::new());
        _task.spawn(page.clone().serve(connections));
        Ok(Self { url: format!("{scheme}://{address}/{fragment}"), page, _task })
    }
}

impl Show for ServedPage {
    fn text(&self) -> String {
        self.url.clone()
    }
}
