//! The server side of the gRPC transport.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, future};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_api::pb::peer::v1::peer_service_server::{PeerService, PeerServiceServer};
use leasehold_net::CallInfo;
use leasehold_types::Caller;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{CALL, FACTS, FAULT, MALFORMED, NOT_BELIEVED, REFUSAL, STOPPING, get, put};
use crate::config::Limits;
use crate::peer::transport::{PeerFault, PeerHandler, Replies, Rpc, rpc};
use crate::secret::ClusterSecret;

/// The gRPC service for the peer port.
pub type PeerPort = InterceptedService<PeerServiceServer<GrpcPeers>, Gate>;

/// Creates the gRPC service for the peer port. `handler` comes from [`crate::Node::peer_handler`].
pub fn peer_service(handler: Arc<dyn PeerHandler>, limits: &Limits) -> PeerPort {
    let peers = PeerServiceServer::new(GrpcPeers { handler: handler.clone() })
        .max_decoding_message_size(limits.message_bytes_max)
        .max_encoding_message_size(limits.message_bytes_max);
    InterceptedService::new(peers, Gate { handler })
}

/// An interceptor that refuses callers without the cluster's secret before their messages are read.
#[derive(Clone)]
pub struct Gate {
    handler: Arc<dyn PeerHandler>,
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gate")
    }
}

impl Interceptor for Gate {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let caller = CallInfo::of(&request).source.caller;
        let stranger = |fault| {
            log_refusal(caller, &fault);
            Err(refusal())
        };
        match get::<pb::Call>(request.metadata(), CALL) {
            Err(fault) => stranger(fault),
            Ok(call) => match self.handler.refuses(&call) {
                Some(fault) => stranger(fault),
                None => {
                    request.extensions_mut().insert(PeerCall { caller, call });
                    Ok(request)
                }
            },
        }
    }
}

/// The caller, as [`Gate`] attaches it to each request.
#[derive(Clone)]
struct PeerCall {
    caller: Caller,
    call: pb::Call,
}

/// Answers peers over gRPC.
pub struct GrpcPeers {
    handler: Arc<dyn PeerHandler>,
}

impl fmt::Debug for GrpcPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GrpcPeers")
    }
}

impl GrpcPeers {
    async fn answer<M, R: Rpc>(
        &self,
        request: Request<M>,
        rpc: impl FnOnce(M) -> R,
    ) -> Result<Response<R::Reply>, Status> {
        let (peer, message) = Self::open(request)?;
        let answer = self.handler.answer(peer.call.clone(), rpc(message)).await;
        self.sign(&peer, answer)
    }

    fn open<M>(request: Request<M>) -> Result<(PeerCall, M), Status> {
        let (_, mut extensions, message) = request.into_parts();
        let peer = extensions.remove::<PeerCall>().ok_or_else(refusal)?;
        Ok((peer, message))
    }

    /// Adds this node's identity to an answer. Only members get the secret, and the reason for a
    /// failure.
    fn sign<T>(
        &self,
        peer: &PeerCall,
        answer: Result<T, PeerFault>,
    ) -> Result<Response<T>, Status> {
        let mut own = self.handler.facts();
        let presented = peer.call.from.as_ref().map_or(&[][..], |from| &from.secret);
        let is_member = ClusterSecret::read(&own.secret).is_some_and(|own| own.is(presented));
        if !is_member {
            own.secret = Bytes::new();
        }
        let fault = match answer {
            Ok(reply) => {
                let mut response = Response::new(reply);
                put(response.metadata_mut(), FACTS, &own);
                return Ok(response);
            }
            Err(fault) => fault,
        };
        log_refusal(peer.caller, &fault);
        match is_member {
            true => Err(status_of(fault)),
            false => Err(refusal()),
        }
    }
}

fn log_refusal(caller: Caller, fault: &PeerFault) {
    tracing::warn!(%caller, %fault, "a call on the peer port was refused");
}

fn refusal() -> Status {
    status(Code::PermissionDenied, NOT_BELIEVED, REFUSAL)
}

fn status_of(fault: PeerFault) -> Status {
    let why = fault.to_string();
    let (code, word) = match fault {
        PeerFault::Rejected { .. } => (Code::FailedPrecondition, NOT_BELIEVED),
        PeerFault::Malformed { .. } => (Code::InvalidArgument, MALFORMED),
        PeerFault::Stopping { .. } => (Code::Unavailable, STOPPING),
        // Handlers do not return these faults, which describe calls that this node makes itself. If
        // one did, the outcome of the call would be unknown.
        PeerFault::NotDelivered { .. }
        | PeerFault::NoAnswer { .. }
        | PeerFault::AnswerRejected { .. } => {
            return Status::unknown(why);
        }
    };
    status(code, word, &why)
}

fn status(code: Code, word: &'static str, why: &str) -> Status {
    let mut status = Status::new(code, why);
    status.metadata_mut().insert(FAULT, tonic::metadata::MetadataValue::from_static(word));
    status
}

fn with_statuses<T: Send + 'static>(replies: Replies<T>) -> BoxStream<'static, Result<T, Status>> {
    replies.map(|reply| reply.map_err(status_of)).boxed()
}

#[tonic::async_trait]
impl PeerService for GrpcPeers {
    type StreamAppendStream = BoxStream<'static, Result<pb::AppendReply, Status>>;
    type ForwardStream = BoxStream<'static, Result<pb::ForwardReply, Status>>;

    async fn introduce(
        &self,
        request: Request<pb::IntroduceRequest>,
    ) -> Result<Response<pb::IntroduceReply>, Status> {
        self.answer(request, rpc::Introduce).await
    }

    async fn stream_append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::StreamAppendStream>, Status> {
        let rpc = |requests: Streaming<_>| {
            // A read error ends the stream, because the caller is gone.
            rpc::StreamAppend(requests.scan((), |(), read| future::ready(read.ok())).boxed())
        };
        Ok(self.answer(request, rpc).await?.map(with_statuses))
    }

    async fn append(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendReply>, Status> {
        self.answer(request, rpc::Append).await
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteReply>, Status> {
        self.answer(request, rpc::Vote).await
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteReply>, Status> {
        self.answer(request, rpc::PreVote).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let broken = |status: Status| PeerFault::Malformed { why: status.to_string() };
        let rpc = |chunks: Streaming<_>| {
            rpc::InstallSnapshot(chunks.map(move |chunk| chunk.map_err(broken)).boxed())
        };
        self.answer(request, rpc).await
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderReply>, Status> {
        self.answer(request, rpc::TransferLeader).await
    }

    async fn forward(
        &self,
        request: Request<pb::ForwardRequest>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        Ok(self.answer(request, rpc::Forward).await?.map(with_statuses))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexReply>, Status> {
        self.answer(request, rpc::ReadIndex).await
    }
}
