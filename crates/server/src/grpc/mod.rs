//! The gRPC transport. It passes each message to the [`Pipeline`], and turns errors into statuses.

mod session;

use std::sync::Arc;

use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::admin_service_server::{AdminService, AdminServiceServer};
use leasehold_api::pb::admin::v1::diagnostics_service_server::{
    DiagnosticsService, DiagnosticsServiceServer,
};
use leasehold_api::pb::admin::v1::witness_service_server::{WitnessService, WitnessServiceServer};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use leasehold_api::pb::lease::v1::lease_service_server::{LeaseService, LeaseServiceServer};
use leasehold_api::{LEADER_ID_HEADER, Problem};
use leasehold_host::{Routes, timeout_of};
use leasehold_limits::table::MESSAGE_BYTES;
use leasehold_raft::Member;
use tonic::{Request, Response, Status, Streaming};

use crate::calls::acquire::acquire;
use crate::calls::watch::WatchStream;
use crate::pipeline::{Call, LeaseCommand, Pipeline};

/// Adds the services for clients and operators.
pub(crate) fn with_services(routes: Routes, pipeline: Arc<Pipeline>) -> Routes {
    let (max, grpc) = (MESSAGE_BYTES.value, Grpc(pipeline));
    routes
        .add_service(LeaseServiceServer::new(grpc.clone()).max_decoding_message_size(max))
        .add_service(ClusterServiceServer::new(grpc.clone()).max_decoding_message_size(max))
        .add_service(DiagnosticsServiceServer::new(grpc.clone()).max_decoding_message_size(max))
        .add_service(WitnessServiceServer::new(grpc.clone()).max_decoding_message_size(max))
        .add_service(AdminServiceServer::new(grpc).max_decoding_message_size(max))
}

#[derive(Clone)]
struct Grpc(Arc<Pipeline>);

type Reply<T> = Result<Response<T>, Status>;

/// Implements a gRPC service. The listed methods are routed to [`Pipeline::call`]. Hand-written
/// methods can follow the list.
macro_rules! routes {
    ($service:ident { $($method:ident: $input:ty,)* } $($items:tt)*) => {
        #[tonic::async_trait]
        impl $service for Grpc {
            $(async fn $method(&self, it: Request<$input>) -> Reply<<$input as Call>::Response> {
                let context = self.0.protection.context(&it);
                Ok(Response::new(self.0.call(context, it.into_inner()).await?))
            })*
            $($items)*
        }
    };
}

impl Grpc {
    async fn command<C: LeaseCommand>(&self, request: Request<C>) -> Reply<C::Response> {
        let context = self.0.protection.context(&request);
        self.with_leader_id(self.0.command(context, request.into_inner()).await)
    }

    /// Builds the reply. A follower adds the leader's id, because the client saves a round trip by
    /// calling the leader.
    fn with_leader_id<T>(&self, answer: Result<T, Problem>) -> Reply<T> {
        let mut reply = answer.map(Response::new).map_err(Status::from);
        let leader = self.0.cluster.borrow().leader.as_ref().map(Member::node_id);
        if let Some(leader) = leader.filter(|leader| *leader != self.0.node.own().node_id()) {
            let metadata = reply.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut);
            metadata.insert(LEADER_ID_HEADER, leader.0.into());
        }
        reply
    }
}

routes! {
    LeaseService {
        get: pb::GetRequest,
        list: pb::ListRequest,
        watch: pb::WatchRequest,
        session: Streaming<pb::SessionRequest>,
    }

    type WatchStream = WatchStream;
    type SessionStream = session::ReplyStream;

    async fn acquire(&self, request: Request<pb::AcquireRequest>) -> Reply<pb::AcquireResponse> {
        let (context, timeout) = (self.0.protection.context(&request), timeout_of(&request));
        self.with_leader_id(acquire(&self.0, context, request.into_inner(), timeout).await)
    }

    async fn batch(&self, request: Request<pb::BatchRequest>) -> Reply<pb::BatchResponse> {
        let context = self.0.protection.context(&request);
        self.with_leader_id(self.0.call(context, request.into_inner()).await)
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> Reply<pb::RenewResponse> {
        self.command(request).await
    }

    async fn release(&self, request: Request<pb::ReleaseRequest>) -> Reply<pb::ReleaseResponse> {
        self.command(request).await
    }

    async fn cancel(&self, request: Request<pb::CancelRequest>) -> Reply<pb::CancelResponse> {
        self.command(request).await
    }

    async fn set_note(&self, request: Request<pb::SetNoteRequest>) -> Reply<pb::SetNoteResponse> {
        self.command(request).await
    }
}

routes! {
    ClusterService {
        status: pb::StatusRequest,
    }
}

routes! {
    AdminService {
        node_info: admin::NodeInfoRequest,
        init: admin::InitRequest,
        change_members: admin::ChangeMembersRequest,
        readdress: admin::ReaddressRequest,
        ping: admin::PingRequest,
        configure: admin::ConfigureRequest,
        shorten_grace_period: admin::ShortenGracePeriodRequest,
        backup: admin::BackupRequest,
        transfer_leader: admin::TransferLeaderRequest,
        revoke: admin::RevokeRequest,
        force_release: admin::ForceReleaseRequest,
    }
}

routes! {
    WitnessService {
        poll: admin::PollRequest,
        list_tokens: admin::ListTokensRequest,
        confirm_tokens: admin::ConfirmTokensRequest,
        report_refusals: admin::ReportRefusalsRequest,
        swap_counter: admin::SwapCounterRequest,
        list_counters: admin::ListCountersRequest,
        rotate_proof_key: admin::RotateProofKeyRequest,
    }
}

routes! {
    DiagnosticsService {
        diagnose: admin::DiagnoseRequest,
        history: admin::HistoryRequest,
        record_backup: admin::RecordBackupRequest,
    }
}
