//! The server side of the gRPC transport.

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

/// Creates the gRPC service for the peer port. `handler` comes from [`crate::Node::peer_handler`].
pub fn peer_service(
    handler: Arc<dyn PeerHandler>,
    limits: &Limits,
) -> InterceptedService<PeerServiceServer<GrpcPeers>, GrpcPeers> {
    let peers = GrpcPeers { handler };
    let service = PeerServiceServer::new(peers.clone())
        .max_decoding_message_size(limits.message_bytes_max)
        .max_encoding_message_size(limits.message_bytes_max);
    InterceptedService::new(service, peers)
}

/// Answers peers over gRPC.
#[derive(Clone)]
pub struct GrpcPeers {
    handler: Arc<dyn PeerHandler>,
}

/// The origin of a call, which the interceptor attaches to each request.
#[derive(Clone)]
struct PeerCall {
    caller: Caller,
    call: pb::Call,
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Refuses calls without the cluster's secret before their messages are read.
impl Interceptor for GrpcPeers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let caller = CallInfo::of(&request).source.caller;
        let call = get::<pb::Call>(request.metadata(), CALL)
            .and_then(|call| self.handler.refuses(&call).map_or(Ok(call), Err))
            .inspect_err(|fault| log_refusal(caller, fault))
            .map_err(|_| refusal())?;
        request.extensions_mut().insert(PeerCall { caller, call });
        Ok(request)
    }
}

impl GrpcPeers {
    async fn answer<M, R: Rpc>(
        &self,
        request: Request<M>,
        rpc: impl FnOnce(M) -> R,
    ) -> RpcResult<R::Reply> {
        let (_, mut extensions, message) = request.into_parts();
        let peer = extensions.remove::<PeerCall>().ok_or_else(refusal)?;
        let answer = self.handler.answer(peer.call.clone(), rpc(message)).await;
        self.sign(&peer, answer)
    }

    /// Adds this node's identity to an answer. Only members get the secret, and the reason for a
    /// failure.
    fn sign<T>(&self, peer: &PeerCall, answer: Result<T, PeerFault>) -> RpcResult<T> {
        let mut own = self.handler.facts();
        let presented = peer.call.from.as_ref().map_or(&[][..], |from| &from.secret);
        let is_member = ClusterSecret::read(&own.secret).is_some_and(|own| own.is(presented));
        if !is_member {
            own.secret = Bytes::new();
        }
        let mut response = answer.map(Response::new).map_err(|fault| {
            log_refusal(peer.caller, &fault);
            if is_member { status_of(fault) } else { refusal() }
        })?;
        put(response.metadata_mut(), FACTS, &own);
        Ok(response)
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
    ) -> RpcResult<pb::IntroduceReply> {
        self.answer(request, rpc::Introduce).await
    }

    async fn stream_append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> RpcResult<Self::StreamAppendStream> {
        let rpc = |requests: Streaming<_>| {
            // A read error ends the stream, because the caller is gone.
            rpc::StreamAppend(requests.scan((), |(), read| future::ready(read.ok())).boxed())
        };
        Ok(self.answer(request, rpc).await?.map(with_statuses))
    }

    async fn append(&self, request: Request<pb::AppendRequest>) -> RpcResult<pb::AppendReply> {
        self.answer(request, rpc::Append).await
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> RpcResult<pb::VoteReply> {
        self.answer(request, rpc::Vote).await
    }

    async fn pre_vote(&self, request: Request<pb::VoteRequest>) -> RpcResult<pb::VoteReply> {
        self.answer(request, rpc::PreVote).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> RpcResult<pb::SnapshotReply> {
        let broken = |status: Status| PeerFault::Malformed { why: status.to_string() };
        let rpc = |chunks: Streaming<_>| {
            rpc::InstallSnapshot(chunks.map(move |chunk| chunk.map_err(broken)).boxed())
        };
        self.answer(request, rpc).await
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> RpcResult<pb::TransferLeaderReply> {
        self.answer(request, rpc::TransferLeader).await
    }

    async fn forward(
        &self,
        request: Request<pb::ForwardRequest>,
    ) -> RpcResult<Self::ForwardStream> {
        Ok(self.answer(request, rpc::Forward).await?.map(with_statuses))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> RpcResult<pb::ReadIndexReply> {
        self.answer(request, rpc::ReadIndex).await
    }
}
