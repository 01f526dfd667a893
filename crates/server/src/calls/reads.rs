//! Get and List: linearizable reads of this node's own state.

use std::sync::Arc;
use std::time::Duration;

use leasehold_access::Scope;
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{
    CheckedList, Problem, claim_page_token, duration_from_ms, lease_from_answer,
    waiting_from_answer,
};
use leasehold_core::{LeaseState, LeaseView, ResourceClaims, ResourceView};
use leasehold_host::Context;
use leasehold_types::{
    ClaimAnswer, ClaimState, Fault, PAGE_BYTES_MAX, PrincipalName, RequestId, ResourceName, SlotMap,
};

use crate::admission::Policy;
use crate::calls::owners::Owners;
use crate::pipeline::{Call, Pipeline};

/// Maximum number of other holders and of waiting claims in the response to a Get.
const LISTED_CLAIMS_MAX: usize = 100;
/// A Get with more holders or waiting claims than this is throttled like a List, because its
/// response can be as large.
const SMALL_GET_CLAIMS_MAX: usize = 4;
/// The maximum number of claims in a page of one owner's claims. So many fit into
/// [`PAGE_BYTES_MAX`] even with the longest names and notes.
const PAGE_CLAIMS_MAX: usize = 1_000;
/// A list lets other calls run after it has converted this many items, so that a large page does
/// not delay renewals.
const ITEMS_BETWEEN_YIELDS: usize = 500;
/// The longest time for which a read keeps its permit while it waits for a majority.
const PERMIT_TIME_MAX: Duration = Duration::from_millis(10);

impl Call for pb::GetRequest {
    const RPC: Rpc = rpcs::GET;
    const POLICY: Policy = Policy::RateLimited;
    type Response = pb::GetResponse;

    fn name(&self) -> &str {
        &self.resource
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let resource = ResourceName::try_from(self)?;
        catch_up(pipeline, &context).await?;
        let answer = read_resource(pipeline, &context, &resource, SMALL_GET_CLAIMS_MAX).await?;
        let claim_count =
            |it: &pb::ResourceState| it.holder_count.max(it.queue_length).max(it.lock_delay_count);
        if answer.state.as_ref().map_or(0, claim_count) <= SMALL_GET_CLAIMS_MAX as u64 {
            return Ok(answer);
        }
        pipeline.admission.wait_for_large_response_turn(&context).await?;
        Ok(read_resource(pipeline, &context, &resource, LISTED_CLAIMS_MAX).await?)
    }
}

impl Call for pb::ListRequest {
    const RPC: Rpc = rpcs::LIST;
    const POLICY: Policy = Policy::RateLimited;
    type Response = pb::ListResponse;

    fn name(&self) -> &str {
        &self.prefix
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let owners = Owners::parse(&context, Scope::Prefix(&self.prefix), &self.principal)?;
        let list = self.try_into()?;
        catch_up(pipeline, &context).await?;
        pipeline.admission.wait_for_large_response_turn(&context).await?;
        Ok(match owners {
            Some(owners) => list_claims(pipeline, &context, list, owners).await?,
            None => list_resources(pipeline, &context, list).await?,
        })
    }
}

/// One page of resources. The Raft thread only copies references to their names and notes.
async fn list_resources(
    pipeline: &Pipeline,
    context: &Context,
    CheckedList { prefix, page_size, after, .. }: CheckedList,
) -> Result<pb::ListResponse, Fault> {
    let read = move |state: &LeaseState| {
        // Fetch one extra item to detect whether another page follows.
        let views = state.list(&prefix, after.as_ref().map(ResourceName::as_str), page_size + 1);
        (views, empty_page(state))
    };
    let (views, mut page) = pipeline.node.query(read).await?;
    page.resources.reserve_exact(views.len());
    let mut bytes = 0;
    for view in views {
        let item = taken_resource_to_wire(context, &view, &ResourceClaims::default());
        bytes += prost::encoding::message::encoded_len(1, &item);
        if let Some(last) = page.resources.last()
            && (page.resources.len() == page_size || bytes > PAGE_BYTES_MAX)
        {
            page.next_page_token = last.resource.clone();
            break;
        }
        page.resources.push(item);
        if page.resources.len().is_multiple_of(ITEMS_BETWEEN_YIELDS) {
            tokio::task::yield_now().await;
        }
    }
    Ok(page)
}

/// One page of the claims of `owners`.
async fn list_claims(
    pipeline: &Pipeline,
    context: &Context,
    CheckedList { prefix, page_size, after, position }: CheckedList,
    owners: Owners,
) -> Result<pb::ListResponse, Fault> {
    let read = move |state: &LeaseState| {
        let (start, limit) = (after.map(|name| (name, position)), page_size.min(PAGE_CLAIMS_MAX));
        let is_wanted = |owner: &PrincipalName| owners.include(owner.as_str());
        (state.list_claims(&prefix, is_wanted, start.as_ref(), limit), empty_page(state))
    };
    let ((items, next), page) = pipeline.node.query(read).await?;
    let items = items.iter().map(|(view, claims)| taken_resource_to_wire(context, view, claims));
    Ok(pb::ListResponse {
        resources: items.collect(),
        next_page_token: next.map(claim_page_token).unwrap_or_default(),
        ..page
    })
}

fn empty_page(state: &LeaseState) -> pb::ListResponse {
    pb::ListResponse {
        revision: state.revision().0,
        next_fencing_token: state.next_token().get(),
        ..Default::default()
    }
}

/// Waits until this node's state includes every outcome that any node had returned before this
/// call. Releases the read permit early if the wait is long, because permits limit CPU usage and a
/// waiting read is idle.
async fn catch_up(pipeline: &Pipeline, context: &Context) -> Result<(), Fault> {
    let permit = pipeline.admission.read_turns.acquire(context.source()).await?;
    let mut barrier = std::pin::pin!(pipeline.node.barrier());
    if let Some(passed) = pipeline.node.runtime().timeout(PERMIT_TIME_MAX, &mut barrier).await {
        return passed;
    }
    drop(permit);
    barrier.await
}

/// This node's state of a resource, with at most `limit` other holders and as many waiting claims.
async fn read_resource(
    pipeline: &Pipeline,
    context: &Context,
    resource: &ResourceName,
    limit: usize,
) -> Result<pb::GetResponse, Fault> {
    let name = resource.clone();
    let read = move |state: &LeaseState| {
        let name = name.as_str();
        // The slot map of a small response covers up to `limit` leases and `limit` lock-delays.
        let mut budget =
            if limit == SMALL_GET_CLAIMS_MAX { 2 * limit } else { SlotMap::LEASES_MAX };
        let slot_map = state.slot_map(name, &mut budget).map(Into::into);
        (state.get(name), state.resource_claims(name, limit), slot_map, state.revision())
    };
    let (view, resource_claims, slot_map, revision) = pipeline.node.query(read).await?;
    let state = match &view {
        Some(view) => pb::ResourceState {
            slot_map,
            ..taken_resource_to_wire(context, view, &resource_claims)
        },
        None => pb::ResourceState { resource: resource.to_string(), ..Default::default() },
    };
    Ok(pb::GetResponse { state: Some(state), revision: revision.0 })
}

fn taken_resource_to_wire(
    context: &Context,
    view: &ResourceView,
    resource_claims: &ResourceClaims,
) -> pb::ResourceState {
    let may_force = context.may_see_principals(view.resource.as_str());
    let shown = |name: &PrincipalName| if may_force { name.as_str() } else { "" }.to_owned();
    let lease_to_wire = |lease: &LeaseView| {
        let (note, principal) = (lease.note.to_string(), shown(&lease.principal));
        lease_from_answer(&redact_request_id(&lease.claim)).map(|lease| pb::Lease {
            note,
            principal,
            ..lease
        })
    };
    let queue = resource_claims.waiting.iter().filter_map(|(claim, owner, waited_ms)| {
        let ClaimState::Waiting { position } = claim.state else { return None };
        let (principal, waited_for) = (shown(owner), Some(duration_from_ms(*waited_ms)));
        Some(pb::Waiting {
            principal,
            waited_for,
            ..waiting_from_answer(&redact_request_id(claim), position)
        })
    });
    let lock_delays = resource_claims.lock_delays.iter().map(|lease| pb::LeaseInLockDelay {
        token: lease.token.get(),
        holder: lease.holder.to_string(),
        principal: shown(&lease.principal),
        slot: lease.slot,
        ends_in: Some(duration_from_ms(lease.ends_in_ms)),
    });
    pb::ResourceState {
        resource: view.resource.to_string(),
        lease: view.lease.as_ref().and_then(lease_to_wire),
        held_for: view.lease.as_ref().map(|lease| duration_from_ms(lease.held_for_ms)),
        queue_length: view.queue_length,
        holder_count: view.holders,
        lock_delay_count: view.in_lock_delay,
        lock_delay_ends_in: view.lock_delay_ends_in_ms.map(duration_from_ms),
        principal: shown(&view.principal),
        other_leases: resource_claims.others.iter().filter_map(lease_to_wire).collect(),
        queue: queue.collect(),
        lock_delays: lock_delays.collect(),
        slot_map: None,
    }
}

/// Hides the request id, because knowing it gives control of the claim.
fn redact_request_id(claim: &ClaimAnswer) -> ClaimAnswer {
    ClaimAnswer { request: RequestId::HIDDEN, ..claim.clone() }
}
