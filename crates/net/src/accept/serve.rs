//! Serves a port for clients, for cluster members, or for the users of a store.

use std::convert::Infallible;
use std::fmt;
use std::future::ready;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use http_body::Body as _;
use leasehold_access::{BearerHash, Principal, Rules};
use leasehold_api::Problem;
use leasehold_limits::Limit;
use leasehold_types::AccessRefusal;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use crate::accept::answer::AnswerBody;
use crate::accept::call::{CallInfo, OpenCall};
use crate::accept::connection::{Connection, Socket};
use crate::accept::request::RequestBody;
use crate::accept::slot::SlotTable;
use crate::accept::source::{ConnectionInfo, Remote, source_of_new};
use crate::reloaded::Reloaded;
use crate::tls::config::TlsServer;
use crate::tls::handshake::handshake;
use crate::window::{CONNECTION_WINDOW_BYTES, MEMBER_WINDOW_BYTES, STREAM_WINDOW_BYTES};

/// The largest headers of a request. Normal ones have a few hundred bytes.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Bytes that are counted for an open health check or reflection call. The gRPC library has no
/// limit for these calls, and their streams may stay open.
const LIBRARY_CALL_BYTES: usize = 16 << 10;
/// The pause after a failed accept. The usual cause is a lack of free file descriptors, so an
/// immediate retry would fail too.
const AFTER_ERROR: Duration = Duration::from_millis(50);

/// The incoming connections of a port. They have one type on every network, so that the HTTP/2
/// server is compiled only once.
pub struct Incoming(BoxStream<'static, io::Result<Accepted>>);

struct Accepted {
    socket: Socket,
    address: Option<IpAddr>,
    principal: Arc<OnceLock<Principal>>,
}

impl Incoming {
    /// Takes the connections from `accepted`.
    pub fn new<C>(accepted: impl Stream<Item = io::Result<C>> + Send + 'static) -> Self
    where
        C: AsyncRead + AsyncWrite + Connected<ConnectInfo: Remote> + Send + Unpin + 'static,
    {
        let accept = |stream: C| {
            let address = stream.connect_info().address();
            Accepted { socket: Socket::Open(Box::new(stream)), address, principal: Arc::default() }
        };
        Self(accepted.map(move |accepted| accepted.map(accept)).boxed())
    }

    /// Takes TCP connections, which begin with a TLS handshake.
    pub fn with_tls(
        accepted: impl Stream<Item = io::Result<TcpStream>> + Send + 'static,
        server: TlsServer,
    ) -> Self {
        let accept = move |stream: TcpStream| {
            let address = stream.peer_addr().ok().map(|address| address.ip());
            let principal = Arc::new(OnceLock::new());
            let handshake = handshake(stream, server.clone(), address, principal.clone());
            Accepted { socket: Socket::Handshake(handshake.boxed()), address, principal }
        };
        Self(accepted.map(move |accepted| accepted.map(&accept)).boxed())
    }
}

impl fmt::Debug for Incoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Incoming")
    }
}

/// The limits of a port.
#[derive(Clone, Debug)]
pub struct PortOptions {
    /// Connections at one time. One caller has at most half of them.
    pub connections_max: usize,
    /// Calls on one connection at one time. The client learns this limit through HTTP/2 and delays
    /// further calls.
    pub streams_per_connection_max: usize,
    /// The largest message of a request.
    pub message_bytes_max: Limit,
    /// A connection that is silent for this long is pinged.
    pub keepalive: Duration,
    /// A connection that does not answer a ping within this time is closed.
    pub keepalive_timeout: Duration,
    /// Whether this port is only for cluster members. Then a connection is closed after five
    /// seconds unless one of its calls was accepted or is still open.
    pub members_only: bool,
    /// The access file, which knows the bearer tokens. Without it, they are ignored.
    pub access: Option<Reloaded<Rules>>,
}

/// Serves these connections until `shutdown` resolves and the calls under way are done.
pub fn serve(
    routes: Routes,
    connections: Incoming,
    options: PortOptions,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    let PortOptions { members_only, access, message_bytes_max, .. } = options.clone();
    let service = Counting { routes: routes.prepare(), members_only, access, message_bytes_max };
    let window = if members_only { MEMBER_WINDOW_BYTES } else { STREAM_WINDOW_BYTES };
    Server::builder()
        .max_concurrent_streams(u32::try_from(options.streams_per_connection_max).ok())
        .initial_stream_window_size(window)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(options.keepalive))
        .http2_keepalive_timeout(Some(options.keepalive_timeout))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .serve_with_incoming_shutdown(service, with_slots(connections, options), shutdown)
        .boxed()
}

/// Applies the port's limit to new connections. Failed accepts are logged and skipped.
fn with_slots(
    connections: Incoming,
    options: PortOptions,
) -> impl Stream<Item = io::Result<Connection>> {
    let slots = SlotTable::new(options.connections_max);
    let members_only = options.members_only;
    stream::unfold((connections, slots), move |(mut connections, slots)| async move {
        loop {
            let Accepted { socket, address, principal } = match connections.0.next().await? {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection");
                    tokio::time::sleep(AFTER_ERROR).await;
                    continue;
                }
            };
            // Other tasks run before the next connection, because a burst of connections must not
            // delay renewals and heartbeats. Connections that just lost their slots can then close
            // their files.
            tokio::task::yield_now().await;
            if let Some(slot) = slots.take(source_of_new(address)) {
                let info = ConnectionInfo { slot, address, principal };
                let connection = Connection::new(socket, info, members_only);
                return Some((Ok(connection), (connections, slots)));
            }
        }
    })
}

/// Wraps the routes of a port, and counts the memory that each call uses.
#[derive(Clone, Debug)]
struct Counting {
    routes: Routes,
    members_only: bool,
    message_bytes_max: Limit,
    access: Option<Reloaded<Rules>>,
}

/// Finds out who sent a request: the owner of its bearer token, or of the certificate of its
/// connection.
fn authenticate(
    request: &http::Request<Body>,
    connection: &ConnectionInfo,
    access: Option<&Reloaded<Rules>>,
) -> Result<CallInfo, AccessRefusal> {
    let certified = connection.principal.get();
    let bearer = access.and_then(|access| Some((access, request.headers().get("authorization")?)));
    let (principal, bearer) = match bearer {
        None => (certified.cloned().unwrap_or(Principal::ANONYMOUS), None),
        Some((access, header)) => {
            let refuse = |why: &str| AccessRefusal::NotAuthenticated { why: why.to_owned() };
            if certified.is_none() {
                return Err(refuse(
                    "it came over a connection without TLS; replace it by a new one",
                ));
            }
            let token =
                header.as_bytes().strip_prefix(b"Bearer ").filter(|token| !token.is_empty());
            let token = token.ok_or_else(|| refuse("the header is not \"Bearer TOKEN\""))?;
            let token = BearerHash::of(token);
            let owner = access.get().owner_of(&token).cloned();
            let owner = owner.ok_or_else(|| refuse("the server's access file does not have it"))?;
            (owner, Some(token))
        }
    };
    let call = CallInfo::without_port(principal, bearer, connection.slot.source);
    Ok(CallInfo { address: connection.address, ..call })
}

impl Service<http::Request<Body>> for Counting {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let connection: &ConnectionInfo =
            request.extensions().get().expect("`Connection` adds its info to each request");
        // Before anything is refused, because each call counts for its connection.
        let mut call = OpenCall::new(&connection.slot);
        let info = match authenticate(&request, connection, self.access.as_ref()) {
            Ok(info) => info,
            Err(refusal) => {
                let address = connection.address.map(tracing::field::display);
                tracing::info!(target: "audit", address, reason = %refusal, "refused a request");
                return Box::pin(ready(Ok(Status::from(Problem::from(refusal)).into_http())));
            }
        };
        if request.uri().path().starts_with("/grpc.")
            && let Err(full) = call.hold_while_open(LIBRARY_CALL_BYTES)
        {
            return Box::pin(ready(Ok(Status::from(full).into_http())));
        }
        let limited = |body| RequestBody::new(call.clone(), body, self.message_bytes_max);
        let mut request = request.map(|body| Body::new(limited(body)));
        request.extensions_mut().insert(CallInfo { call: Some(call.clone()), ..info });
        let answer = self.routes.call(request);
        let members_only = self.members_only;
        Box::pin(async move {
            let answer = answer.await?;
            call.set_answered();
            if members_only {
                match answer.headers().contains_key("grpc-status") {
                    true => call.slot.refuse(),
                    false => call.slot.protect(),
                }
            }
            Ok(answer.map(|body| match body.is_end_stream() {
                true => Body::empty(),
                false => Body::new(AnswerBody::new(call, body)),
            }))
        })
    }
}
