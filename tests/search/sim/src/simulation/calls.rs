//! gRPC calls over the simulated network. Both ends are the production code; only HTTP/2 is
//! missing.
//!
//! A call consists of three pipes: one for the request, one for the response, and one that the
//! client keeps open as long as it waits. So the server notices a client that cancels the call or
//! dies, as it does with HTTP/2.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body::{Body as _, Frame};
use leasehold_access::Principal;
use leasehold_host::CallInfo;
use leasehold_net::{Channel, ChannelError, Connecting, Connector, channel};
use leasehold_raft::AsyncRuntime;
use leasehold_types::{Address, Caller, Source};
use tokio::sync::mpsc::UnboundedReceiver;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Endpoint;

use super::mutations::BugInjector;
use super::network::{Connection, Host, Network, PipeSender, Session, pipe};
use super::process::ProcessRuntime;
use super::security::CallInterceptor;

/// A part of a request or a response.
pub(crate) enum HttpPart {
    Head(Box<http::response::Parts>),
    Frame(Frame<Bytes>),
    /// The end of the body. If the pipe ends without it, the connection broke.
    End,
}

/// A call as it arrives at a server.
pub(crate) struct Call {
    from: Host,
    head: http::request::Parts,
    body: UnboundedReceiver<HttpPart>,
    response: PipeSender<HttpPart>,
    client_waits: UnboundedReceiver<()>,
    interceptor: Option<Arc<CallInterceptor>>,
}

/// Connects a client to simulated servers by host name. For example, `client-3` is the client
/// address of node 3.
#[derive(Clone, Debug)]
pub(crate) struct SimConnector {
    pub(crate) network: Network,
    pub(crate) from: Host,
}

impl Connector for SimConnector {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        let wire = self.wire(&endpoint);
        async move {
            wire.connection.opened().await;
            match wire.network.dial(wire.from, wire.to, Box::new(())).await {
                true => Ok(channel(wire)),
                false => Err(ChannelError::new(refused())),
            }
        }
        .boxed()
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        channel(self.wire(&endpoint))
    }

    fn addresses(&self, endpoint: &Address) -> BoxFuture<'static, Vec<Address>> {
        let (Self { network, from }, endpoint) = (self.clone(), endpoint.clone());
        async move {
            network.dns_lookup(from, parse_host(endpoint.as_str().trim_end_matches(":1"))).await;
            vec![endpoint]
        }
        .boxed()
    }
}

impl SimConnector {
    fn wire(&self, endpoint: &Endpoint) -> SimChannel {
        let to = parse_host(endpoint.uri().host().unwrap_or_default());
        let connection = self.network.connection(self.from, to);
        SimChannel { network: self.network.clone(), connection, from: self.from, to }
    }
}

fn parse_host(host: &str) -> Host {
    let node = host.strip_prefix("client-").and_then(|number| number.parse().ok());
    node.map_or(if host == "clone" { Host::StoreClone } else { Host::Store }, Host::Node)
}

fn refused() -> Status {
    Status::unavailable("connection refused")
}

fn connection_broken() -> Status {
    Status::unavailable("the connection broke")
}

/// A connection from a client to a server.
#[derive(Clone, Debug)]
struct SimChannel {
    network: Network,
    connection: Connection,
    from: Host,
    to: Host,
}

impl Service<http::Request<Body>> for SimChannel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self { network, connection, from, to } = self.clone();
        async move {
            connection.opened().await;
            let (head, body) = request.into_parts();
            let is_session = head.uri.path().ends_with("/Session");
            let (sending, request_body) = pipe(&network, from, from, to);
            let (response, mut parts) = pipe(&network, from, to, from);
            let (waits, client_waits) = pipe(&network, from, from, to);
            let interceptor =
                network.security().and_then(|it| it.interceptor(from, to, head.uri.path()));
            let call = Call { from, head, body: request_body, response, client_waits, interceptor };
            if !network.dial(from, to, Box::new(call)).await {
                return Err(refused());
            }
            drop(ProcessRuntime::spawn(send(body, sending, None, None)));
            match parts.recv().await {
                Some(HttpPart::Head(head)) => {
                    let session = is_session.then(|| network.begin_session(from, to));
                    let open = Some((waits, session));
                    let body = IncomingBody {
                        parts,
                        is_over: false,
                        bug: None,
                        interceptor: None,
                        _open: open,
                    };
                    Ok(http::Response::from_parts(*head, Body::new(body)))
                }
                _ => Err(connection_broken()),
            }
        }
        .boxed()
    }
}

/// Sends a body, frame by frame.
async fn send(
    body: Body,
    mut pipe: PipeSender<HttpPart>,
    bug: Option<BugInjector>,
    interceptor: Option<Arc<CallInterceptor>>,
) {
    let mut body = pin!(body);
    while let Some(frame) = poll_fn(|context| body.as_mut().poll_frame(context)).await {
        // After an error, the pipe ends without `HttpPart::End`.
        let Ok(frame) = frame else { return };
        let frame = match &bug {
            Some(bug) => frame.map_data(|data| bug.response(data)),
            None => frame,
        };
        if let Some(interceptor) = &interceptor {
            frame.data_ref().inspect(|data| interceptor.response(data));
            frame.trailers_ref().inspect(|trailers| interceptor.headers(trailers));
        }
        if !pipe.send(HttpPart::Frame(frame)) {
            return;
        }
    }
    pipe.send(HttpPart::End);
}

/// A body that arrives over a pipe.
struct IncomingBody {
    parts: UnboundedReceiver<HttpPart>,
    is_over: bool,
    bug: Option<BugInjector>,
    interceptor: Option<Arc<CallInterceptor>>,
    /// Client side only: keeps the call open until the body is dropped.
    _open: Option<(PipeSender<()>, Option<Session>)>,
}

impl http_body::Body for IncomingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let part = ready!(self.parts.poll_recv(context));
        if let Some(HttpPart::Frame(frame)) = part {
            let frame = match &self.interceptor {
                Some(interceptor) => frame.map_data(|data| interceptor.request(data)),
                None => frame,
            };
            let frame = match &self.bug {
                Some(bug) => frame.map_data(|data| bug.request(data)),
                None => frame,
            };
            return Poll::Ready(Some(Ok(frame)));
        }
        self.is_over = true;
        Poll::Ready(match part {
            Some(HttpPart::End) => None,
            _ => Some(Err(connection_broken())),
        })
    }
}

/// Blocks the simulation until tokio's blocking thread is idle. A node encodes a backup there, and
/// virtual time would otherwise advance by a random amount meanwhile.
fn wait_for_blocking_work() {
    let (done, idle) = std::sync::mpsc::channel::<()>();
    drop(tokio::task::spawn_blocking(move || drop(done)));
    idle.recv().expect_err("the sender is only dropped");
}

/// Answers a call with a production service, until the response is complete or the client is gone.
pub(crate) async fn answer<S>(mut service: S, call: Call, connection: u64, bug: Option<BugInjector>)
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
{
    let Call { from, head, body: parts, mut response, mut client_waits, interceptor } = call;
    if let Some(bug) = &bug {
        bug.on_call(head.uri.path());
    }
    let body = IncomingBody {
        parts,
        is_over: false,
        bug: bug.clone(),
        interceptor: interceptor.clone(),
        _open: None,
    };
    let uses_thread = head.uri.path().ends_with("AdminService/Backup");
    let mut request = http::Request::from_parts(head, Body::new(body));
    let caller = match from {
        Host::Client(id) => Caller::from_number(id),
        Host::Node(_) | Host::Store | Host::StoreClone => Caller::NODE,
    };
    let source = Source { caller, connection };
    request.extensions_mut().insert(match &interceptor {
        Some(interceptor) => interceptor.call_info(source),
        None => CallInfo::without_port(Principal::ANONYMOUS, None, source),
    });
    let answering = async {
        let mut call = pin!(service.call(request));
        let Ok(answer) = poll_fn(|context| match call.as_mut().poll(context) {
            Poll::Pending if uses_thread => {
                wait_for_blocking_work();
                call.as_mut().poll(context)
            }
            polled => polled,
        })
        .await;
        let (head, body) = answer.into_parts();
        interceptor.as_ref().inspect(|interceptor| interceptor.headers(&head.headers));
        response.send(HttpPart::Head(Box::new(head)));
        send(body, response, bug.clone(), interceptor).await;
    };
    tokio::select! {
        biased;
        () = answering => {}
        _ = client_waits.recv() => {}
    }
}
