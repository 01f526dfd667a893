//! How clients and peers make connections.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use leasehold_types::{Address, ClusterId};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Uri, header};
use tonic::codegen::{Service, StdError, http};
use tonic::transport::Endpoint;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::reloaded::{LoadError, Reloaded};
use crate::serve::ByteStream;
use crate::tls::{TlsClient, TlsFiles};

/// The endpoint for an address. An attempt to connect fails after `connect`. The connection is pinged at
/// intervals of `keepalive`, idle or not, and closed if a ping is not answered within the same time.
pub fn endpoint(address: &Address, connect: Duration, keepalive: Duration) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}"))
        .expect("a checked address makes a URI")
        .connect_timeout(connect)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(true)
}

/// A connection for gRPC calls. Clones share it. It has one type on every network, so that clients are compiled
/// only once.
pub type Channel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, ChannelError>;

/// The connection could not be made, or it broke.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ChannelError(StdError);

impl ChannelError {
    /// Wraps the error of a network.
    pub fn new(error: impl Into<StdError>) -> Self {
        Self(error.into())
    }
}

/// Makes a [`Channel`] of a service that carries gRPC calls.
pub fn channel<S>(service: S) -> Channel
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error: Into<StdError>>
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send + 'static,
{
    BoxCloneSyncService::new(service.map_err(ChannelError::new))
}

/// The header in which a call names the lease cluster that it is for.
pub const CLUSTER_ID_HEADER: &str = "leasehold-cluster-id";

/// Names a cluster in each call on this channel, so that the nodes of other clusters refuse the call. The check is in each
/// call, because a channel connects again by itself, and another node may answer then.
pub fn for_cluster(inner: Channel, cluster_id: Option<&ClusterId>) -> Channel {
    let Some(cluster_id) = cluster_id else { return inner };
    let id = HeaderValue::from_bytes(cluster_id.as_str().as_bytes())
        .expect("a cluster id has no control characters");
    Channel::new(inner.map_request(move |mut request: http::Request<Body>| {
        request.headers_mut().insert(CLUSTER_ID_HEADER, id.clone());
        request
    }))
}

/// A connection being made.
pub type Connecting = BoxFuture<'static, Result<Channel, ChannelError>>;

/// Makes connections. The [`Endpoint`] has the address and the timeouts.
pub trait Connector: Debug + Send + Sync + 'static {
    /// Connects now.
    fn connect(&self, endpoint: Endpoint) -> Connecting;

    /// Connects when first used, and again when the connection was lost.
    fn connect_lazily(&self, endpoint: Endpoint) -> Channel;

    /// Whether connections are encrypted.
    fn is_encrypted(&self) -> bool {
        false
    }
}

/// Connects over TCP. The operating system resolves names.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpConnector;

impl Connector for TcpConnector {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        async move { endpoint.connect().await.map(channel).map_err(ChannelError::new) }.boxed()
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        channel(endpoint.connect_lazy())
    }
}

/// Connects over TLS. Certificates and bearer tokens are read again when their files change, for new connections and new
/// requests.
#[derive(Clone, Debug)]
pub struct TlsConnector {
    tls: TlsClient,
    bearer: Option<Reloaded<HeaderValue>>,
    plain_text: bool,
}

impl TlsConnector {
    /// Reads the files. `bearer` is a file with a bearer token, which is sent with every request.
    ///
    /// # Errors
    /// [`LoadError`].
    pub fn load(files: &TlsFiles, bearer: Option<PathBuf>) -> Result<Self, LoadError> {
        let header = |contents: &[Vec<u8>]| {
            let value = [b"Bearer ", contents[0].trim_ascii()].concat();
            HeaderValue::from_bytes(&value).map(|mut value| {
                value.set_sensitive(true);
                value
            })
        };
        let bearer = bearer.map(|file| Reloaded::load(vec![file], header)).transpose()?;
        Ok(Self { tls: TlsClient::load(files)?, bearer, plain_text: false })
    }

    /// Connects without TLS if the other side does not speak it. Only for members of a cluster while TLS is switched on,
    /// because somebody between them could pretend that the other side does not speak it.
    #[must_use]
    pub fn or_plain_text(self, plain_text: bool) -> Self {
        Self { plain_text, ..self }
    }

    /// With the scheme `https`, which the requests name and which proxies need.
    fn encrypted(endpoint: Endpoint) -> Endpoint {
        let mut parts = endpoint.uri().clone().into_parts();
        parts.scheme = Some(http::uri::Scheme::HTTPS);
        let origin = Uri::from_parts(parts).expect("the parts of a URI with another scheme");
        endpoint.origin(origin)
    }

    fn channel(&self, tonic: tonic::transport::Channel) -> Channel {
        let Some(bearer) = self.bearer.clone() else { return channel(tonic) };
        channel(tonic.map_request(move |mut request: http::Request<Body>| {
            request.headers_mut().insert(header::AUTHORIZATION, (*bearer.get()).clone());
            request
        }))
    }

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Service<Uri, Response = TokioIo<Box<dyn ByteStream>>, Error = StdError, Future: Send>
    + Clone
    + Send
    + use<> {
        let (connector, timeout) = (self.clone(), endpoint.get_connect_timeout());
        tower::service_fn(move |uri: Uri| {
            let connector = connector.clone();
            async move { connector.open(uri, timeout).await.map(TokioIo::new) }
        })
    }

    async fn open(
        &self,
        uri: Uri,
        timeout: Option<Duration>,
    ) -> Result<Box<dyn ByteStream>, StdError> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        match self.tls.connect(host, tcp(uri.clone(), timeout).await?).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) if self.plain_text && speaks_no_tls(&error) => {
                Ok(Box::new(tcp(uri, timeout).await?))
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether this error shows that the other side does not speak TLS. A refused certificate does not.
fn speaks_no_tls(error: &io::Error) -> bool {
    use tokio_rustls::rustls::Error::InvalidMessage;
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(InvalidMessage(_)))
        || matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}

/// `timeout` is for all addresses of the host together.
fn tcp(
    uri: Uri,
    timeout: Option<Duration>,
) -> impl Future<Output = Result<tokio::net::TcpStream, StdError>> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(timeout);
    connector.enforce_http(false);
    async move { Ok(connector.oneshot(uri).await?.into_inner()) }
}

impl Connector for TlsConnector {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        let this = self.clone();
        async move {
            let dial = this.dial(&endpoint);
            let connected = Self::encrypted(endpoint).connect_with_connector(dial).await;
            connected.map(|tonic| this.channel(tonic)).map_err(ChannelError::new)
        }
        .boxed()
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        let dial = self.dial(&endpoint);
        self.channel(Self::encrypted(endpoint).connect_with_connector_lazy(dial))
    }

    fn is_encrypted(&self) -> bool {
        true
    }
}
