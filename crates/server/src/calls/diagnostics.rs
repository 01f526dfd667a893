//! Diagnose, History and RecordBackup. They use only this node's memory, so they need no leader.

use std::sync::Arc;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_access::{Permission, Scope};
use leasehold_api::pb::admin::v1::{self as pb, ClaimState};
use leasehold_api::pb::lease::v1::StatusRequest;
use leasehold_api::{Problem, kind_to_wire};
use leasehold_core::{LeaseState, LeaseView, ResourceClaims, ResourceView};
use leasehold_host::Context;
use leasehold_types::{
    BadField, ClaimAnswer, Fault, LeaseTime, PrincipalName, ResourceName, SlotMap, WORKERS_INFIX,
    WorkerNote, group_of_worker, resource_of_slot,
};

use crate::admission::Policy;
use crate::calls::owners::Owners;
use crate::calls::totals::{Overview, scan};
use crate::history::View;
use crate::pipeline::{Call, Pipeline};

/// The maximum number of resources with live claims in a response.
const RESOURCES_MAX: usize = 100;
/// The maximum number of claims listed per state and resource. The limit depends on whether the
/// response covers one resource or several.
const LISTED_CLAIMS_MAX: usize = 100;
const OVERVIEW_CLAIMS_MAX: usize = 8;
/// The maximum number of degraded shard groups in a response, and of those that it visits.
const GROUPS_MAX: usize = 16;
const GROUP_VISITS_MAX: usize = 4_096;

impl Call for pb::DiagnoseRequest {
    const RPC: Rpc = rpcs::DIAGNOSE;
    const POLICY: Policy = Policy::Always;
    type Response = pb::DiagnoseResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let Pipeline { monitor, timing, .. } = &**pipeline;
        if self.only_clocks {
            return Ok(monitor.clocks());
        }
        pipeline.admission.wait_for_large_response_turn(&context).await?;
        Ok(pb::DiagnoseResponse {
            unready: monitor.check_ready().await.err().unwrap_or_default(),
            heartbeat_us: timing.heartbeat.as_micros() as u64,
            election_min_us: timing.election_min.as_micros() as u64,
            election_max_us: timing.election_max.as_micros() as u64,
            node: Some(StatusRequest {}.serve(pipeline, context.clone()).await?),
            configured_settings: pipeline.written_settings.compare(&pipeline.node).await,
            degraded_groups: degraded_groups(pipeline, &context),
            ..monitor.diagnose(&context).await
        })
    }
}

fn degraded_groups(pipeline: &Pipeline, context: &Context) -> Vec<pb::ShardGroup> {
    let groups = pipeline.recorder.shard_groups.lock();
    let may_inspect = |name: &str| {
        let workers = format!("{name}{WORKERS_INFIX}");
        [name, &workers].iter().all(|it| context.may(Permission::Inspect, it))
    };
    let visible = groups.degraded().take(GROUP_VISITS_MAX).filter(|(name, _)| may_inspect(name));
    visible.take(GROUPS_MAX).map(|(name, group)| group.to_wire(name)).collect()
}

impl Call for pb::RecordBackupRequest {
    const RPC: Rpc = rpcs::RECORD_BACKUP;
    type Response = pb::RecordBackupResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        pipeline.monitor.record_backup();
        Ok(pb::RecordBackupResponse {})
    }
}

impl Call for pb::HistoryRequest {
    const RPC: Rpc = rpcs::HISTORY;
    const POLICY: Policy = Policy::RateLimited;
    type Response = pb::HistoryResponse;

    fn name(&self) -> &str {
        &self.prefix
    }

    /// The history of one resource needs the same permission as a Get.
    fn rpc(&self) -> Rpc {
        if self.exact { rpcs::GET } else { Self::RPC }
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let (request, history) = (self.checked()?, &pipeline.history);
        if let Some(whole) = resource_of_slot(&request.prefix).filter(|_| request.exact) {
            let (got, allowed) =
                (format!("the slot {}", request.prefix), format!("its resource, {whole}"));
            return Err(BadField::new("prefix", got, allowed).into());
        }
        let prefix = &request.prefix;
        let scope = if request.exact { Scope::Resource(prefix) } else { Scope::Prefix(prefix) };
        let owners = Owners::parse(&context, scope, &request.principal)?;
        let is_wanted = |owner: &str| owners.as_ref().is_none_or(|it| it.include(owner));
        pipeline.admission.wait_for_large_response_turn(&context).await?;
        let needs_scan = (request.with_totals || request.only_queued) && !request.exact;
        let mut overview = match needs_scan && request.limit > 0 {
            true => scan(&pipeline.node, prefix, RESOURCES_MAX + 1).await?,
            false => Overview::default(),
        };
        let only = match owners.as_ref().filter(|_| request.limit > 0 && !request.exact) {
            Some(owners) => {
                Some(owners.resources(&pipeline.node, prefix, RESOURCES_MAX + 1).await?)
            }
            None => request.only_queued.then(|| std::mem::take(&mut overview.queued)),
        };
        // Reads the state before the history, so that a lease that ends in between appears in both
        // rather than in neither.
        let live = match request.limit {
            0 => None,
            _ => Some(read_live(pipeline, &request, only).await?),
        };
        let mut answer = history.coverage(&request);
        let may_force = |resource: &str| context.may_see_principals(resource);
        let hidden = answer.forced_releases.iter_mut().filter(|it| !may_force(&it.resource));
        hidden.for_each(|forced| forced.principal.clear());
        let Some((now, mut live)) = live else { return Ok(answer) };
        history.search(&request, is_wanted, &mut answer).await;
        (answer.is_scan_truncated, answer.totals) = (overview.is_truncated, overview.totals());
        answer.more_resources = live.len() > RESOURCES_MAX;
        live.truncate(RESOURCES_MAX);
        let (times, ended) = (history.view(), answer.claims.len());
        for (view, resource_claims, slot_map) in live {
            let mut claims = live_claims(&view, &resource_claims, now, &times);
            let has_ended = |held: &pb::ClaimRecord| {
                let is_same = |it: &pb::ClaimRecord| {
                    (it.token, it.since_ms) == (held.token, held.since_ms)
                        && it.holder == held.holder
                };
                held.state() == ClaimState::Held && answer.claims[..ended].iter().any(is_same)
            };
            claims.retain(|claim| !has_ended(claim) && is_wanted(&claim.principal));
            answer.claims.extend(claims);
            answer.resources.push(pb::ResourceSummary {
                resource: view.resource.to_string(),
                holders: view.holders,
                queue_length: view.queue_length,
                may_force: may_force(view.resource.as_str()),
                workers: pipeline.recorder.shard_groups.lock().workers(view.resource.as_str()),
                slot_map: slot_map.map(Into::into),
            });
        }
        let named = answer.claims.iter_mut().filter(|it| !it.principal.is_empty());
        named.filter(|it| !may_force(&it.resource)).for_each(|it| it.principal.clear());
        Ok(answer)
    }
}

/// The lease time and the resources in this node's state. Waits until the history has caught up
/// with that state. With `only`, it reads just these resources.
async fn read_live(
    pipeline: &Pipeline,
    request: &pb::HistoryRequest,
    only: Option<Vec<ResourceName>>,
) -> Result<(LeaseTime, Vec<(ResourceView, ResourceClaims, Option<SlotMap>)>), Fault> {
    let pb::HistoryRequest { prefix, exact, skip_workers, .. } = request.clone();
    let read = move |state: &LeaseState| {
        let (views, limit) = match only {
            _ if exact => (Vec::from_iter(state.get(&prefix)), LISTED_CLAIMS_MAX),
            Some(names) => (
                names.iter().filter_map(|it| state.get(it.as_str())).collect(),
                OVERVIEW_CLAIMS_MAX,
            ),
            None => (list(state, &prefix, skip_workers), OVERVIEW_CLAIMS_MAX),
        };
        let mut budget = SlotMap::LEASES_MAX;
        let live = views.into_iter().map(|view| {
            let name = view.resource.as_str();
            let (resource_claims, slot_map) =
                (state.resource_claims(name, limit), state.slot_map(name, &mut budget));
            (view, resource_claims, slot_map)
        });
        (state.revision(), state.now(), live.collect())
    };
    let (revision, now, live) = pipeline.node.query(read).await?;
    // Do not wait in a new cluster, because no batch carries its initial revision to the hub.
    if now > LeaseTime(0) {
        let mut reached = pipeline.hub.reached();
        reached.wait_for(|it| *it >= revision).await.map_err(|_| Fault::ShuttingDown)?;
    }
    Ok((now, live))
}

/// The first resources with this prefix, and one more than a response has.
fn list(state: &LeaseState, prefix: &str, skip_workers: bool) -> Vec<ResourceView> {
    let (mut views, mut after) = (Vec::<ResourceView>::new(), None::<String>);
    // A group adds at most one visit, unless names sort after the end of its workers.
    for _ in 0..2 * (RESOURCES_MAX + 1) {
        let Some(view) = state.list(prefix, after.as_deref(), 1).pop() else { break };
        let worker = view.lease.as_ref().filter(|it| WorkerNote::parse(it.note.as_str()).is_some());
        let name = view.resource.as_str();
        let group = worker.and_then(|it| group_of_worker(name, it.claim.holder.as_str()));
        match group
            .filter(|group| skip_workers && views.iter().any(|it| it.resource.as_str() == *group))
        {
            Some(group) => {
                after = Some(format!("{group}{WORKERS_INFIX}{}", char::MAX).max(name.to_owned()))
            }
            None if views.len() > RESOURCES_MAX => break,
            None => {
                after = Some(name.to_owned());
                views.push(view);
            }
        }
    }
    views
}

fn live_claims(
    view: &ResourceView,
    resource_claims: &ResourceClaims,
    now: LeaseTime,
    times: &View<'_>,
) -> Vec<pb::ClaimRecord> {
    let record = |claim: &ClaimAnswer, principal: &PrincipalName, lasted_ms: u64| {
        let (since, deadline) = (now.0.saturating_sub(lasted_ms), now.plus_ms(claim.valid_for_ms));
        let renewed = deadline.0.saturating_sub(claim.ttl.as_ms()).max(since);
        let (state, token) = match claim.state {
            leasehold_types::ClaimState::Held { token } => (ClaimState::Held, token.get()),
            leasehold_types::ClaimState::Waiting { .. } => (ClaimState::Waiting, 0),
        };
        let (kind, slots) = kind_to_wire(claim.kind);
        pb::ClaimRecord {
            resource: claim.resource.to_string(),
            holder: claim.holder.to_string(),
            principal: principal.to_string(),
            token,
            kind,
            slot: claim.slot,
            slots,
            state: state.into(),
            since_ms: times.time_of(LeaseTime(since)),
            renewed_ms: times.time_of(LeaseTime(renewed)),
            end_ms: times.time_of(deadline),
            ttl_ms: claim.ttl.as_ms(),
            is_revoked: claim.is_revoked,
            is_disconnected: claim.is_disconnected,
            ..Default::default()
        }
    };
    let held = view.lease.iter().chain(&resource_claims.others).map(|lease| {
        let LeaseView { claim, note, principal, held_for_ms } = lease;
        pb::ClaimRecord { note: note.to_string(), ..record(claim, principal, *held_for_ms) }
    });
    let waiting = resource_claims
        .waiting
        .iter()
        .map(|(claim, owner, waited_ms)| record(claim, owner, *waited_ms));
    let closed = resource_claims.lock_delays.iter().map(|lease| pb::ClaimRecord {
        resource: view.resource.to_string(),
        holder: lease.holder.to_string(),
        principal: lease.principal.to_string(),
        token: lease.token.get(),
        slot: lease.slot,
        state: ClaimState::LockDelay.into(),
        end_ms: times.time_of(now.plus_ms(lease.ends_in_ms)),
        ..Default::default()
    });
    held.chain(closed).chain(waiting).collect()
}
