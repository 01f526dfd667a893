//! Configuration of a client, and its checks.

use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock};
use leasehold_net::{Connector, Runtime, TcpConnector, Tokio};
use leasehold_types::{Address, BadField, ClusterId, Holder};

use crate::random::{Random, SystemRandom};

/// Configuration of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Addresses of 1 to 64 nodes, as `host:port`, `http://host:port` or, with TLS,
    /// `https://host:port`. One node is enough to hold leases, because it names the other members.
    /// Name all, so that reads, notes and watches also survive the loss of a node. A name stands
    /// for all its IP addresses, and an address may be that of a TCP balancer.
    pub endpoints: Vec<String>,
    /// The id of the cluster, as `leasehold status` shows it. The client uses no other cluster, not
    /// even a restored one. At most 256 bytes. Default: the environment variable
    /// `LEASEHOLD_CLUSTER_ID`. Empty: the cluster that answers at the endpoints.
    pub cluster_id: String,
    /// The holder's name, for people to read, such as `host/pid/name`. At most 256 bytes. Default:
    /// `pid/` and the process id.
    pub holder: String,
    /// Time limit for a request with its retries. The time that an acquire waits in the queue does
    /// not count. 1 ms to 1 h. Default: 10 s.
    pub request_timeout: Duration,
    /// How long to wait for one node before the client also tries the next. A slow connection is
    /// still used. 1 ms to 1 min. Default: 1 s.
    pub connect_timeout: Duration,
    /// Source of clock readings. Default: the machine's clocks.
    pub clock: Arc<dyn Clock>,
    /// Source of request ids and retry jitter. Default: the operating system's random generator.
    pub random: Arc<dyn Random>,
    /// How connections are made. Default: over TCP without TLS. For TLS, use a
    /// [`TlsConnector`](crate::TlsConnector).
    pub connector: Arc<dyn Connector>,
    /// Where background tasks and timers run. Default: on tokio.
    pub runtime: Arc<dyn Runtime>,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            cluster_id: cluster_id_of_environment(),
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

/// A value that is not UTF-8 becomes an id that no cluster has, so it cannot switch the check off.
pub(crate) fn cluster_id_of_environment() -> String {
    std::env::var_os("LEASEHOLD_CLUSTER_ID").unwrap_or_default().to_string_lossy().into_owned()
}

/// A checked [`ClientConfig`].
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
        let ClientConfig {
            endpoints,
            cluster_id,
            holder,
            request_timeout,
            connect_timeout,
            clock,
            random,
            connector,
            runtime,
        } = raw;
        Ok(Self {
            endpoints: self::endpoints(&endpoints, &*connector)?,
            cluster_id: ClusterId::if_told(&cluster_id)?,
            holder: Holder::new(&holder)?,
            request_timeout: request_timeout_within(request_timeout)?,
            connect_timeout: connect_timeout_within(connect_timeout)?,
            clock,
            random,
            connector,
            runtime,
        })
    }
}

pub(crate) fn request_timeout_within(got: Duration) -> Result<Duration, BadField> {
    within("request_timeout", got, Duration::from_secs(3_600), "1 ms to 1 h")
}

pub(crate) fn connect_timeout_within(got: Duration) -> Result<Duration, BadField> {
    within("connect_timeout", got, Duration::from_secs(60), "1 ms to 1 min")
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

/// Parses the field `endpoints`.
pub(crate) fn endpoints(
    texts: &[String],
    connector: &dyn Connector,
) -> Result<Vec<Address>, BadField> {
    if !(1..=ENDPOINTS_MAX).contains(&texts.len()) {
        return Err(BadField::new("endpoints", format!("{} endpoints", texts.len()), "1 to 64"));
    }
    let each = texts.iter().enumerate();
    each.map(|(at, text)| endpoint(&format!("endpoints[{at}]"), text, connector)).collect()
}

/// Parses `host:port`, perhaps with the scheme that fits the connector: `http://` without TLS,
/// `https://` with it.
pub(crate) fn endpoint(
    field: &str,
    text: &str,
    connector: &dyn Connector,
) -> Result<Address, BadField> {
    let bad = |allowed: &'static str| BadField::new(field.to_owned(), format!("{text:?}"), allowed);
    let bare = match (text.split_once("://"), connector.is_encrypted()) {
        (Some(("http", bare)), false) | (Some(("https", bare)), true) => bare,
        (Some(("https", _)), false) => {
            return Err(bad(
                "http://host:port, or a connector with TLS: the CA of the server's certificate is needed",
            ));
        }
        (Some(("http", _)), true) => {
            return Err(bad("https://host:port, because this client uses TLS"));
        }
        _ => text,
    };
    let bare = bare.strip_suffix('/').unwrap_or(bare);
    Address::new(field.to_owned(), bare).map_err(|wrong| BadField {
        got: format!("{text:?}"),
        allowed: "host:port, http://host:port or https://host:port, with a port of 1 to 65535"
            .into(),
        ..wrong
    })
}
