//! The public gRPC services. Each group of calls has a file of its own; this one connects them.
//!
//! Every request is checked first, so a bad one never reaches the log. Every error becomes a
//! [`Problem`], which determines the gRPC status.

mod acquire;
mod admin;
mod answers;
mod commands;
mod reads;
mod session;
mod status;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use leasehold_access::rpcs;
use leasehold_api::Problem;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_core::Settings;
use leasehold_host::{Protection, Stopping};
use leasehold_limits::{FairSemaphore, NodeLimits, Quota, Rate};
use leasehold_net::{CLUSTER_ID_HEADER, CallInfo};
use leasehold_raft::{Node, NodeStatus};
use leasehold_types::{CLUSTER_ID_BYTES_MAX, Fault, Name, Source};
use tokio::sync::watch::Receiver;
use tonic::service::Interceptor;
use tonic::{Request, Response, Status, Streaming};

use crate::hub::Hub;
use crate::leadership::Cluster;
use crate::waiting::WaitingRoom;

/// Handles and settings that all calls use. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) node: Node,
    pub(crate) hub: Hub,
    pub(crate) waiting_room: WaitingRoom,
    pub(crate) stopping: Stopping,
    pub(crate) protection: Protection,
    pub(crate) cluster: Receiver<Cluster>,
    pub(crate) sessions: Quota,
    pub(crate) watches: Quota,
    pub(crate) requests: Arc<Rate>,
    pub(crate) lists: FairSemaphore,
    pub(crate) limits: Arc<NodeLimits>,
    pub(crate) watch_progress: Duration,
    /// A watch ends when this node has known no leader for this long.
    pub(crate) leaderless_max: Duration,
    pub(crate) cluster_name: Name,
    pub(crate) incarnation: u64,
    /// Limits concurrent renewals, separately from `other_calls`, so that other calls cannot delay
    /// renewals.
    pub(crate) renewals: FairSemaphore,
    pub(crate) other_calls: FairSemaphore,
    /// The settings of a cluster that this node initialises.
    pub(crate) settings: Settings,
}

impl Services {
    /// Fails if the node is shutting down, or was removed from its cluster.
    fn refuse_when_stopping(&self) -> Result<(), Problem> {
        if !self.stopping.is_on() {
            return Ok(());
        }
        if !self.node.was_removed() {
            return Err(Fault::ShuttingDown.into());
        }
        let NodeStatus { node_id, members, .. } = self.node.status();
        let others = members.iter().filter(|member| member.node_id() != node_id);
        let others: Vec<&str> = others.map(|member| member.client_address.as_str()).collect();
        Err(Fault::NodeRemoved { others: others.join(",") }.into())
    }

    /// Counts a request towards the limit of its client.
    fn count(&self, source: Source) -> Result<(), Problem> {
        Ok(self.requests.count(source.caller, || self.node.runtime().now())?)
    }

    /// The id of this node's cluster, as it is sent to clients. Empty before there is one.
    fn cluster_id(&self) -> String {
        self.node.cluster_id().map_or_else(String::new, |id| id.to_string())
    }

    /// For how long the cluster remembers the request id of a claim that ended.
    async fn request_memory_ms(&self) -> u64 {
        let replicated = self.node.query(|state| state.settings().ended_memory_ms).await;
        replicated.unwrap_or(self.settings.ended_memory_ms)
    }
}

/// Refuses calls that name another cluster than this node's.
#[derive(Clone)]
pub(crate) struct ClusterCheck(pub(crate) Node);

impl Interceptor for ClusterCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(expected) = request.metadata().get(CLUSTER_ID_HEADER) else { return Ok(request) };
        let fault = match self.0.cluster_id() {
            Some(own) if own.as_str().as_bytes() == expected.as_bytes() => return Ok(request),
            Some(own) => Fault::OtherCluster {
                address: self.0.own().client_address.to_string(),
                found: own.to_string(),
                expected: String::from_utf8_lossy(expected.as_bytes())
                    .chars()
                    .take(CLUSTER_ID_BYTES_MAX)
                    .collect(),
            },
            // The node could join another cluster while the call waits for a leader.
            None => Fault::NoLeader { leader_address: None },
        };
        Err(Problem::from(fault).into())
    }
}

pub(crate) use admin::backup_to_wire;

type GrpcResult<T> = Result<Response<T>, Status>;

fn answer<T>(answer: Result<T, Problem>) -> GrpcResult<T> {
    answer.map(Response::new).map_err(Status::from)
}

#[tonic::async_trait]
impl pb::lease_service_server::LeaseService for Services {
    async fn acquire(
        &self,
        request: Request<pb::AcquireRequest>,
    ) -> GrpcResult<pb::AcquireResponse> {
        let (call, source) = (CallInfo::of(&request), CallInfo::of(&request).source);
        let client = self.protection.context(&request);
        let request = request.into_inner();
        client.authorize(&rpcs::ACQUIRE, &request.resource).map_err(Problem::from)?;
        self.count(source)?;
        let acquired = self.acquire_once(source, client, request).await;
        answer(acquired.inspect(|_| call.earn_place()))
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> GrpcResult<pb::RenewResponse> {
        let (call, source) = (CallInfo::of(&request), CallInfo::of(&request).source);
        let client = self.protection.context(&request);
        let renewed = self.renew_many(source, &client, request.into_inner()).await;
        answer(renewed.inspect(|renewed| {
            if answers::has_live_claim(renewed) {
                call.earn_place();
            }
        }))
    }

    async fn release(
        &self,
        request: Request<pb::ReleaseRequest>,
    ) -> GrpcResult<pb::ReleaseResponse> {
        let (client, source) = (self.protection.context(&request), CallInfo::of(&request).source);
        let released = self.release_one(source, request.into_inner()).await;
        answer(released.inspect_err(|problem| answers::audit(&client, problem)))
    }

    async fn cancel(&self, request: Request<pb::CancelRequest>) -> GrpcResult<pb::CancelResponse> {
        answer(self.cancel_one(CallInfo::of(&request).source, request.into_inner()).await)
    }

    async fn set_note(
        &self,
        request: Request<pb::SetNoteRequest>,
    ) -> GrpcResult<pb::SetNoteResponse> {
        let source = CallInfo::of(&request).source;
        self.count(source)?;
        answer(self.set_note_one(source, request.into_inner()).await)
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> GrpcResult<pb::GetResponse> {
        let (client, source) = (self.protection.context(&request), CallInfo::of(&request).source);
        let (call, request) = (CallInfo::of(&request), request.into_inner());
        client.authorize(&rpcs::GET, &request.resource).map_err(Problem::from)?;
        self.count(source)?;
        Ok(self.get_one(call, source, request).await?)
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> GrpcResult<pb::ListResponse> {
        let (client, call) = (self.protection.context(&request), CallInfo::of(&request));
        let source = CallInfo::of(&request).source;
        let request = request.into_inner();
        client.authorize(&rpcs::LIST, &request.prefix).map_err(Problem::from)?;
        self.count(source)?;
        Ok(self.list_page(call, source, request).await?)
    }

    type WatchStream = watch::WatchStream;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> GrpcResult<Self::WatchStream> {
        let (client, source) = (self.protection.context(&request), CallInfo::of(&request).source);
        self.count(source)?;
        answer(self.watch_from(request.into_inner(), client, source.caller).await)
    }

    type SessionStream = session::ReplyStream;

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionRequest>>,
    ) -> GrpcResult<Self::SessionStream> {
        let (call, source) = (CallInfo::of(&request), CallInfo::of(&request).source);
        let client = self.protection.context(&request);
        answer(self.open_session(source, client, request.into_inner(), call))
    }
}
