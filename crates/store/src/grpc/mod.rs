//! The gRPC services. They only move messages between the network and the [`Pipeline`].

mod write_batch;
mod write_stream;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::diagnostics_service_server::{
    DiagnosticsService, DiagnosticsServiceServer,
};
use leasehold_api::pb::store::v1 as pb;
use leasehold_client::ClientConfig;
use leasehold_host::{DaemonKind, Monitor, Prefixes, Protection, Routes};
use leasehold_limits::table::STORE_MESSAGE_BYTES;
use pb::store_admin_service_server::{StoreAdminService, StoreAdminServiceServer};
use pb::store_service_server::{StoreService, StoreServiceServer};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::engine::USE_DATABASE_TOOLS;
use crate::pipeline::{Call, Pipeline};
use crate::store::Store;
use crate::witness::Witness;

/// How long a client may take to read one part of a backup. Until then, the store keeps its
/// snapshot, if it has the disk space. The limit is long, because the store sees no progress
/// within a part. Keepalive pings detect a dead client much sooner.
const UNREAD_MAX: Duration = Duration::from_secs(3_600);

pub(crate) type DataServer = StoreServiceServer<Service>;
type Reply<T> = Result<Response<T>, Status>;

/// The services of an open store, for a simulator with its own transport. The store's tasks run on
/// the runtime of `cluster`.
pub fn store_service(store: &Store, cluster: ClientConfig, protection: Protection) -> Routes {
    let monitor = Monitor::new(DaemonKind::Store, Prefixes::default(), cluster.clock.clone());
    let (runtime, never) = (cluster.runtime.clone(), CancellationToken::new());
    let (witness, task) = Witness::new(store.clone(), cluster, never.clone());
    runtime.spawn(Box::pin(task));
    let pipeline = Pipeline::new(store.clone(), witness, protection, monitor);
    add_services(Routes::default(), pipeline, never)
}

pub(crate) fn add_services(
    routes: Routes,
    pipeline: Arc<Pipeline>,
    stopping: CancellationToken,
) -> Routes {
    let service = Service { pipeline, stopping };
    let data = DataServer::new(service.clone());
    let data = data.max_decoding_message_size(STORE_MESSAGE_BYTES.value);
    let routes = routes.add_service(DiagnosticsServiceServer::new(service.clone()));
    routes.add_service(StoreAdminServiceServer::new(service)).add_service(data)
}

#[derive(Clone, Debug)]
pub(crate) struct Service {
    pipeline: Arc<Pipeline>,
    stopping: CancellationToken,
}

impl Service {
    async fn call<C: Call>(&self, request: Request<C>) -> Reply<C::Response> {
        let context = self.pipeline.protection.context(&request);
        let answer = self.pipeline.call(&context, request.into_inner());
        Ok(Response::new(answer.await?))
    }
}

#[tonic::async_trait]
impl StoreService for Service {
    async fn write(&self, request: Request<pb::WriteRequest>) -> Reply<pb::WriteResponse> {
        self.call(request).await
    }

    type WriteStreamStream = write_stream::Answers;

    async fn write_stream(
        &self,
        request: Request<Streaming<pb::WriteStreamRequest>>,
    ) -> Reply<Self::WriteStreamStream> {
        let (context, stopping) =
            (self.pipeline.protection.context(&request), self.stopping.clone());
        let requests = request.into_inner().boxed();
        Ok(Response::new(write_stream::serve(&self.pipeline, stopping, context, requests)?))
    }

    async fn write_batch(
        &self,
        request: Request<pb::WriteBatchRequest>,
    ) -> Reply<pb::WriteBatchResponse> {
        let (context, stopping) =
            (self.pipeline.protection.context(&request), self.stopping.clone());
        let results = write_batch::serve(&self.pipeline, stopping, context, request.into_inner());
        Ok(Response::new(pb::WriteBatchResponse { results: results.await? }))
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> Reply<pb::GetResponse> {
        self.call(request).await
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListResponse> {
        self.call(request).await
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> Reply<pb::StatusResponse> {
        self.call(request).await
    }
}

#[tonic::async_trait]
impl StoreAdminService for Service {
    type BackupStream = ReceiverStream<Result<pb::BackupResponse, Status>>;

    /// The stream ends too early if the client does not read it, or if the store stops.
    async fn backup(&self, request: Request<pb::BackupRequest>) -> Reply<Self::BackupStream> {
        let parts = self.call(request).await?.into_inner();
        let mut parts = parts.ok_or_else(|| Status::unimplemented(USE_DATABASE_TOOLS))?;
        let ((sender, stream), stopping) = (mpsc::channel(1), self.stopping.clone());
        let send_all = async move {
            while let Some(part) = parts.next().await
                && sender.send_timeout(part.map_err(Status::from), UNREAD_MAX).await.is_ok()
            {
            }
        };
        self.pipeline.store.execution.spawn(async move {
            tokio::select! {
                biased;
                () = stopping.cancelled() => {}
                () = send_all => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn restore(&self, request: Request<pb::RestoreRequest>) -> Reply<pb::RestoreResponse> {
        self.call(request).await
    }

    async fn adopt(&self, request: Request<pb::AdoptRequest>) -> Reply<pb::AdoptResponse> {
        self.call(request).await
    }

    async fn reset_mark(
        &self,
        request: Request<pb::ResetMarkRequest>,
    ) -> Reply<pb::ResetMarkResponse> {
        self.call(request).await
    }

    async fn lower_floor(
        &self,
        request: Request<pb::LowerFloorRequest>,
    ) -> Reply<pb::LowerFloorResponse> {
        self.call(request).await
    }

    async fn prune(&self, request: Request<pb::PruneRequest>) -> Reply<pb::PruneResponse> {
        self.call(request).await
    }

    async fn usage(&self, request: Request<pb::UsageRequest>) -> Reply<pb::UsageResponse> {
        self.call(request).await
    }
}

#[tonic::async_trait]
impl DiagnosticsService for Service {
    async fn diagnose(
        &self,
        it: Request<admin::DiagnoseRequest>,
    ) -> Reply<admin::DiagnoseResponse> {
        self.call(it).await
    }

    async fn record_backup(
        &self,
        it: Request<admin::RecordBackupRequest>,
    ) -> Reply<admin::RecordBackupResponse> {
        self.call(it).await
    }

    async fn history(&self, it: Request<admin::HistoryRequest>) -> Reply<admin::HistoryResponse> {
        self.call(it).await
    }
}
