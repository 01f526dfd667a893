//! gRPC calls over the simulated network. Both ends are the shipped code; only HTTP/2 is missing.
//!
//! A call consists of three pipes: one for the request, one for the response, and one that the
//! client keeps open as long as it waits. So the server notices a client that cancels the call or
//! dies, as it does with HTTP/2.

use std::convert::Infallible;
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

use super::mutations::Bug;
use super::network::{Connection, Network, PipeEnd, Place, Session, pipe};
use super::process::SimProcesses;
use super::security::Tap;

/// A part of a request or a response.
pub(crate) enum Part {
    Head(Box<http::response::Parts>),
    Frame(Frame<Bytes>),
    /// The end of the body. If the pipe ends without it, the connection broke.
    End,
}

/// A call as it arrives at a server.
pub(crate) struct Call {
    from: Place,
    head: http::request::Parts,
    body: UnboundedReceiver<Part>,
    response: PipeEnd<Part>,
    client_waits: UnboundedReceiver<()>,
    tap: Option<Arc<Tap>>,
}

/// Connects a client's machine to servers. The host name says which: `client-3` is the address of
/// node 3 for clients.
#[derive(Clone, Debug)]
pub(crate) struct Dialler {
    pub(crate) network: Network,
    pub(crate) from: Place,
}

impl Connector for Dialler {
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
            network.look_up(from, place_of(endpoint.as_str().trim_end_matches(":1"))).await;
            vec![endpoint]
        }
        .boxed()
    }
}

impl Dialler {
    fn wire(&self, endpoint: &Endpoint) -> Wire {
        let to = place_of(endpoint.uri().host().unwrap_or_default());
        let connection = self.network.connection(self.from, to);
        Wire { network: self.network.clone(), connection, from: self.from, to }
    }
}

fn place_of(host: &str) -> Place {
    let node = host.strip_prefix("client-").and_then(|number| number.parse().ok());
    node.map_or(Place::Store, Place::Node)
}

fn refused() -> Status {
    Status::unavailable("connection refused")
}

fn broken() -> Status {
    Status::unavailable("the connection broke")
}

/// A connection from a client to a server.
#[derive(Clone, Debug)]
struct Wire {
    network: Network,
    connection: Connection,
    from: Place,
    to: Place,
}

impl Service<http::Request<Body>> for Wire {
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
            let tap = network.security().and_then(|it| it.tap(from, to, head.uri.path()));
            let call = Call { from, head, body: request_body, response, client_waits, tap };
            if !network.dial(from, to, Box::new(call)).await {
                return Err(refused());
            }
            drop(SimProcesses::spawn(send(body, sending, None, None)));
            match parts.recv().await {
                Some(Part::Head(head)) => {
                    let session = is_session.then(|| network.begin_session(from, to));
                    let open = Some((waits, session));
                    let body =
                        Arriving { parts, is_over: false, bug: None, tap: None, _open: open };
                    Ok(http::Response::from_parts(*head, Body::new(body)))
                }
                _ => Err(broken()),
            }
        }
        .boxed()
    }
}

/// Sends a body, frame by frame.
async fn send(body: Body, mut pipe: PipeEnd<Part>, bug: Option<Bug>, tap: Option<Arc<Tap>>) {
    let mut body = pin!(body);
    while let Some(frame) = poll_fn(|context| body.as_mut().poll_frame(context)).await {
        // After an error, the pipe ends without `Part::End`.
        let Ok(frame) = frame else { return };
        let frame = match &bug {
            Some(bug) => frame.map_data(|data| bug.response(data)),
            None => frame,
        };
        if let Some(tap) = &tap {
            frame.data_ref().inspect(|data| tap.response(data));
            frame.trailers_ref().inspect(|trailers| tap.headers(trailers));
        }
        if !pipe.send(Part::Frame(frame)) {
            return;
        }
    }
    pipe.send(Part::End);
}

/// A body that arrives over a pipe.
struct Arriving {
    parts: UnboundedReceiver<Part>,
    is_over: bool,
    bug: Option<Bug>,
    tap: Option<Arc<Tap>>,
    /// At the client, what shows that it still waits.
    _open: Option<(PipeEnd<()>, Option<Session>)>,
}

impl http_body::Body for Arriving {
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
        if let Some(Part::Frame(frame)) = part {
            let frame = match &self.tap {
                Some(tap) => frame.map_data(|data| tap.request(data)),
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
            Some(Part::End) => None,
            _ => Some(Err(broken())),
        })
    }
}

/// Answers a call with a shipped service, until the response is complete or the client is gone.
pub(crate) async fn answer<S>(mut service: S, call: Call, connection: u64, bug: Option<Bug>)
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    let Call { from, head, body: parts, mut response, mut client_waits, tap } = call;
    if let Some(bug) = &bug {
        bug.called(head.uri.path());
    }
    let body = Arriving { parts, is_over: false, bug: bug.clone(), tap: tap.clone(), _open: None };
    let mut request = http::Request::from_parts(head, Body::new(body));
    let caller = match from {
        Place::Client(id) => Caller::from_number(id),
        Place::Node(_) | Place::Store => Caller::NODE,
    };
    let source = Source { caller, connection };
    request.extensions_mut().insert(match &tap {
        Some(tap) => tap.call_info(source),
        None => CallInfo::without_port(Principal::ANONYMOUS, None, source),
    });
    let answering = async {
        let Ok(answer) = service.call(request).await;
        let (head, body) = answer.into_parts();
        tap.as_ref().inspect(|tap| tap.headers(&head.headers));
        response.send(Part::Head(Box::new(head)));
        send(body, response, bug.clone(), tap).await;
    };
    tokio::select! {
        biased;
        () = answering => {}
        _ = client_waits.recv() => {}
    }
}
