//! The client side of the gRPC transport.

use std::error::Error;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{self, BoxFuture, Shared};
use futures_util::{FutureExt, Stream, StreamExt};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_api::pb::peer::v1::peer_service_client::PeerServiceClient;
use leasehold_api::status_text;
use leasehold_net::{Channel, Connector, channel, endpoint};
use leasehold_types::{Address, with_causes};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use super::handshake::{Challenge, Handshake, nonce};
use super::{
    CALL, CHALLENGE, FAULT, GREETING, HELLO, MALFORMED, PEER_INFO, PROOF, REJECTED, STOPPING, get,
    put,
};
use crate::config::timing::Timing;
use crate::config::{Limits, Member};
use crate::identity::ClusterIdentity;
use crate::peer::transport::{
    IdentifiedFuture, IdentifiedResponse, Lane, Messages, PeerFault, PeerLink, PeerReply,
    PeerRequest, Replies, Transport,
};

/// Creates the gRPC transport, with one long-lived connection for each peer and lane. These
/// connections run on the current tokio runtime, even if a task of another runtime opens them. So
/// heartbeats never depend on the thread that serves clients.
///
/// # Panics
/// If it is called outside a tokio runtime.
pub fn transport(
    connector: Arc<dyn Connector>,
    timing: &Timing,
    limits: &Limits,
) -> Arc<dyn Transport> {
    Arc::new(GrpcTransport {
        runtime: Handle::current(),
        connector,
        connect: timing.connect,
        keepalive: timing.keepalive,
        rpc_timeout: timing.rpc_timeout,
        message_bytes_max: limits.message_bytes_max,
    })
}

#[derive(Clone, Debug)]
struct GrpcTransport {
    runtime: Handle,
    connector: Arc<dyn Connector>,
    connect: Duration,
    keepalive: Duration,
    rpc_timeout: Duration,
    message_bytes_max: usize,
}

/// HTTP/2 flow-control window of one stream: enough to send a large append without waiting.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// HTTP/2 flow-control window of one connection: enough for two such streams.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

impl Transport for GrpcTransport {
    fn link(&self, member: &Member, lane: Lane, own: &ClusterIdentity) -> Arc<dyn PeerLink> {
        let mut transport = self.clone();
        // A ping waits behind the large message of a link test, which a busy peer reads slowly. The
        // test has its own timeout, which grows with the measured round trip.
        if lane == Lane::LinkTest {
            transport.keepalive = self.rpc_timeout;
        }
        let handshake = Arc::new(Handshake { listener: member.clone(), cluster: own.clone() });
        Arc::new(GrpcLink { transport, handshake, connection: Mutex::default() })
    }
}

type Client = PeerServiceClient<Channel>;
type Connecting = Shared<BoxFuture<'static, Result<Arc<Connection>, PeerFault>>>;

/// One HTTP/2 connection. A tonic channel is not used, because it would silently reconnect,
/// possibly to an unauthenticated peer.
struct Connection {
    client: Client,
    sender: http2::SendRequest<Body>,
    closed: Shared<BoxFuture<'static, ()>>,
    /// `None` if the listener is not authenticated.
    challenge: Option<Challenge>,
}

fn not_delivered(error: impl Error) -> PeerFault {
    PeerFault::NotDelivered { why: with_causes(&error) }
}

impl GrpcTransport {
    async fn open(&self, address: &Address) -> Result<Connection, PeerFault> {
        let stream = self.connector.open(&endpoint(address, self.connect, self.keepalive)).await;
        let (sender, driver) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(self.keepalive)
            .keep_alive_timeout(self.keepalive)
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(stream.map_err(not_delivered)?))
            .await
            .map_err(not_delivered)?;
        let closed = tokio::spawn(driver).map(drop).boxed().shared();
        let shared = sender.clone();
        let service = tower::service_fn(move |request| {
            let mut sender = shared.clone();
            async move { sender.send_request(request).await.map(|answer| answer.map(Body::new)) }
        });
        let scheme = if self.connector.is_encrypted() { "https" } else { "http" };
        let origin = format!("{scheme}://{address}").parse().map_err(not_delivered)?;
        let client = PeerServiceClient::with_origin(channel(service), origin)
            .max_decoding_message_size(self.message_bytes_max)
            .max_encoding_message_size(self.message_bytes_max);
        Ok(Connection { client, sender, closed, challenge: None })
    }

    /// Opens a connection, and authenticates the listener.
    async fn open_authenticated(
        self,
        handshake: Arc<Handshake>,
    ) -> Result<Arc<Connection>, PeerFault> {
        let mut open = self.open(&handshake.listener.peer_address).await?;
        let (hello, mut request) =
            (pb::Hello { nonce: nonce() }, Request::new(pb::IntroduceRequest::default()));
        put(request.metadata_mut(), HELLO, &hello);
        let answer = tokio::time::timeout(self.rpc_timeout, open.client.introduce(request)).await;
        let greeting = match answer.map_err(not_delivered)? {
            // `Status::source` is set only for transport errors.
            Err(status) if status.source().is_some() => {
                return Err(PeerFault::NotDelivered { why: status_text(&status) });
            }
            answer => answer.err().and_then(|status| get(status.metadata(), GREETING).ok()),
        };
        open.challenge = Some(handshake.verify(&hello, &greeting.unwrap_or_default())?);
        Ok(Arc::new(open))
    }
}

struct GrpcLink {
    transport: GrpcTransport,
    handshake: Arc<Handshake>,
    connection: Mutex<Option<Connecting>>,
}

impl fmt::Debug for GrpcLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "gRPC link to {}", self.handshake.listener.peer_address)
    }
}

impl GrpcLink {
    /// The connection for a call. An empty call only asks for the listener's identity, so it gets
    /// an unauthenticated connection of its own.
    fn connection(&self, call: &pb::Call) -> Connecting {
        if call.from.is_none() {
            let (transport, to) = (self.transport.clone(), self.handshake.listener.clone());
            return async move { transport.open(&to.peer_address).await.map(Arc::new) }
                .boxed()
                .shared();
        }
        let mut current = self.connection.lock();
        let is_open = |open: &Arc<Connection>| !open.sender.is_closed();
        current.take_if(|it| it.peek().is_some_and(|it| !it.as_ref().is_ok_and(is_open)));
        let open = || {
            // Connect in a separate task, so that a slow connection attempt continues after the
            // first call has timed out.
            let runtime = &self.transport.runtime;
            let task =
                runtime.spawn(self.transport.clone().open_authenticated(self.handshake.clone()));
            let opening = task.map(|opened| opened.map_err(not_delivered)?).boxed().shared();
            // `peek` sees the result only after this future was polled.
            runtime.spawn(opening.clone().map(drop));
            opening
        };
        current.get_or_insert_with(open).clone()
    }

    /// Makes a call with the timeout `within`.
    fn call<M, T, F>(
        &self,
        call: &pb::Call,
        message: M,
        within: Duration,
        make: impl FnOnce(Client, Request<M>) -> F + Send + 'static,
    ) -> IdentifiedFuture<T>
    where
        M: Send + 'static,
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let mut request = Request::new(message);
        put(request.metadata_mut(), CALL, call);
        let (connection, handshake) = (self.connection(call), self.handshake.clone());
        let answer = async move {
            let connection = connection.await?;
            if let Some(challenge) = &connection.challenge {
                let proof = MetadataValue::from_bytes(&handshake.prove(challenge));
                request.metadata_mut().insert_bin(PROOF, proof);
                let challenge = MetadataValue::from_bytes(&challenge.bytes);
                request.metadata_mut().insert_bin(CHALLENGE, challenge);
            }
            make(connection.client.clone(), request)
                .await
                .map_err(|status| status_to_fault(&status))
        };
        async move {
            let late = |_| PeerFault::NoAnswer { why: format!("timeout after {within:?}") };
            let response = tokio::time::timeout(within, answer).await.map_err(late)??;
            let by = get(response.metadata(), PEER_INFO)
                .map_err(|fault| PeerFault::AnswerRejected { why: fault.to_string() })?;
            Ok(IdentifiedResponse { by, reply: response.into_inner() })
        }
        .boxed()
    }
}

/// Wraps the boxed stream in a named type, because the generated gRPC code does not compile with
/// the boxed type itself (rust-lang/rust#102211).
struct Outgoing<T>(Messages<T>);

impl<T> Stream for Outgoing<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll_next(context)
    }
}

impl PeerLink for GrpcLink {
    fn closed(&self) -> BoxFuture<'static, ()> {
        match self.connection.lock().as_ref().and_then(Shared::peek) {
            Some(Ok(open)) => open.closed.clone().boxed(),
            _ => future::ready(()).boxed(),
        }
    }

    fn send(
        &self,
        call: pb::Call,
        request: PeerRequest,
        within: Duration,
    ) -> IdentifiedFuture<PeerReply> {
        /// Calls a method of the generated client, and wraps its reply in a [`PeerReply`].
        macro_rules! call {
            ($method:ident($message:expr) -> $reply:expr) => {
                self.call(&call, $message, within, |mut client, request| async move {
                    Ok(client.$method(request).await?.map($reply))
                })
            };
        }
        match request {
            PeerRequest::Introduce(message) => call!(introduce(message) -> PeerReply::Introduce),
            PeerRequest::Append(message) => call!(append(message) -> PeerReply::Append),
            PeerRequest::StreamAppend(messages) => call!(
                stream_append(Outgoing(messages)) -> |read| PeerReply::StreamAppend(replies(read))
            ),
            PeerRequest::Vote(message) => call!(vote(message) -> PeerReply::Vote),
            PeerRequest::PreVote(message) => call!(pre_vote(message) -> PeerReply::PreVote),
            PeerRequest::InstallSnapshot(chunks) => {
                let chunks = chunks.scan((), |(), chunk| future::ready(chunk.ok())).boxed();
                call!(install_snapshot(Outgoing(chunks)) -> PeerReply::InstallSnapshot)
            }
            PeerRequest::TransferLeader(message) => {
                call!(transfer_leader(message) -> PeerReply::TransferLeader)
            }
            PeerRequest::Forward(message) => {
                call!(forward(message) -> |read| PeerReply::Forward(replies(read)))
            }
            PeerRequest::ReadIndex(message) => call!(read_index(message) -> PeerReply::ReadIndex),
        }
    }
}

fn replies<T: Send + 'static>(replies: Streaming<T>) -> Replies<T> {
    replies.map(|reply| reply.map_err(|status| status_to_fault(&status))).boxed()
}

/// Converts the status of a failed call. Only the `FAULT` metadata proves that the peer's handler
/// refused the call. A status code such as `UNAVAILABLE` does not, because gRPC itself also
/// produces it, sometimes after the call has arrived.
fn status_to_fault(status: &Status) -> PeerFault {
    let why = status.message().to_owned();
    match status.metadata().get(FAULT).and_then(|word| word.to_str().ok()) {
        Some(REJECTED) => PeerFault::Rejected { why },
        Some(MALFORMED) => PeerFault::Malformed { why },
        Some(STOPPING) => PeerFault::Stopping { why },
        _ => PeerFault::NoAnswer { why: format!("{:?}: {}", status.code(), status_text(status)) },
    }
}
