//! The handlers of the store's API calls.

use std::sync::atomic::Ordering;

use futures_util::stream::{self, BoxStream, StreamExt};
use leasehold_access::rpcs::{self, Rpc};
use leasehold_access::{Permission, Scope};
use leasehold_api::Problem;
use leasehold_api::pb::store::v1 as pb;
use leasehold_fence::{Floor, Mark};
use leasehold_host::{AuditGuard, Context};
use leasehold_types::{
    BadField, CheckedMutation, CheckedStoreGet, CheckedStoreList, CheckedWrite, ClusterId,
    FencingToken, GrantProof, MutationKind, ResourceName, check_prune_prefix, within,
};

use super::fenced::{Fenced, FencedWrite};
use super::{Answer, Call, Operation, Pipeline};
use crate::engine::{Backup, Counters};
use crate::rules::{
    BackupEntry, Entry, LowerFloor, Prune, PruneResult, Query, Request, RequestResult, Reset,
    Restore, RestoreStep, WriteResult, check_cluster,
};

/// The largest revision in a backup. It leaves room in PostgreSQL's `bigint` to skip revisions.
const REVISION_MAX: u64 = 1 << 62;

impl Call for pb::WriteRequest {
    const RPC: Rpc = rpcs::STORE_WRITE;
    type Operation = FencedWrite;
    type Response = pb::WriteResponse;

    fn authorize(&self, context: &Context) -> Result<(), Problem> {
        context.authorize(&Self::RPC, &self.resource)
    }

    fn fenced_resource(&self) -> Option<&str> {
        Some(&self.resource)
    }

    fn database_id(&self) -> u64 {
        self.database_id
    }

    fn cluster_id(&mut self) -> Option<&mut String> {
        Some(&mut self.cluster_id)
    }

    fn check(self) -> Result<FencedWrite, BadField> {
        let proof = GrantProof::from_optional(&self.proof)?;
        let mut write = CheckedWrite::try_from(self)?;
        for mutation in &mut write.mutations {
            // Copied, because a slice would keep its whole message in memory, with any padding.
            if let MutationKind::Put(value) | MutationKind::Append(value) = &mut mutation.kind {
                *value = value.to_vec().into();
            }
        }
        Ok(Fenced { operation: write, proof })
    }

    fn encode(WriteResult { mark, revision }: WriteResult, context: &Context) -> Self::Response {
        context.call.protect_connection();
        pb::WriteResponse { mark: encode_mark(mark), revision }
    }
}

impl Call for pb::GetRequest {
    const RPC: Rpc = rpcs::STORE_GET;
    type Operation = Fenced<Query>;
    type Response = pb::GetResponse;

    fn authorize(&self, context: &Context) -> Result<(), Problem> {
        authorize_read(context, &Self::RPC, &self.resource, self.token)
    }

    fn fenced_resource(&self) -> Option<&str> {
        self.token.map(|_| &*self.resource)
    }

    fn database_id(&self) -> u64 {
        self.database_id
    }

    fn cluster_id(&mut self) -> Option<&mut String> {
        Some(&mut self.cluster_id)
    }

    fn check(self) -> Result<Fenced<Query>, BadField> {
        let proof = GrantProof::from_optional(&self.proof)?;
        Ok(Fenced { operation: CheckedStoreGet::try_from(self)?.into(), proof })
    }

    fn encode(mut page: Answer<Self>, _: &Context) -> Self::Response {
        let entry = page.entries.pop().map(encode_entry);
        pb::GetResponse { entry, mark: encode_mark(page.mark) }
    }
}

impl Call for pb::ListRequest {
    const RPC: Rpc = rpcs::STORE_LIST;
    type Operation = Fenced<Query>;
    type Response = pb::ListResponse;

    fn authorize(&self, context: &Context) -> Result<(), Problem> {
        authorize_read(context, &Self::RPC, &self.resource, self.token)
    }

    fn fenced_resource(&self) -> Option<&str> {
        self.token.map(|_| &*self.resource)
    }

    fn database_id(&self) -> u64 {
        self.database_id
    }

    fn cluster_id(&mut self) -> Option<&mut String> {
        Some(&mut self.cluster_id)
    }

    fn check(self) -> Result<Fenced<Query>, BadField> {
        let proof = GrantProof::from_optional(&self.proof)?;
        Ok(Fenced { operation: CheckedStoreList::try_from(self)?.into(), proof })
    }

    fn encode(page: Answer<Self>, _: &Context) -> Self::Response {
        let last = page.entries.last().filter(|_| page.more);
        let next_page_token = last.map_or_else(String::new, |entry| entry.key.clone());
        let entries = page.entries.into_iter().map(encode_entry).collect();
        pb::ListResponse { entries, next_page_token, mark: encode_mark(page.mark) }
    }
}

impl Call for pb::AdoptRequest {
    const RPC: Rpc = rpcs::STORE_ADOPT;
    type Operation = Request;
    type Response = pb::AdoptResponse;

    fn database_id(&self) -> u64 {
        self.database_id
    }

    fn cluster_id(&mut self) -> Option<&mut String> {
        Some(&mut self.cluster_id)
    }

    fn check(self) -> Result<Request, BadField> {
        let cluster_id = ClusterId::new(&self.cluster_id)?;
        let first_token = FencingToken::from_wire(self.first_token)?;
        // `run` draws the id of the counter.
        Ok(Request::Adopt {
            cluster_id,
            first_token,
            counter_id: 0,
            is_new_cluster: self.is_new_cluster,
        })
    }

    fn encode(_: RequestResult, _: &Context) -> Self::Response {
        pb::AdoptResponse {}
    }
}

impl Call for pb::ResetMarkRequest {
    const RPC: Rpc = rpcs::STORE_RESET_MARK;
    type Operation = Request;
    type Response = pb::ResetMarkResponse;

    fn check(self) -> Result<Request, BadField> {
        let from = self.expected_mark.and_then(|from| Mark::from_parts(from.token, from.sequence));
        Ok(Request::Reset(Reset {
            resource: ResourceName::new(&self.resource)?.to_string(),
            from: from.unwrap_or(Mark::NONE),
            to: FencingToken::from_wire(self.token)?,
            resets: self.mark_resets,
        }))
    }

    fn encode(_: RequestResult, _: &Context) -> Self::Response {
        pb::ResetMarkResponse {}
    }
}

impl Call for pb::LowerFloorRequest {
    const RPC: Rpc = rpcs::STORE_LOWER_FLOOR;
    type Operation = Request;
    type Response = pb::LowerFloorResponse;

    fn database_id(&self) -> u64 {
        self.database_id
    }

    fn cluster_id(&mut self) -> Option<&mut String> {
        Some(&mut self.cluster_id)
    }

    fn check(self) -> Result<Request, BadField> {
        Ok(Request::LowerFloor(LowerFloor {
            cluster_id: ClusterId::new(&self.cluster_id)?,
            from: Floor::new(self.expected_floor),
            to: FencingToken::from_wire(self.token)?,
            resets: self.mark_resets,
        }))
    }

    fn encode(_: RequestResult, _: &Context) -> Self::Response {
        pb::LowerFloorResponse {}
    }
}

impl Call for pb::PruneRequest {
    const RPC: Rpc = rpcs::STORE_PRUNE;
    type Operation = Prune;
    type Response = pb::PruneResponse;

    fn authorize(&self, context: &Context) -> Result<(), Problem> {
        context.authorize(&Self::RPC, &self.prefix)
    }

    fn cluster_id(&mut self) -> Option<&mut String> {
        Some(&mut self.cluster_id)
    }

    fn check(self) -> Result<Prune, BadField> {
        let Self { prefix, floor, cluster_id, page_token: after } = self;
        check_prune_prefix(&prefix)?;
        if !after.is_empty() && (ResourceName::new(&after).is_err() || !after.starts_with(&prefix))
        {
            let allowed = "`next_page_token` of the previous response";
            return Err(BadField::new("page_token", "a different value", allowed));
        }
        let (floor, cluster_id) = (FencingToken::from_wire(floor)?, ClusterId::new(&cluster_id)?);
        Ok(Prune { prefix, floor, cluster_id, after })
    }

    fn encode(PruneResult { deleted, kept, next }: PruneResult, _: &Context) -> Self::Response {
        pb::PruneResponse { deleted, kept, next_page_token: next }
    }
}

impl Call for pb::StatusRequest {
    const RPC: Rpc = rpcs::STORE_STATUS;
    type Operation = Self;
    type Response = pb::StatusResponse;

    fn check(self) -> Result<Self, BadField> {
        Ok(self)
    }

    fn encode(status: Answer<Self>, _: &Context) -> Self::Response {
        status
    }
}

impl Operation for pb::StatusRequest {
    type Answer = pb::StatusResponse;

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<Self::Answer, Problem> {
        let Pipeline { store, protection, stale_refused, .. } = pipeline;
        if self.only_database_id {
            let database_id = store.engine.database_id();
            return Ok(pb::StatusResponse { database_id, ..Default::default() });
        }
        let counters = store.engine.counters(context.source()).await?;
        Ok(pb::StatusResponse {
            stale_refused: stale_refused.load(Ordering::Relaxed),
            access_digest: protection.access_digest(),
            accepts_plain_text: protection.accepts_plain_text,
            ..encode_counters(counters)
        })
    }
}

impl Call for pb::BackupRequest {
    const RPC: Rpc = rpcs::STORE_BACKUP;
    type Operation = Self;
    type Response = Answer<Self>;

    fn check(self) -> Result<Self, BadField> {
        Ok(self)
    }

    fn encode(parts: Answer<Self>, _: &Context) -> Self::Response {
        parts
    }
}

impl Operation for pb::BackupRequest {
    /// `None` if the engine makes no backups.
    type Answer = Option<BoxStream<'static, Result<pb::BackupResponse, Problem>>>;

    fn audit(&self, context: &Context) -> Option<AuditGuard> {
        Some(AuditGuard::begin(context, "begins a backup", "", ""))
    }

    async fn run(self, pipeline: &Pipeline, context: &Context) -> Result<Self::Answer, Problem> {
        let permit = context.take(&pipeline.backups, 1)?;
        let Some(Backup { counters, parts }) =
            pipeline.store.engine.backup(context.source()).await?
        else {
            return Ok(None);
        };
        // Refuses to back up an unbound store, because it can be empty or partly restored.
        check_cluster(counters.cluster_id.as_ref(), None)?;
        let (mut missing, mut audit) =
            (counters.keys, AuditGuard::begin(context, "ends a backup", "", ""));
        let mut status = Some(encode_counters(counters));
        let encode = move |part: Result<Vec<BackupEntry>, Problem>| {
            let _held_by_the_stream = &permit;
            missing = missing.saturating_sub(part.as_ref().map_or(0, Vec::len) as u64);
            if missing == 0 || part.is_err() {
                audit.record(&part);
            }
            let entries = part?.into_iter().map(encode_backup_entry).collect();
            Ok(pb::BackupResponse { entries, status: status.take() })
        };
        Ok(Some(stream::iter([Ok(Vec::new())]).chain(parts).map(encode).boxed()))
    }
}

impl Call for pb::RestoreRequest {
    const RPC: Rpc = rpcs::STORE_RESTORE;
    type Operation = Restore;
    type Response = pb::RestoreResponse;

    fn database_id(&self) -> u64 {
        self.database_id
    }

    fn cluster_id(&mut self) -> Option<&mut String> {
        Some(&mut self.cluster_id)
    }

    fn check(self) -> Result<Restore, BadField> {
        use pb::restore_request::Step;
        let Self { restore_id: id, sequence, cluster_id, step, .. } = self;
        within("restore_id", id, 1, u64::MAX)?;
        let is_first = matches!(step, Some(Step::Begin(_)));
        if is_first != (sequence == 1) || sequence == 0 {
            let allowed = "1 for `begin`, and one more for each later step";
            return Err(BadField::new("sequence", sequence.to_string(), allowed));
        }
        let step =
            match step.ok_or_else(|| BadField::new("step", "nothing", "begin, part or finish"))? {
                Step::Begin(pb::RestoreBegin { previous_restore_id: previous_id }) => {
                    RestoreStep::Begin { previous_id }
                }
                Step::Part(pb::RestorePart { entries }) => RestoreStep::Part(
                    entries.into_iter().map(check_backup_entry).collect::<Result<_, _>>()?,
                ),
                Step::Finish(pb::RestoreFinish { floor, revision }) => RestoreStep::Finish {
                    floor: FencingToken::from_wire(floor)?,
                    revision: within("revision", revision, 0, REVISION_MAX)?,
                },
            };
        Ok(Restore { id, sequence, cluster_id: ClusterId::new(&cluster_id)?, step })
    }

    fn encode(discarded: u64, _: &Context) -> Self::Response {
        pb::RestoreResponse { discarded }
    }
}

/// A read with a token raises the high-water mark, so it also needs the permission to write.
fn authorize_read(
    context: &Context,
    rpc: &Rpc,
    resource: &str,
    token: Option<u64>,
) -> Result<(), Problem> {
    context.authorize(rpc, resource)?;
    token.map_or(Ok(()), |_| context.require(Permission::Write, Scope::Resource(resource)))
}

fn check_backup_entry(raw: pb::BackupEntry) -> Result<BackupEntry, BadField> {
    let pb::BackupEntry { resource, creator, entry } = raw;
    let pb::Entry { key, value, version, token } = entry.unwrap_or_default();
    ResourceName::new(&resource)?;
    // The rules for keys and values are those of a put.
    let operation = Some(pb::mutation::Operation::Put(pb::Put { key, value: value.clone() }));
    let key = CheckedMutation::try_from(pb::Mutation { operation, expected_version: None })?.key;
    within("version", version, 1, REVISION_MAX)?;
    within("token", token, 1, i64::MAX as u64)?;
    Ok(BackupEntry { resource, creator, entry: Entry { key, value, version, token } })
}

fn encode_backup_entry(BackupEntry { resource, creator, entry }: BackupEntry) -> pb::BackupEntry {
    pb::BackupEntry { resource, creator, entry: Some(encode_entry(entry)) }
}

fn encode_counters(counters: Counters) -> pb::StatusResponse {
    pb::StatusResponse {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: counters.cluster_id.map_or_else(String::new, |id| id.to_string()),
        floor: counters.floor.get(),
        highest_prefix_floor: counters.highest_prefix_floor.get(),
        revision: counters.revision,
        resources: counters.resources,
        keys: counters.keys,
        highest_token: counters.highest_token,
        mark_resets: counters.mark_resets,
        database_id: counters.store_id,
        counter_id: counters.counter.id,
        counter_count: counters.counter.count,
        restore_id: counters.restore.id,
        is_restore_unfinished: counters.restore.is_unfinished(),
        ..Default::default()
    }
}

fn encode_entry(Entry { key, value, version, token }: Entry) -> pb::Entry {
    pb::Entry { key, value, version, token }
}

fn encode_mark(mark: Mark) -> Option<pb::Mark> {
    let (token, sequence) = mark.to_parts();
    Some(pb::Mark { token, sequence })
}
