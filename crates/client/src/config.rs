//! Client configuration and its validation.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock};
use leasehold_net::{Connector, Runtime, TcpConnector, TlsConnector, TlsFiles, Tokio};
use leasehold_types::{Address, BadField, ClusterId, Holder, trim_input, with_causes};

use crate::random::{Random, SystemRandom};

/// Configuration of a [`Client`](crate::Client) or a [`StoreClient`](crate::StoreClient). Set the
/// fields that you need, and end with `..ClientConfig::default()`, because later versions can add
/// fields.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Addresses of 1 to 64 nodes, as `host:port`, `http://host:port` or, with TLS,
    /// `https://host:port`. One node is enough to hold leases, because the client discovers the
    /// other members. List all nodes, so that reads, notes and watches also survive the loss of a
    /// node. A host name expands to all its IP addresses. A TCP load balancer also works. An entry
    /// may have several addresses, with commas between them.
    pub endpoints: Vec<String>,
    /// The id of the cluster, as `leasehold status` shows it. The client refuses any other cluster,
    /// even a restored one. At most 256 bytes. Default: the environment variable
    /// `LEASEHOLD_CLUSTER_ID`. If empty, the client learns the id from the endpoints.
    pub cluster_id: String,
    /// A human-readable holder name, such as `host/pid/name`. At most 256 bytes. Default: `pid/`
    /// and the process id.
    pub holder: String,
    /// Time limit for a request with its retries. The time that an acquire waits in the queue does
    /// not count. 1 ms to 1 h. Default: 10 s.
    pub request_timeout: Duration,
    /// How long to wait for one node before the client also tries the next. A connection that opens
    /// later is still used. 1 ms to 1 min. Default: 1 s.
    pub connect_timeout: Duration,
    /// Source of clock readings. Default: the machine's clocks.
    #[doc(hidden)]
    pub clock: Arc<dyn Clock>,
    /// Source of request ids and retry jitter. Default: the operating system's random generator.
    #[doc(hidden)]
    pub random: Arc<dyn Random>,
    /// Opens connections. Default: TCP without TLS. For TLS, use a
    /// [`TlsConnector`](crate::TlsConnector).
    pub connector: Arc<dyn Connector>,
    /// Where background tasks and timers run. Default: on tokio.
    #[doc(hidden)]
    pub runtime: Arc<dyn Runtime>,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            cluster_id: env_var("LEASEHOLD_CLUSTER_ID").unwrap_or_default(),
            holder: format!("pid/{}", std::process::id()),
            request_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(1),
            clock: Arc::new(MachineClock),
            random: Arc::new(SystemRandom),
            connector: Arc::new(TcpConnector),
            runtime: Arc::new(Tokio),
        }
    }
}

impl ClientConfig {
    /// Reads the same environment variables as the CLI: `LEASEHOLD_ENDPOINTS`,
    /// `LEASEHOLD_CLUSTER_ID`, and for TLS `LEASEHOLD_CA`, `LEASEHOLD_CERT`, `LEASEHOLD_KEY` and
    /// `LEASEHOLD_BEARER_FILE`.
    ///
    /// # Errors
    /// [`BadField`] if `LEASEHOLD_ENDPOINTS` is unset, the variable of a file is empty, a file
    /// cannot be loaded, or credentials are set without `LEASEHOLD_CA`.
    pub fn from_env() -> Result<Self, BadField> {
        Self::with_addresses_from("LEASEHOLD_ENDPOINTS")
    }

    /// Like [`from_env`](Self::from_env), with the addresses in `LEASEHOLD_STORE`.
    ///
    /// # Errors
    /// As for [`from_env`](Self::from_env), but the required variable is `LEASEHOLD_STORE`.
    pub fn store_from_env() -> Result<Self, BadField> {
        Self::with_addresses_from("LEASEHOLD_STORE")
    }

    fn with_addresses_from(name: &'static str) -> Result<Self, BadField> {
        let list = required_env_var(
            name,
            "HOST:PORT,...; `leasehold dev -- PROGRAM` sets it for testing",
        )?;
        let endpoints = split_endpoints(&[list]);
        Ok(Self { endpoints, connector: connector_from_env()?, ..Self::default() })
    }
}

fn connector_from_env() -> Result<Arc<dyn Connector>, BadField> {
    let file = |name| std::env::var_os(name).map(|value| file_setting(name, &value)).transpose();
    let files = [
        file("LEASEHOLD_CERT")?,
        file("LEASEHOLD_KEY")?,
        file("LEASEHOLD_BEARER_FILE")?,
        file("LEASEHOLD_CA")?,
    ];
    if files.iter().all(Option::is_none) {
        return Ok(Arc::new(TcpConnector));
    }
    required_env_var(
        "LEASEHOLD_CA",
        "the servers' CA, because a certificate or bearer token needs TLS",
    )?;
    let [certificate, key, bearer, ca] = files;
    match TlsConnector::load(&TlsFiles { certificate, key, ca }, bearer) {
        Ok(tls) => Ok(Arc::new(tls)),
        Err(error) => {
            let got = format!("a bad file ({})", with_causes(&error));
            Err(BadField::new("LEASEHOLD_CA, _CERT, _KEY or _BEARER_FILE", got, "a usable one"))
        }
    }
}

/// The path in a setting for a CA, a certificate, a key or a bearer token.
///
/// # Errors
/// [`BadField`] if it is in quotes, or empty. An empty value often comes from a template, and must
/// not make the client fall back to plain text or to no identity.
pub fn file_setting(name: &'static str, value: &OsStr) -> Result<PathBuf, BadField> {
    match value.to_str().map(trim_input) {
        Some("") => Err(BadField::new(name, "an empty value", "the path of a file, or unset it")),
        Some(text) if text.starts_with(['"', '\'']) => {
            Err(BadField::new(name, "a value in quotes", "the path of a file, without quotes"))
        }
        trimmed => Ok(trimmed.map_or(value.into(), Into::into)),
    }
}

/// The addresses in comma-separated lists, with their schemes in lower case.
pub fn split_endpoints(lists: &[String]) -> Vec<String> {
    let all = lists.iter().flat_map(|list| list.split(',')).map(trim_input);
    let normalize = |text: &str| match text.split_once("://") {
        Some((scheme, rest)) => format!("{}://{rest}", scheme.to_ascii_lowercase()),
        None => text.to_owned(),
    };
    all.filter(|text| !text.is_empty()).map(normalize).collect()
}

/// A trimmed environment variable, unless it is empty. A value that is not UTF-8 counts as set, so
/// that it cannot disable a check.
pub(crate) fn env_var(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?;
    Some(trim_input(&value.to_string_lossy()).to_owned()).filter(|it| !it.is_empty())
}

pub(crate) fn required_env_var(
    name: &'static str,
    allowed: &'static str,
) -> Result<String, BadField> {
    env_var(name).ok_or_else(|| BadField::new(name, "nothing", allowed))
}

/// A validated [`ClientConfig`].
#[derive(Clone, Debug)]
pub(crate) struct CheckedConfig {
    pub(crate) endpoints: Vec<Address>,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) holder: Holder,
    pub(crate) request_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<dyn Random>,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) runtime: Arc<dyn Runtime>,
}

const ENDPOINTS_MAX: usize = 64;

impl TryFrom<ClientConfig> for CheckedConfig {
    type Error = BadField;

    fn try_from(raw: ClientConfig) -> Result<Self, BadField> {
        let (hour, minute) = (Duration::from_secs(3_600), Duration::from_secs(60));
        Ok(Self {
            endpoints: parse_endpoints(&raw.endpoints, &*raw.connector)?,
            cluster_id: ClusterId::parse_optional(trim_input(&raw.cluster_id))?,
            holder: Holder::new(&raw.holder)?,
            request_timeout: within("request_timeout", raw.request_timeout, hour, "1 ms to 1 h")?,
            connect_timeout: within(
                "connect_timeout",
                raw.connect_timeout,
                minute,
                "1 ms to 1 min",
            )?,
            clock: raw.clock,
            random: raw.random,
            connector: raw.connector,
            runtime: raw.runtime,
        })
    }
}

fn within(
    field: &'static str,
    got: Duration,
    max: Duration,
    allowed: &'static str,
) -> Result<Duration, BadField> {
    match got >= Duration::from_millis(1) && got <= max {
        true => Ok(got),
        false => Err(BadField::new(field, format!("{got:?}"), allowed)),
    }
}

/// Checks the addresses in comma-separated lists.
///
/// # Errors
/// [`BadField`] if there are none or too many, or one is malformed.
pub fn parse_endpoints(
    lists: &[String],
    connector: &dyn Connector,
) -> Result<Vec<Address>, BadField> {
    let all = split_endpoints(lists);
    if !(1..=ENDPOINTS_MAX).contains(&all.len()) {
        let got = format!("{} endpoints", all.len());
        return Err(BadField::new("endpoints", got, "1 to 64, each as host:port"));
    }
    // User info is refused first, because the part of a password before a comma has no `@`.
    if let Some(at) = all.iter().rposition(|text| text.contains('@')) {
        parse_endpoint(at, &all[at], connector)?;
    }
    all.iter().enumerate().map(|(at, text)| parse_endpoint(at, text, connector)).collect()
}

/// Parses `host:port`, with an optional scheme that must match the connector: `http://` without
/// TLS, `https://` with it.
fn parse_endpoint(at: usize, text: &str, connector: &dyn Connector) -> Result<Address, BadField> {
    let bad = |allowed| BadField::new(format!("endpoints[{at}]"), Address::quote(text), allowed);
    let bare = match (text.split_once("://"), connector.is_encrypted()) {
        (Some(("http", bare)), false) | (Some(("https", bare)), true) => bare,
        (Some(("https", _)), false) => {
            return Err(bad("http://host:port, or a connector with TLS: the CA of the server's \
                 certificate is needed"));
        }
        (Some(("http", _)), true) => {
            return Err(bad("https://host:port, because this client uses TLS"));
        }
        _ => text,
    };
    let bare = bare.strip_suffix('/').unwrap_or(bare);
    Address::new("endpoints", bare).map_err(|_| {
        bad("host:port, http://host:port or https://host:port, with a port of 1 to 65535, and a comma before the next one")
    })
}
