//! Serves a gRPC port: a node's client port or peer port, or the port of a store.

use std::fmt;
use std::future::ready;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulShutdown;
use leasehold_access::Principal;
use leasehold_api::Problem;
use leasehold_limits::Limit;
use leasehold_limits::table::COMMON_MESSAGE_BYTES;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, Version, header};
use tonic::transport::server::Connected;

use crate::accept::answer::ResponseBody;
use crate::accept::authenticate::authenticate;
use crate::accept::call::{CallInfo, OpenCall, STREAM_BYTES};
use crate::accept::connection::{Connection, Socket};
use crate::accept::request::RequestBody;
use crate::accept::routes::{Answer, Routes};
use crate::accept::slot::SlotTable;
use crate::accept::source::{ConnectionInfo, Remote, new_connection_source};
use crate::accept::window::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::gzip::{self, Inflater};
use crate::protection::Protection;
use crate::tls::handshake::handshake;
use crate::tls::server::TlsServer;

/// The maximum size of a request's headers. A few hundred bytes are typical.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// The fixed memory overhead per open call, and per header.
const CALL_BYTES: usize = 3 << 10;
const HEADER_BYTES: usize = 128;
/// The path prefix of health checks and reflection. The libraries that serve them do no memory
/// accounting.
const COMMON_PATHS: &str = "/grpc.";
/// The memory of a reflection stream, which queues descriptors even if its client reads nothing.
const REFLECTION_BYTES: usize = 256 << 10;
/// The backoff after a failed accept. The usual cause is a lack of free file descriptors, so an
/// immediate retry would fail too.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The incoming connections of a port. The stream is type-erased, so that the HTTP server is
/// compiled only once.
pub struct Incoming(pub(super) BoxStream<'static, io::Result<AcceptedConnection>>, Arc<PortStatus>);

/// The state of a port, as exposed to the daemon's monitor.
#[derive(Default)]
pub struct PortStatus {
    /// The number of open connections.
    pub connections: AtomicUsize,
    /// `None` for a port without TLS.
    pub tls: Option<TlsServer>,
    /// Called with the path of each call that is refused before a service sees it.
    pub on_refusal: OnceLock<OnRefusal>,
}

impl PortStatus {
    /// Reports a refused call to [`Self::on_refusal`].
    pub fn count_refusal(&self, path: &str, problem: &Problem) {
        self.on_refusal.get().inspect(|count| count(path, problem));
    }
}

type OnRefusal = Box<dyn Fn(&str, &Problem) + Send + Sync>;

pub(super) struct AcceptedConnection {
    pub(super) socket: Socket,
    pub(super) address: Option<IpAddr>,
    principal: Arc<OnceLock<Principal>>,
}

impl Incoming {
    /// Wraps a stream of accepted connections.
    pub fn new<C>(accepted: impl Stream<Item = io::Result<C>> + Send + 'static) -> Self
    where
        C: AsyncRead + AsyncWrite + Connected<ConnectInfo: Remote> + Send + Unpin + 'static,
    {
        let accept = |stream: C| {
            let address = stream.connect_info().address();
            AcceptedConnection {
                socket: Socket::Open(Box::new(stream)),
                address,
                principal: Arc::default(),
            }
        };
        Self(accepted.map(move |accepted| accepted.map(accept)).boxed(), Arc::default())
    }

    /// Wraps a stream of TCP connections that begin with a TLS handshake.
    pub fn with_tls(
        accepted: impl Stream<Item = io::Result<TcpStream>> + Send + 'static,
        server: TlsServer,
    ) -> Self {
        let status = Arc::new(PortStatus { tls: Some(server.clone()), ..PortStatus::default() });
        let accept = move |stream: TcpStream| {
            let address = stream.peer_addr().ok().map(|address| address.ip());
            let principal = Arc::new(OnceLock::new());
            let handshake = handshake(stream, server.clone(), address, principal.clone());
            AcceptedConnection { socket: Socket::Handshake(handshake.boxed()), address, principal }
        };
        Self(accepted.map(move |accepted| accepted.map(&accept)).boxed(), status)
    }

    /// The status of the port that serves these connections.
    pub fn status(&self) -> Arc<PortStatus> {
        self.1.clone()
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
    /// The maximum number of concurrent connections. One caller may use at most half.
    pub connections_max: usize,
    /// The maximum number of concurrent calls per connection. The client learns this limit through
    /// HTTP/2 and delays further calls.
    pub streams_per_connection_max: usize,
    /// The maximum size of a request message.
    pub message_bytes_max: Limit,
    /// A connection that is silent for this long is pinged.
    pub keepalive: Duration,
    /// A connection that does not answer a ping within this time is closed.
    pub keepalive_timeout: Duration,
    /// Whether this port is only for cluster members. If so, a connection is closed after five
    /// seconds unless one of its calls was accepted or is still open.
    pub members_only: bool,
    /// The access file, which lists the bearer tokens and the issuers. Without it, tokens are
    /// ignored.
    pub access: Option<Protection>,
}

/// Handles a non-gRPC request. The body is subject to the port's limits, and the extensions contain
/// the [`CallInfo`] and the call's `Inflater`. If the port has refused the request, the body is
/// replaced by the error status.
pub type Gateway = Arc<dyn Fn(Request<Result<Body, Status>>) -> Answer + Send + Sync>;

/// Serves these connections until `shutdown` resolves and in-flight calls are done. Ends early if
/// `connections` ends. With a `gateway`, the port also accepts HTTP/1.1.
pub fn serve(
    routes: Routes,
    gateway: Option<Gateway>,
    connections: Incoming,
    options: PortOptions,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let http = auto::Builder::new(TokioExecutor::new());
    let mut http = if gateway.is_some() { http } else { http.http2_only() };
    // With `writev`, a response is not copied, so its bytes count until they are written.
    http.http1().max_buf_size(HEADER_BYTES_MAX as usize).writev(true).auto_date_header(false);
    http.http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(u32::try_from(options.streams_per_connection_max).ok())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(options.keepalive)
        .keep_alive_timeout(options.keepalive_timeout)
        .max_header_list_size(HEADER_BYTES_MAX)
        // Disabled, because this limit is cumulative over a connection's lifetime.
        .max_local_error_reset_streams(None)
        .auto_date_header(false);
    let status = connections.status();
    let connections = with_slots(connections, &options).take_until(shutdown);
    let (routes, all) = (Arc::new(routes), GracefulShutdown::new());
    Box::pin(async move {
        let accept = connections.for_each(|(info, socket)| {
            let connection = Connection::new(socket, info.slot.clone(), options.members_only);
            status.connections.fetch_add(1, Ordering::Relaxed);
            let (routes, options, status) = (routes.clone(), options.clone(), status.clone());
            let calls = CallHandler { routes, gateway: gateway.clone(), options, info, status };
            let service = service_fn(move |request| calls.answer(request));
            let served = http.serve_connection(TokioIo::new(connection), service).into_owned();
            let served = all.watch(served);
            tokio::spawn(
                served.inspect_err(|error| tracing::debug!(%error, "a connection failed")),
            );
            ready(())
        });
        accept.await;
        all.shutdown().await;
    })
}

/// Applies the port's connection limit to new connections. Failed accepts are logged and skipped.
fn with_slots(
    connections: Incoming,
    options: &PortOptions,
) -> impl Stream<Item = (ConnectionInfo, Socket)> + use<> {
    let slots = SlotTable::new(options.connections_max);
    let connections = connections.0.enumerate();
    let together = (options.connections_max / 320).clamp(1, 32);
    stream::unfold((connections, slots), move |(mut connections, slots)| async move {
        loop {
            let (number, accepted) = connections.next().await?;
            let AcceptedConnection { socket, address, principal } = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            // Yields after every few connections, so that a burst cannot delay renewals and
            // heartbeats, and evicted connections can close their sockets. Yielding after each one
            // would make new clients wait for minutes on a busy node.
            if number % together == 0 {
                tokio::task::yield_now().await;
            }
            let info = ConnectionInfo {
                slot: slots.take(new_connection_source(address, number)),
                address,
                principal,
            };
            return Some(((info, socket), (connections, slots)));
        }
    })
}

/// Handles the calls of one connection, and counts the memory that each of them uses.
struct CallHandler {
    routes: Arc<Routes>,
    gateway: Option<Gateway>,
    options: PortOptions,
    info: ConnectionInfo,
    status: Arc<PortStatus>,
}

impl Drop for CallHandler {
    fn drop(&mut self) {
        self.status.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The client's time limit for a call, from the header `grpc-timeout`: a number and a unit. A
/// malformed header is ignored.
fn parse_grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

/// The time limit that the client has set for a unary call, over gRPC or HTTP/JSON.
pub fn timeout_of<T>(request: &tonic::Request<T>) -> Option<Duration> {
    let headers: &HeaderMap = request.metadata().as_ref();
    let connect = || headers.get("connect-timeout-ms")?.to_str().ok()?.parse().ok();
    connect().map(Duration::from_millis).or_else(|| parse_grpc_timeout(headers))
}

/// Only HTTP/2 requests count as gRPC, because a web page could otherwise reach the admin API over
/// HTTP/1.1.
fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let suffix = content_type.and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
    request.version() == Version::HTTP_2 && matches!(suffix, Some([] | [b'+' | b';', ..]))
}

/// The memory that a call takes before its first message.
fn overhead_of<B>(request: &Request<B>) -> usize {
    let (uri, headers) = (request.uri(), request.headers().iter());
    let texts =
        [uri.path(), uri.query().unwrap_or(""), uri.authority().map_or("", |it| it.as_str())];
    let headers = headers.map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
    let stream = match uri.path().strip_prefix(COMMON_PATHS) {
        Some(service) if service.starts_with("reflection.") => REFLECTION_BYTES,
        Some(_) => STREAM_BYTES,
        None => 0,
    };
    CALL_BYTES + stream + headers.chain(texts.map(str::len)).sum::<usize>()
}

impl CallHandler {
    /// Charges the call's memory immediately, because its task may run only after thousands of
    /// others.
    fn answer(
        &self,
        request: Request<hyper::body::Incoming>,
    ) -> impl Future<Output = Result<Response<ResponseBody>, !>> + use<> {
        // Registered before any check, because refused calls are charged to the connection too.
        let call = OpenCall::new(&self.info.slot);
        let gateway = self.gateway.as_ref().filter(|_| !is_grpc(&request));
        let (is_grpc, members_only) = (gateway.is_none(), self.options.members_only);
        let timeout = parse_grpc_timeout(request.headers()).filter(|_| is_grpc);
        let is_http1 = request.version() != Version::HTTP_2;
        if is_http1 {
            let has_body = !http_body::Body::is_end_stream(request.body());
            call.slot.progress.has_unread_body.store(has_body, Ordering::Relaxed);
        }
        let (head, body) = self.admit(&call, request, is_grpc).into_parts();
        let started = match gateway {
            None => body.map(|body| self.routes.start(Request::from_parts(head, body))),
            Some(gateway) => {
                let (gateway, slot) = (gateway.clone(), call.slot.clone());
                Ok(Box::pin(async move {
                    if is_http1 {
                        slot.scheduler.begin_http1_call().await;
                    }
                    let mut answer = gateway(Request::from_parts(head, body)).await?;
                    // The next request cannot be parsed after an unread body, so close the
                    // connection.
                    if is_http1 && slot.progress.has_unread_body.load(Ordering::Relaxed) {
                        let close = HeaderValue::from_static("close");
                        answer.headers_mut().insert(header::CONNECTION, close);
                    }
                    Ok(answer)
                }) as Answer)
            }
        };
        async move {
            let answer = match (started, timeout) {
                (Ok(answer), None) => answer.await?,
                (Ok(answer), Some(timeout)) => {
                    let late = || Status::deadline_exceeded("the call's deadline has passed");
                    let answer = Box::pin(tokio::time::timeout(timeout, answer)).await;
                    answer.unwrap_or_else(|_| Ok(late().into_http()))?
                }
                (Err(refusal), _) => refusal.into_http(),
            };
            call.set_answered();
            if members_only {
                match answer.headers().contains_key("grpc-status") {
                    true => call.slot.eviction.refuse_call(),
                    false => call.slot.eviction.protect_forever(),
                }
            }
            Ok(answer.map(|body| ResponseBody::new(call, body, is_grpc)))
        }
    }

    /// Applies the port's limits to a request. If the request is refused, an error status replaces
    /// its body.
    fn admit(
        &self,
        call: &OpenCall,
        mut request: Request<hyper::body::Incoming>,
        is_grpc: bool,
    ) -> Request<Result<Body, Status>> {
        match self.identify(call, &request) {
            Ok(info) => request.extensions_mut().insert(info),
            Err(refusal) => return request.map(|_| Err(refusal)),
        };
        let is_common = request.uri().path().starts_with(COMMON_PATHS);
        let max = if is_common { COMMON_MESSAGE_BYTES } else { self.options.message_bytes_max };
        // Among non-gRPC calls, only reflection has a streaming request.
        let is_one_message = !(is_grpc || is_common && request.version() == Version::HTTP_2);
        let encoding = request.headers_mut().remove(gzip::ENCODING).filter(|_| is_grpc);
        let inflater = Inflater::new(call, max);
        if !is_grpc {
            request.extensions_mut().insert(inflater.clone());
        }
        request.map(|body| {
            let mut body = RequestBody::new(Arc::clone(call), body, max);
            if self.options.members_only {
                body.stop_withholding();
                return Ok(Body::new(body));
            } else if is_one_message {
                body.read_as_one_message();
            }
            inflater.wrap(Body::new(body), encoding.as_ref())
        })
    }

    fn identify<B>(&self, call: &OpenCall, request: &Request<B>) -> Result<CallInfo, Status> {
        let info = authenticate(request.headers(), &self.info, self.options.access.as_ref());
        let info = info.map_err(|refusal| {
            let address = self.info.address.map(tracing::field::display);
            tracing::info!(target: "audit", address, reason = %refusal, "refused a request");
            let problem = Problem::from(refusal);
            self.status.count_refusal(request.uri().path(), &problem);
            problem
        })?;
        call.add_overhead(overhead_of(request))?;
        Ok(CallInfo { call: Some(Arc::clone(call)), ..info })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grpc_timeout_header_is_parsed_in_every_unit_and_ignored_if_malformed() {
        let read = |text: &str| {
            let value = text.as_bytes().try_into().expect("a value");
            let header = ("grpc-timeout".parse().expect("a name"), value);
            parse_grpc_timeout(&HeaderMap::from_iter([header]))
        };
        for text in ["2H", "120M", "7200S", "7200000m"] {
            assert_eq!(read(text), Some(Duration::from_secs(7_200)), "{text}");
        }
        assert_eq!([read("3000u"), read("3000000n")], [Some(Duration::from_millis(3)); 2]);
        assert_eq!(["", "S", "5", "5s", "-5S", "99999999999H", "5é"].map(read), [None; 7]);
    }
}
