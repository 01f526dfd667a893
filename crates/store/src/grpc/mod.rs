//! The gRPC services. They convert and check messages, and leave every decision to the store.

pub(crate) mod write_stream;

use std::sync::Arc;

use leasehold_access::rpcs;
use leasehold_api::Problem;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_admin_service_server::StoreAdminService;
use leasehold_api::pb::store::v1::store_service_server::StoreService;
use leasehold_fence::Mark;
use leasehold_host::{Context, Protection, Stopping};
use leasehold_limits::table::{STORE_BACKUPS, STORE_READS_WAITING};
use leasehold_limits::{FairSemaphore, Permit};
use leasehold_net::{CallInfo, respond_with};
use leasehold_types::{
    CheckedStoreGet, CheckedStoreList, CheckedWrite, ClusterId, FencingToken, ResourceName,
};
use tokio::sync::Semaphore;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::backup_file as backup;
use crate::engine::redb::open_error::OpenError;
use crate::engine::redb::snapshot::{Counters, Entry};
use crate::grpc::write_stream::{mark_to_wire, write_stream, written_to_wire};
use crate::store::Store;

/// Limit on concurrent read calls. Each one needs up to 3 MiB of memory until its answer is sent.
const READS_AT_ONCE: usize = 4;
/// The same for reads with a token. They have places of their own, because in PostgreSQL they wait
/// until the mark is durable.
const FENCED_READS_AT_ONCE: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Service {
    store: Store,
    protection: Protection,
    stopping: Stopping,
    /// Limits the number of answers in memory, because they can be large.
    reads: FairSemaphore,
    fenced_reads: FairSemaphore,
    backups: Arc<Semaphore>,
}

impl Service {
    pub(crate) fn new(store: Store, protection: Protection, stopping: Stopping) -> Self {
        Self {
            store,
            protection,
            stopping,
            reads: FairSemaphore::new(READS_AT_ONCE, STORE_READS_WAITING),
            fenced_reads: FairSemaphore::new(FENCED_READS_AT_ONCE, STORE_READS_WAITING),
            backups: Arc::new(Semaphore::new(STORE_BACKUPS.value)),
        }
    }

    fn client_of<T>(&self, request: &Request<T>) -> Context {
        self.protection.context(request)
    }

    async fn enter(&self, call: &CallInfo, token: Option<u64>) -> Result<Permit, Problem> {
        let reads = if token.is_some() { &self.fenced_reads } else { &self.reads };
        Ok(call.permit_to_answer(reads).await?)
    }

    async fn list_page(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Problem> {
        let (store, client) =
            (self.store.of(CallInfo::of(&request).source), self.client_of(&request));
        let (call, raw) = (CallInfo::of(&request), request.into_inner());
        let (of, by) = ((&*raw.cluster_id, &*raw.resource), (raw.token, &*raw.proof));
        self.protection.check_read(&client, &rpcs::STORE_LIST, of, by)?;
        store.pass_database(raw.database_id)?;
        let (token, ask) = (raw.token, CheckedStoreList::try_from(raw)?);
        let (read, place) = store.list_with(ask, || self.enter(&call, token)).await?;
        let next_page_token = match read.found.entries.last() {
            Some(last) if read.found.more => last.key.clone(),
            _ => String::new(),
        };
        let entries = read.found.entries.into_iter().map(entry_to_wire).collect();
        let mark = Some(mark_to_wire(read.mark));
        Ok(respond_with(place, pb::ListResponse { entries, next_page_token, mark }))
    }

    async fn get_entry(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Problem> {
        let (store, client) =
            (self.store.of(CallInfo::of(&request).source), self.client_of(&request));
        let (call, raw) = (CallInfo::of(&request), request.into_inner());
        let (of, by) = ((&*raw.cluster_id, &*raw.resource), (raw.token, &*raw.proof));
        self.protection.check_read(&client, &rpcs::STORE_GET, of, by)?;
        store.pass_database(raw.database_id)?;
        let (token, ask) = (raw.token, CheckedStoreGet::try_from(raw)?);
        let (read, place) = store.get_with(ask, || self.enter(&call, token)).await?;
        let entry = read.found.map(entry_to_wire);
        Ok(respond_with(place, pb::GetResponse { entry, mark: Some(mark_to_wire(read.mark)) }))
    }

    async fn write_one(
        &self,
        request: Request<pb::WriteRequest>,
    ) -> Result<pb::WriteResponse, Problem> {
        let (store, client) =
            (self.store.of(CallInfo::of(&request).source), self.client_of(&request));
        let raw = request.into_inner();
        self.protection.check_write(&client, &raw)?;
        store.pass_database(raw.database_id)?;
        let written = store.write(CheckedWrite::try_from(raw)?).await?;
        Ok(written_to_wire(written))
    }
}

#[tonic::async_trait]
impl StoreService for Service {
    async fn write(
        &self,
        request: Request<pb::WriteRequest>,
    ) -> Result<Response<pb::WriteResponse>, Status> {
        let call = CallInfo::of(&request);
        let written = self.write_one(request).await?;
        call.protect_connection();
        Ok(Response::new(written))
    }

    type WriteStreamStream = ReceiverStream<Result<pb::WriteStreamResponse, Status>>;

    async fn write_stream(
        &self,
        request: Request<Streaming<pb::WriteStreamRequest>>,
    ) -> Result<Response<Self::WriteStreamStream>, Status> {
        let (store, stopping) =
            (self.store.of(CallInfo::of(&request).source), self.stopping.clone());
        let (call, client) = (CallInfo::of(&request), self.client_of(&request));
        let visitor = (client, self.protection.clone());
        Ok(Response::new(write_stream(store, request.into_inner(), call, visitor, stopping)))
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        Ok(self.get_entry(request).await?)
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        Ok(self.list_page(request).await?)
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        self.client_of(&request).authorize(&rpcs::STORE_STATUS, "").map_err(Problem::from)?;
        if request.get_ref().only_database_id {
            let database_id = self.store.database_id();
            return Ok(Response::new(pb::StatusResponse { database_id, ..Default::default() }));
        }
        let counters = self.store.of(CallInfo::of(&request).source).counters().await?;
        let stale_refused = self.store.stale_refused();
        Ok(Response::new(pb::StatusResponse {
            stale_refused,
            access_digest: self.protection.access_digest(),
            accepts_plain_text: self.protection.accepts_plain_text,
            ..status_to_wire(counters)
        }))
    }
}

#[tonic::async_trait]
impl StoreAdminService for Service {
    type BackupStream = ReceiverStream<Result<pb::BackupResponse, Status>>;

    async fn backup(
        &self,
        request: Request<pb::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        self.client_of(&request).authorize(&rpcs::STORE_BACKUP, "").map_err(Problem::from)?;
        let store = self.store.of(CallInfo::of(&request).source);
        if store.embedded().is_none() {
            return Err(Status::unimplemented(OpenError::NotEmbedded.to_string()));
        }
        let full = STORE_BACKUPS.exceeded();
        let permit = self.backups.clone().try_acquire_owned().map_err(|_| Problem::from(full))?;
        Ok(Response::new(backup::send(store, self.stopping.clone(), permit)))
    }

    async fn adopt(
        &self,
        request: Request<pb::AdoptRequest>,
    ) -> Result<Response<pb::AdoptResponse>, Status> {
        let client = self.client_of(&request);
        client.authorize(&rpcs::STORE_ADOPT, "").map_err(Problem::from)?;
        let store = self.store.of(CallInfo::of(&request).source);
        let pb::AdoptRequest { cluster_id, first_token } = request.into_inner();
        let cluster_id = ClusterId::new(&cluster_id).map_err(Problem::from)?;
        let first_token = FencingToken::from_wire(first_token).map_err(Problem::from)?;
        let reason = format!("{cluster_id} from token {first_token}");
        let adopted = store.adopt(cluster_id, first_token).await;
        client.audit_act("adopts a cluster", "", &reason, &adopted);
        Ok(Response::new(adopted.map(|()| pb::AdoptResponse {})?))
    }

    async fn reset_mark(
        &self,
        request: Request<pb::ResetMarkRequest>,
    ) -> Result<Response<pb::ResetMarkResponse>, Status> {
        let client = self.client_of(&request);
        client.authorize(&rpcs::STORE_RESET_MARK, "").map_err(Problem::from)?;
        let store = self.store.of(CallInfo::of(&request).source);
        let pb::ResetMarkRequest { resource, from, token, mark_resets } = request.into_inner();
        let from = from.unwrap_or_default();
        let reason = format!("from ({}, {}) to token {token}", from.token, from.sequence);
        let resource = ResourceName::new(&resource).map_err(Problem::from)?;
        let token = FencingToken::from_wire(token).map_err(Problem::from)?;
        let mark = Mark::from_parts(from.token, from.sequence).unwrap_or(Mark::NONE);
        let reset = store.reset_mark(&resource, mark, token, mark_resets).await;
        client.audit_act("resets a mark", resource.as_str(), &reason, &reset);
        Ok(Response::new(reset.map(|()| pb::ResetMarkResponse {})?))
    }
}

pub(crate) fn status_to_wire(counters: Counters) -> pb::StatusResponse {
    pb::StatusResponse {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: counters.cluster_id.map_or_else(String::new, |id| id.to_string()),
        floor: counters.floor.get(),
        revision: counters.revision,
        resources: counters.resources,
        keys: counters.keys,
        highest_token: counters.highest_token,
        mark_resets: counters.mark_resets,
        database_id: counters.store_id,
        ..Default::default()
    }
}

pub(crate) fn entry_to_wire(entry: Entry) -> pb::Entry {
    let Entry { key, value, version, token } = entry;
    pb::Entry { key, value, version, token }
}
