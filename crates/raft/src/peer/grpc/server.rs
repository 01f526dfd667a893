//! The server side of the gRPC transport.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, future};
use leasehold_api::PEER_BEHIND_PROXY;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_api::pb::peer::v1::peer_service_server::{PeerService, PeerServiceServer};
use leasehold_host::CallInfo;
use leasehold_types::{Caller, Source};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Response, Status, Streaming};

use super::handshake::{Handshake, nonce};
use super::{
    CALL, CHALLENGE, FAULT, GREETING, HELLO, MALFORMED, PEER_INFO, PROOF, REFUSAL, REJECTED,
    STOPPING, get, put,
};
use crate::config::Limits;
use crate::node::Node;
use crate::peer::transport::{PeerFault, PeerHandler, Replies, Rpc, rpc};

/// Creates the gRPC service for the peer port. Serve it with [`leasehold_host::serve()`], because
/// proofs are bound to the connection ids that it assigns.
pub fn peer_service(
    node: &Node,
    limits: &Limits,
) -> InterceptedService<PeerServiceServer<GrpcPeers>, GrpcPeers> {
    let handshake =
        Arc::new(Handshake { listener: node.own().clone(), cluster: node.identity().clone() });
    let peers = GrpcPeers { handler: node.peer_handler(), handshake, salt: nonce() };
    let service = PeerServiceServer::new(peers.clone())
        .max_decoding_message_size(limits.message_bytes_max)
        .max_encoding_message_size(limits.message_bytes_max);
    InterceptedService::new(service, peers)
}

/// Responds to peers over gRPC.
#[derive(Clone)]
pub struct GrpcPeers {
    handler: Arc<dyn PeerHandler>,
    handshake: Arc<Handshake>,
    /// Random bytes that make the challenges unique to this process.
    salt: Bytes,
}

/// The origin of a call, which the interceptor attaches to each request.
#[derive(Clone)]
struct PeerCall {
    caller: Caller,
    call: pb::Call,
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Responds to handshakes, and refuses calls without a proof before their messages are read.
impl Interceptor for GrpcPeers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let Source { caller, connection } = CallInfo::of(&request).source;
        let challenge = [&self.salt[..], &connection.to_le_bytes()].concat();
        if request.metadata().contains_key(HELLO) {
            // The greeting is sent in an error status, because a successful call would stop the
            // server from evicting this unauthenticated connection.
            let (hello, mut answer) =
                (get(request.metadata(), HELLO).unwrap_or_default(), refusal());
            put(answer.metadata_mut(), GREETING, &self.handshake.greet(&hello, challenge.into()));
            return Err(answer);
        }
        let bytes = |key| request.metadata().get_bin(key).and_then(|value| value.to_bytes().ok());
        let proofs = bytes(PROOF).unwrap_or_default();
        let is_proven = self.handshake.accepts(&challenge, &proofs);
        // A valid proof for another connection is refused too, because it could be a replay.
        if !is_proven && bytes(CHALLENGE).is_some_and(|it| self.handshake.accepts(&it, &proofs)) {
            let fault = PeerFault::Rejected { why: PEER_BEHIND_PROXY.to_owned() };
            log_refusal(caller, &fault);
            return Err(fault_to_status(fault));
        }
        let why = "a caller does not know this cluster's secret";
        let call = get::<pb::Call>(request.metadata(), CALL)
            .and_then(|call| match is_proven || call == pb::Call::default() {
                true => Ok(call),
                false => Err(PeerFault::Rejected { why: why.to_owned() }),
            })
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
        let PeerCall { caller, call } = extensions.remove().ok_or_else(refusal)?;
        let is_member = call.from.is_some();
        let answer = self.handler.answer(call, rpc(message)).await;
        let mut response = answer.map(Response::new).map_err(|fault| {
            log_refusal(caller, &fault);
            if is_member { fault_to_status(fault) } else { refusal() }
        })?;
        put(response.metadata_mut(), PEER_INFO, &self.handler.peer_info());
        Ok(response)
    }
}

fn log_refusal(caller: Caller, fault: &PeerFault) {
    tracing::warn!(%caller, %fault, "a call on the peer port was refused");
}

fn refusal() -> Status {
    status(Code::PermissionDenied, REJECTED, REFUSAL)
}

fn fault_to_status(fault: PeerFault) -> Status {
    let why = fault.to_string();
    let (code, word) = match fault {
        PeerFault::Rejected { .. } => (Code::FailedPrecondition, REJECTED),
        PeerFault::Malformed { .. } => (Code::InvalidArgument, MALFORMED),
        PeerFault::Stopping { .. } => (Code::Unavailable, STOPPING),
        // These faults describe outgoing calls, so handlers do not return them. If a handler did,
        // the outcome of the call would be unknown.
        PeerFault::NotDelivered { .. }
        | PeerFault::Misdirected { .. }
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

fn map_errors_to_status<T: Send + 'static>(
    replies: Replies<T>,
) -> BoxStream<'static, Result<T, Status>> {
    replies.map(|reply| reply.map_err(fault_to_status)).boxed()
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
        Ok(self.answer(request, rpc).await?.map(map_errors_to_status))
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
        Ok(self.answer(request, rpc::Forward).await?.map(map_errors_to_status))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> RpcResult<pb::ReadIndexReply> {
        self.answer(request, rpc::ReadIndex).await
    }
}
