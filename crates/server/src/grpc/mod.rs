//! The gRPC transport. It passes each message to the [`Pipeline`], and turns errors into statuses.

mod session;

use std::sync::Arc;

use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::admin_service_server::{AdminService, AdminServiceServer};
use leasehold_api::pb::admin::v1::diagnostics_service_server::{
    DiagnosticsService, DiagnosticsServiceServer,
};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use leasehold_api::pb::lease::v1::lease_service_server::{LeaseService, LeaseServiceServer};
use leasehold_host::Routes;
use leasehold_net::CLUSTER_ID_HEADER;
use tonic::{Request, Response, Status, Streaming};

use crate::calls::acquire::AcquireAndWait;
use crate::calls::watch::WatchStream;
use crate::pipeline::{Call, Pipeline};

/// Adds the services for clients and operators.
pub(crate) fn with_services(routes: Routes, pipeline: Arc<Pipeline>) -> Routes {
    let (max, grpc) = (pipeline.limits.message_bytes_max, Grpc(pipeline));
    routes
        .add_service(LeaseServiceServer::new(grpc.clone()).max_decoding_message_size(max))
        .add_service(ClusterServiceServer::new(grpc.clone()).max_decoding_message_size(max))
        .add_service(DiagnosticsServiceServer::new(grpc.clone()).max_decoding_message_size(max))
        .add_service(AdminServiceServer::new(grpc).max_decoding_message_size(max))
}

#[derive(Clone)]
struct Grpc(Arc<Pipeline>);

type Answer<C> = Result<Response<<C as Call>::Response>, Status>;

impl Grpc {
    async fn call<C: Call>(&self, request: Request<C>) -> Answer<C> {
        let expected = request.metadata().get(CLUSTER_ID_HEADER).cloned();
        let expected = expected.as_ref().map(|id| id.as_bytes());
        let context = self.0.protection.context(&request);
        Ok(Response::new(self.0.call(context, expected, request.into_inner()).await?))
    }
}

/// Implements a service whose methods all go through [`Grpc::call`]. Other items follow the list.
macro_rules! routes {
    ($service:ident { $($method:ident: $request:ty,)* } $($items:tt)*) => {
        #[tonic::async_trait]
        impl $service for Grpc {
            $(async fn $method(&self, request: Request<$request>) -> Answer<$request> {
                self.call(request).await
            })*
            $($items)*
        }
    };
}

routes! {
    LeaseService {
        renew: pb::RenewRequest,
        release: pb::ReleaseRequest,
        cancel: pb::CancelRequest,
        set_note: pb::SetNoteRequest,
        get: pb::GetRequest,
        list: pb::ListRequest,
        watch: pb::WatchRequest,
        session: Streaming<pb::SessionRequest>,
    }

    type WatchStream = WatchStream;
    type SessionStream = session::ReplyStream;

    async fn acquire(&self, request: Request<pb::AcquireRequest>) -> Answer<AcquireAndWait> {
        self.call(request.map(AcquireAndWait)).await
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
        backup: admin::BackupRequest,
        transfer_leader: admin::TransferLeaderRequest,
        force_release: admin::ForceReleaseRequest,
    }
}

routes! {
    DiagnosticsService {
        diagnose: admin::DiagnoseRequest,
        history: admin::HistoryRequest,
    }
}
