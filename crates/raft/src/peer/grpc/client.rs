//! The client side of the gRPC transport.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt, future};
use leasehold_api::could_not_connect;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_api::pb::peer::v1::peer_service_client::PeerServiceClient;
use leasehold_net::{Channel, Connector, endpoint};
use leasehold_types::Address;
use tonic::{Request, Response, Status, Streaming};

use super::{CALL, FACTS, FAULT, MALFORMED, NOT_BELIEVED, STOPPING, get, put};
use crate::config::timing::Timing;
use crate::config::{Limits, Member};
use crate::peer::transport::{
    AnswerFuture, Lane, Messages, PeerAnswer, PeerFault, PeerLink, PeerReply, PeerRequest, Replies,
    Transport,
};

/// Creates the gRPC transport, with one long-lived connection for each peer and lane.
pub fn transport(
    connector: Arc<dyn Connector>,
    timing: &Timing,
    limits: &Limits,
) -> Arc<dyn Transport> {
    Arc::new(GrpcTransport {
        connector,
        connect: timing.connect,
        keepalive: timing.keepalive,
        message_bytes_max: limits.message_bytes_max,
    })
}

#[derive(Debug)]
struct GrpcTransport {
    connector: Arc<dyn Connector>,
    connect: Duration,
    keepalive: Duration,
    message_bytes_max: usize,
}

/// HTTP/2 flow-control window of one stream: enough to send a large append without waiting.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// HTTP/2 flow-control window of one connection: enough for two such streams.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

impl Transport for GrpcTransport {
    fn link(&self, member: &Member, _: Lane) -> Arc<dyn PeerLink> {
        let endpoint = endpoint(&member.peer_address, self.connect, self.keepalive)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let channel = self.connector.connect_lazily(endpoint);
        let client = PeerServiceClient::new(channel)
            .max_decoding_message_size(self.message_bytes_max)
            .max_encoding_message_size(self.message_bytes_max);
        Arc::new(GrpcLink { address: member.peer_address.clone(), client })
    }
}

type Client = PeerServiceClient<Channel>;

struct GrpcLink {
    address: Address,
    client: Client,
}

impl fmt::Debug for GrpcLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "gRPC link to {}", self.address)
    }
}

impl GrpcLink {
    /// Makes a call with the timeout `within`.
    fn call<M, T, F>(
        &self,
        call: &pb::Call,
        message: M,
        within: Duration,
        make: impl FnOnce(Client, Request<M>) -> F,
    ) -> AnswerFuture<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let mut request = Request::new(message);
        put(request.metadata_mut(), CALL, call);
        let answer = make(self.client.clone(), request);
        async move {
            let late = |_| PeerFault::NoAnswer { why: format!("timeout after {within:?}") };
            let response = tokio::time::timeout(within, answer).await.map_err(late)?;
            let response = response.map_err(|status| fault_of(&status))?;
            let by = get(response.metadata(), FACTS)
                .map_err(|fault| PeerFault::AnswerRejected { why: fault.to_string() })?;
            Ok(PeerAnswer { by, reply: response.into_inner() })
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
    fn send(
        &self,
        call: pb::Call,
        request: PeerRequest,
        within: Duration,
    ) -> AnswerFuture<PeerReply> {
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
    replies.map(|reply| reply.map_err(|status| fault_of(&status))).boxed()
}

/// Converts the status of a failed call. Only the `FAULT` metadata proves that the peer's handler
/// refused the call. A status code such as `UNAVAILABLE` does not, because gRPC itself also
/// produces it, sometimes after the call has arrived.
fn fault_of(status: &Status) -> PeerFault {
    let why = status.message().to_owned();
    match status.metadata().get(FAULT).and_then(|word| word.to_str().ok()) {
        Some(NOT_BELIEVED) => PeerFault::Rejected { why },
        Some(MALFORMED) => PeerFault::Malformed { why },
        Some(STOPPING) => PeerFault::Stopping { why },
        _ if could_not_connect(status) => PeerFault::NotDelivered { why },
        _ => PeerFault::NoAnswer { why: format!("{:?}: {why}", status.code()) },
    }
}
