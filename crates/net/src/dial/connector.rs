//! Connectors, which open the connections of clients and peers.

use std::fmt::Debug;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use hyper_util::rt::TokioIo;
use leasehold_types::{Address, ClusterId};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::codegen::http::{HeaderValue, Uri};
use tonic::transport::Endpoint;
use tower::ServiceExt;
use tower::util::BoxService;

use crate::dial::bearer::{self, with_bearer};
use crate::dial::channel::{Channel, ChannelError};
use crate::dial::names;
use crate::dial::rejection::Rejections;
use crate::dial::tcp::Dialer;
use crate::reload::{LoadError, Reloadable};
use crate::stream::ByteStream;
use crate::tls::certificates::CertificatesInUse;
use crate::tls::config::{TlsClient, TlsFiles};

/// The flow-control window for a response. The largest page of a list arrives in one round trip.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Two streams that the application does not read leave room for the others.
const CONNECTION_WINDOW_BYTES: u32 = 10 << 20;

/// Builds the endpoint for an address. `connect` is the TCP connect timeout, excluding the DNS
/// lookup; it grows after each timeout. `keepalive` is both the ping interval and the ping timeout.
/// Idle connections are pinged too.
pub fn endpoint(address: &Address, connect: Duration, keepalive: Duration) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}"))
        .expect("a checked address makes a URI")
        .connect_timeout(connect)
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(true)
}

/// The header that carries the id of the cluster that the client expects.
pub const CLUSTER_ID_HEADER: &str = "leasehold-cluster-id";

/// Adds the cluster id to every call on this channel, so that other clusters refuse the call. The
/// check is per call, because the channel may reconnect to a different node.
pub fn for_cluster(inner: Channel, cluster_id: Option<&ClusterId>) -> Channel {
    let Some(cluster_id) = cluster_id else { return inner };
    let id = HeaderValue::from_bytes(cluster_id.as_str().as_bytes())
        .expect("a cluster id has no control characters");
    Channel::new(inner.map_request(move |mut request: http::Request<Body>| {
        request.headers_mut().insert(CLUSTER_ID_HEADER, id.clone());
        request
    }))
}

/// A future that resolves to a connection.
pub type Connecting = BoxFuture<'static, Result<Channel, ChannelError>>;

/// A future that resolves to a byte stream.
pub type Opening = BoxFuture<'static, std::io::Result<Box<dyn ByteStream>>>;

/// Opens connections: a [`TcpConnector`] or a [`TlsConnector`].
///
/// Do not implement it outside Leasehold, because its hidden methods can change with any version.
pub trait Connector: Debug + Send + Sync + 'static {
    /// Connects now. The [`Endpoint`] has the address and the timeouts.
    #[doc(hidden)]
    fn connect(&self, endpoint: Endpoint) -> Connecting;

    /// Connects when first used, and again when the connection was lost.
    #[doc(hidden)]
    fn connect_lazily(&self, endpoint: Endpoint) -> Channel;

    /// Opens one byte stream, for a caller that speaks its own protocol.
    #[doc(hidden)]
    fn open(&self, _: &Endpoint) -> Opening {
        ready(Err(std::io::ErrorKind::Unsupported.into())).boxed()
    }

    /// The current `Authorization` header, for HTTP requests on a stream from [`open`](Self::open).
    #[doc(hidden)]
    fn authorization(&self) -> Option<HeaderValue> {
        None
    }

    /// Resolves an endpoint. A name with several IP addresses yields one address per IP, written
    /// `name@ip:port`. Pass each to [`endpoint`] and connect with this connector, which checks the
    /// certificate against the name. Any other endpoint is returned unchanged, even if its lookup
    /// fails. Connecting then reports the error.
    ///
    /// Waits without a time limit for the first lookup of a name, and is ready immediately
    /// afterwards. The lookup continues if the future is dropped.
    /// [`no_response_message`](crate::no_response_message) provides the error text for a timeout.
    #[doc(hidden)]
    fn addresses(&self, endpoint: &Address) -> BoxFuture<'static, Vec<Address>> {
        ready(vec![endpoint.clone()]).boxed()
    }

    /// Whether connections are encrypted.
    fn is_encrypted(&self) -> bool {
        false
    }

    /// The certificates that this connector presents and trusts.
    #[doc(hidden)]
    fn certificates(&self) -> CertificatesInUse {
        CertificatesInUse::default()
    }
}

/// Connects over TCP. The operating system resolves names.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpConnector;

impl Connector for TcpConnector {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        connect(endpoint, None)
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        connect_lazily(endpoint, None)
    }

    fn open(&self, endpoint: &Endpoint) -> Opening {
        let dial = Dialer::new(endpoint.uri(), endpoint.get_connect_timeout(), None);
        async move { dial.open().await }.boxed()
    }

    fn addresses(&self, endpoint: &Address) -> BoxFuture<'static, Vec<Address>> {
        names::addresses(endpoint.clone()).boxed()
    }
}

fn connect(endpoint: Endpoint, tls: Option<TlsClient>) -> Connecting {
    // A separate function, because inside the async block the compiler cannot prove that tonic's
    // future is `Send`.
    fn boxed(
        endpoint: &Endpoint,
        dial: DialService,
    ) -> BoxFuture<'_, Result<tonic::transport::Channel, tonic::transport::Error>> {
        endpoint.connect_with_connector(dial).boxed()
    }
    let (endpoint, dial, rejections) = prepare_dialer(endpoint, tls);
    Box::pin(async move {
        let tonic = boxed(&endpoint, dial).await.map_err(|error| rejections.explain(error))?;
        Ok(explaining(tonic, rejections))
    })
}

fn connect_lazily(endpoint: Endpoint, tls: Option<TlsClient>) -> Channel {
    let (endpoint, dial, rejections) = prepare_dialer(endpoint, tls);
    explaining(endpoint.connect_with_connector_lazy(dial), rejections)
}

fn explaining(tonic: tonic::transport::Channel, rejections: Rejections) -> Channel {
    Channel::new(tonic.map_err(move |error| rejections.explain(error)))
}

type DialService = BoxService<Uri, TokioIo<Box<dyn ByteStream>>, std::io::Error>;

/// Prepares the endpoint for a [`Dialer`], and returns the service that opens its connections.
fn prepare_dialer(
    endpoint: Endpoint,
    tls: Option<TlsClient>,
) -> (Endpoint, DialService, Rejections) {
    let dial = Arc::new(Dialer::new(endpoint.uri(), endpoint.get_connect_timeout(), tls));
    // tonic's own connect timeout would include the DNS lookup.
    let endpoint = endpoint.origin(dial.origin()).connect_timeout(Duration::MAX);
    let rejections = Rejections::default();
    let recorded = rejections.clone();
    let service = tower::service_fn(move |_| {
        // Spawn a task, because tonic polls this future only while a call waits. Dropping the set
        // aborts the task.
        let (dial, rejections, mut task) = (Arc::clone(&dial), recorded.clone(), JoinSet::new());
        task.spawn(async move { rejections.watch(dial.open().await).map(TokioIo::new) });
        async move { task.join_next().await.expect("the set has a task")? }
    });
    (endpoint, BoxService::new(service), rejections)
}

/// Connects over TLS. Certificates and bearer tokens are reloaded when their files change. New
/// connections use the new certificates, and new requests use the new token. If a server refuses
/// the token, the file is read at once, and the clients retry with a token that has changed.
#[derive(Clone, Debug)]
pub struct TlsConnector {
    tls: TlsClient,
    bearer: Option<Reloadable<HeaderValue>>,
}

impl TlsConnector {
    /// Reads the files. `bearer` is a file with a bearer token, which is sent with every request.
    ///
    /// # Errors
    /// [`LoadError`] if a file is unreadable or malformed, the CA is missing, or only one of
    /// certificate and key is given.
    pub fn load(files: &TlsFiles, bearer: Option<PathBuf>) -> Result<Self, LoadError> {
        let bearer = bearer.map(bearer::load).transpose()?;
        Ok(Self { tls: TlsClient::load(files)?, bearer })
    }

    /// Returns a clone that sends this `Authorization` header with every request.
    #[must_use]
    #[doc(hidden)]
    pub fn with_authorization(&self, mut header: HeaderValue) -> Self {
        header.set_sensitive(true);
        let (_, fixed) = tokio::sync::watch::channel(Arc::new(header));
        Self { tls: self.tls.clone(), bearer: Some(fixed.into()) }
    }

    /// The connector between members. With `plain_text`, it falls back to plaintext if the peer
    /// does not support TLS. That is only for a migration to TLS, because it allows downgrade
    /// attacks.
    #[doc(hidden)]
    pub fn for_peers(files: &TlsFiles, plain_text: bool) -> Result<Self, LoadError> {
        Ok(Self {
            tls: TlsClient { plain_text, ..TlsClient::load_for_peers(files)? },
            bearer: None,
        })
    }

    fn authenticated(&self, channel: Channel) -> Channel {
        match self.bearer.clone() {
            Some(bearer) => with_bearer(channel, bearer),
            None => channel,
        }
    }
}

impl Connector for TlsConnector {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        let this = self.clone();
        connect(endpoint, Some(self.tls.clone())).map_ok(move |it| this.authenticated(it)).boxed()
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        self.authenticated(connect_lazily(endpoint, Some(self.tls.clone())))
    }

    fn open(&self, endpoint: &Endpoint) -> Opening {
        let dial =
            Dialer::new(endpoint.uri(), endpoint.get_connect_timeout(), Some(self.tls.clone()));
        async move { dial.open().await }.boxed()
    }

    fn authorization(&self) -> Option<HeaderValue> {
        self.bearer.as_ref().map(|bearer| (*bearer.get()).clone())
    }

    fn addresses(&self, endpoint: &Address) -> BoxFuture<'static, Vec<Address>> {
        TcpConnector.addresses(endpoint)
    }

    fn is_encrypted(&self) -> bool {
        true
    }

    fn certificates(&self) -> CertificatesInUse {
        self.tls.config.get().certificates.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_channel_closes_a_connection_that_answers_no_pings_and_reconnects() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::new("server", &server.local_addr().unwrap().to_string()).unwrap();
        let keepalive = Duration::from_millis(20);
        let channel = TcpConnector.connect_lazily(endpoint(&address, TIMEOUT, keepalive));
        let mut silent_connections = Vec::new();
        let calls = async {
            loop {
                let call = channel.clone().oneshot(http::Request::new(Body::empty()));
                call.await.expect_err("the server sends nothing");
            }
        };
        let reconnects = async {
            while silent_connections.len() < 3 {
                silent_connections.push(server.accept().await.unwrap());
            }
        };
        tokio::select! {
            () = calls => {}
            outcome = timeout(TIMEOUT, reconnects) => outcome.expect("the channel reconnects"),
        }
    }
}
