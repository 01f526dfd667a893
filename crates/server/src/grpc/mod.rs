//! The gRPC transport. It passes each message to the [`Pipeline`], and turns errors into statuses.

mod session;

use std::convert::identity;
use std::future::ready;
use std::sync::Arc;

use futures_util::{Stream, TryFutureExt};
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{PlainCodec, decode_message};
use leasehold_host::{Answer, Context, Routes, unary};
use leasehold_net::CLUSTER_ID_HEADER;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::AsciiMetadataValue;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tower::service_fn;

use crate::calls::acquire::AcquireAndWait;
use crate::pipeline::{Call, Pipeline};

/// Adds the services for clients and operators.
pub(crate) fn with_services(routes: Routes, pipeline: Arc<Pipeline>) -> Routes {
    let services = Services { routes, pipeline }
        .unary(AcquireAndWait)
        .unary(identity::<pb::RenewRequest>)
        .unary(identity::<pb::ReleaseRequest>)
        .unary(identity::<pb::CancelRequest>)
        .unary(identity::<pb::SetNoteRequest>)
        .unary(identity::<pb::GetRequest>)
        .unary(identity::<pb::ListRequest>)
        .unary(identity::<pb::StatusRequest>)
        .unary(identity::<admin::NodeInfoRequest>)
        .unary(identity::<admin::InitRequest>)
        .unary(identity::<admin::ChangeMembersRequest>)
        .unary(identity::<admin::ReaddressRequest>)
        .unary(identity::<admin::PingRequest>)
        .unary(identity::<admin::ConfigureRequest>)
        .unary(identity::<admin::BackupRequest>)
        .unary(identity::<admin::TransferLeaderRequest>)
        .unary(identity::<admin::ForceReleaseRequest>)
        .unary(identity::<admin::DiagnoseRequest>)
        .unary(identity::<admin::HistoryRequest>)
        .add::<pb::WatchRequest>(|pipeline, request| {
            let mut grpc = grpc(&pipeline);
            let watch = service_fn(move |it| stream::<pb::WatchRequest>(pipeline.clone(), it));
            Box::pin(async move { Ok(grpc.server_streaming(watch, request).await) })
        })
        .add::<session::Inbound>(|pipeline, request| {
            let mut grpc = grpc(&pipeline);
            let session = service_fn(move |it| stream::<session::Inbound>(pipeline.clone(), it));
            Box::pin(async move { Ok(grpc.streaming(session, request).await) })
        });
    services.routes
}

struct Services {
    routes: Routes,
    pipeline: Arc<Pipeline>,
}

impl Services {
    fn add<C: Call>(
        self,
        start: impl Fn(Arc<Pipeline>, http::Request<Body>) -> Answer + Send + Sync + 'static,
    ) -> Self {
        let pipeline = self.pipeline.clone();
        let start = move |request| start(pipeline.clone(), request);
        Self { routes: self.routes.add_method(C::RPC.method, start), ..self }
    }

    /// Adds a unary method. `call` makes the [`Call`] of its request message.
    fn unary<M, C>(self, call: impl Fn(M) -> C + Copy + Send + Sync + 'static) -> Self
    where
        M: Message + Default + 'static,
        C: Call<Response: Message> + 'static,
    {
        self.add::<C>(move |pipeline, request| {
            // The headers are freed here, so that the next call can use their memory.
            let request = Request::from_http(request);
            if let Err(status) = unary::refuse_compression(request.metadata()) {
                return Box::pin(ready(Ok(status.into_http())));
            }
            let (context, cluster_id) = context_of(&pipeline, &request);
            let body = request.into_inner();
            let answer = async move {
                let bytes_max = pipeline.limits.message_bytes_max;
                let request = call(decode_message(unary::read_message(body, bytes_max).await?)?);
                let cluster_id = cluster_id.as_ref().map(AsciiMetadataValue::as_bytes);
                Ok(unary::answer(&pipeline.call(context, cluster_id, request).await?))
            };
            Box::pin(answer.or_else(|status: Status| ready(Ok(status.into_http()))))
        })
    }
}

/// Who calls, and which cluster the client expects.
fn context_of<T>(
    pipeline: &Pipeline,
    request: &Request<T>,
) -> (Context, Option<AsciiMetadataValue>) {
    (pipeline.protection.context(request), request.metadata().get(CLUSTER_ID_HEADER).cloned())
}

fn grpc<E, D>(pipeline: &Pipeline) -> Grpc<PlainCodec<E, D>>
where
    E: Message + 'static,
    D: Message + Default + 'static,
{
    Grpc::new(PlainCodec::default()).max_decoding_message_size(pipeline.limits.message_bytes_max)
}

async fn stream<C: Call<Response: Stream>>(
    pipeline: Arc<Pipeline>,
    request: Request<C>,
) -> Result<Response<C::Response>, Status> {
    let (context, cluster_id) = context_of(&pipeline, &request);
    let cluster_id = cluster_id.as_ref().map(AsciiMetadataValue::as_bytes);
    Ok(Response::new(pipeline.call(context, cluster_id, request.into_inner()).await?))
}
