//! The viewers of the web UI: a cache of their clients, and the check of their bearer tokens.
//!
//! The web UI may reach ports that a viewer cannot reach, and a server without an access file
//! ignores bearer tokens. So a token replaces the key only if the nodes name its principal.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::HeaderValue;
use leasehold_admin::{Admin, Error, Inspector};
use leasehold_client::{ClientConfig, TlsConnector};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Rejection;

/// The capacity of the cache.
const VIEWERS_MAX: usize = 32;
/// How long a viewer may read after a check of the token. The servers also check each call.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The clients that make the calls of one viewer.
#[derive(Debug)]
pub(crate) struct Viewer {
    pub(crate) admin: Admin,
    pub(crate) inspector: Inspector,
    /// The `Authorization` header that the clients send.
    token: Option<HeaderValue>,
    /// When the token must be checked again. `None` unless the nodes have verified it.
    next_check: Mutex<Option<Instant>>,
}

/// Decides who may use the web UI, and with which credentials.
#[derive(Debug)]
pub(crate) struct Viewers {
    config: ClientConfig,
    stores: Vec<String>,
    /// Adds the bearer token of a viewer. `None`: all viewers use the connector of `config`.
    bearer_connector: Option<TlsConnector>,
    /// LRU cache of the admitted viewers. The most recently used entry is last.
    cache: Mutex<VecDeque<Arc<Viewer>>>,
}

impl Viewers {
    pub(crate) fn new(
        config: ClientConfig,
        stores: Vec<String>,
        bearer_connector: Option<TlsConnector>,
    ) -> Self {
        Self { config, stores, bearer_connector, cache: Mutex::default() }
    }

    pub(crate) fn accepts_token(&self) -> bool {
        self.bearer_connector.is_some()
    }

    /// Returns the viewer of a request, who needs the key or a verified bearer token.
    pub(crate) async fn admit(
        &self,
        has_key: bool,
        token: Option<&HeaderValue>,
        is_read: bool,
    ) -> Result<Arc<Viewer>, Rejection> {
        let token = token.filter(|_| self.accepts_token());
        if !has_key && token.is_none() {
            return Err(match self.accepts_token() {
                true => unauthorized("NOT_AUTHENTICATED", "enter a bearer token, or "),
                false => unauthorized("NO_KEY", ""),
            });
        }
        let cached = self.cache.lock().iter().find(|it| it.token.as_ref() == token).cloned();
        let viewer = cached.unwrap_or_else(|| self.create(token));
        if !has_key {
            self.verify(&viewer, is_read).await?;
        }
        let mut cache = self.cache.lock();
        cache.retain(|other| other.token != viewer.token);
        cache.push_back(viewer.clone());
        if cache.len() > VIEWERS_MAX {
            cache.pop_front();
        }
        Ok(viewer)
    }

    fn create(&self, token: Option<&HeaderValue>) -> Arc<Viewer> {
        let mut config = self.config.clone();
        if let Some((connector, token)) = self.bearer_connector.as_ref().zip(token) {
            config.connector = Arc::new(connector.with_authorization(token.clone()));
        }
        let admin = Admin::new(config);
        let inspector = admin.inspector(&self.stores, leasehold_host::certificate_dates);
        Arc::new(Viewer { admin, inspector, token: token.cloned(), next_check: Mutex::default() })
    }

    /// Checks that every responding node has verified the viewer's token. If no node responds, a
    /// viewer who was verified before may still read, because the web UI explains the outage.
    async fn verify(&self, viewer: &Viewer, is_read: bool) -> Result<(), Rejection> {
        let earlier = viewer.next_check.lock().filter(|_| is_read);
        if earlier.is_some_and(|next_check| self.config.runtime.now() < next_check) {
            return Ok(());
        }
        let verdict = match viewer.inspector.principals().await {
            Ok(names) if names.is_empty() && earlier.is_none() => {
                let why = "no lease node responds, so the bearer token cannot be checked";
                return Err(Error::NoAnswer(why.to_owned()).into());
            }
            Ok(names)
                if names
                    .iter()
                    .all(|name| name.starts_with("bearer:") || name.starts_with("jwt:")) =>
            {
                Ok(())
            }
            Ok(_) => Err(unauthorized(
                "NO_KEY",
                "a node has no access file, so it does not check bearer tokens; ",
            )),
            Err(denial) => Err(denial.into()),
        };
        let next_check = self.config.runtime.now() + CHECK_INTERVAL;
        *viewer.next_check.lock() = verdict.is_ok().then_some(next_check);
        verdict
    }
}

fn unauthorized(reason: &'static str, opening: &str) -> Rejection {
    let message = format!("{opening}open the full URL that `leasehold ui` printed");
    Rejection { status: StatusCode::UNAUTHORIZED, reason, message }
}
