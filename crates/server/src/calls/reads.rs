//! Get and List: linearizable reads of this node's own state.

use std::sync::Arc;
use std::time::Duration;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{
    CheckedList, Problem, duration_from_ms, lease_from_answer, waiting_from_answer,
};
use leasehold_core::{LeaseState, LeaseView, ResourceView};
use leasehold_host::Context;
use leasehold_types::{ClaimAnswer, Fault, LeaseInLockDelay, RequestId, ResourceName, Standing};

use crate::pipeline::{Call, Pipeline};

/// Maximum number of other holders and of waiting claims in the answer to a Get.
const CROWD_MAX: usize = 100;
/// A Get with more holders or waiting claims has the limits of a List, because its answer can be as
/// large.
const CROWD_SMALL: usize = 4;
/// The longest time for which a read keeps its permit while it waits for a majority.
const PERMIT_TIME_MAX: Duration = Duration::from_millis(10);

impl Call for pb::GetRequest {
    const RPC: Rpc = rpcs::GET;
    const IS_COUNTED: bool = true;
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
        let answer = look_at(pipeline, &resource, CROWD_SMALL).await?;
        let crowd = |it: &pb::ResourceState| it.holders.max(it.queue_length).max(it.in_lock_delay);
        if answer.state.as_ref().map_or(0, crowd) <= CROWD_SMALL as u64 {
            return Ok(answer);
        }
        let permit = context.call.permit_to_answer(&pipeline.large_answers).await?;
        context.call.keep_until_answered(permit);
        Ok(look_at(pipeline, &resource, CROWD_MAX).await?)
    }
}

impl Call for pb::ListRequest {
    const RPC: Rpc = rpcs::LIST;
    const IS_COUNTED: bool = true;
    type Response = pb::ListResponse;

    fn name(&self) -> &str {
        &self.prefix
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let CheckedList { prefix, page_size, after } = self.try_into()?;
        catch_up(pipeline, &context).await?;
        let permit = context.call.permit_to_answer(&pipeline.large_answers).await?;
        context.call.keep_until_answered(permit);
        // Asks for one more than the page holds, to learn whether there is a next page.
        let read = move |state: &LeaseState| {
            let after = after.as_ref().map(ResourceName::as_str);
            (state.list(&prefix, after, page_size + 1), state.revision())
        };
        let (mut views, revision) = pipeline.node.query(read).await?;
        let more = views.len() > page_size;
        views.truncate(page_size);
        let last = views.last().filter(|_| more).map(|view| view.resource.to_string());
        Ok(pb::ListResponse {
            resources: views.iter().map(taken).collect(),
            next_page_token: last.unwrap_or_default(),
            revision: revision.0,
        })
    }
}

/// Waits until this node's state includes every outcome that any node had returned before this
/// call. Gives its permit back early if that is slow, because permits share the processor, and a
/// read that waits does not use it.
async fn catch_up(pipeline: &Pipeline, context: &Context) -> Result<(), Fault> {
    let permit = pipeline.reads.acquire(context.source()).await?;
    let mut barrier = std::pin::pin!(pipeline.node.barrier());
    if let Some(passed) = pipeline.node.runtime().timeout(PERMIT_TIME_MAX, &mut barrier).await {
        return passed;
    }
    drop(permit);
    barrier.await
}

/// This node's state of a resource, with at most `limit` other holders and as many waiting claims.
async fn look_at(
    pipeline: &Pipeline,
    resource: &ResourceName,
    limit: usize,
) -> Result<pb::GetResponse, Fault> {
    let name = resource.clone();
    let read = move |state: &LeaseState| {
        let name = name.as_str();
        (state.get(name), state.crowd(name, limit), state.revision())
    };
    let (view, crowd, revision) = pipeline.node.query(read).await?;
    let state = match &view {
        Some(view) => taken(view),
        None => pb::ResourceState { resource: resource.to_string(), ..Default::default() },
    };
    let queue = crowd.waiting.iter().filter_map(|claim| match claim.standing {
        Standing::Waiting { place } => Some(waiting_from_answer(&hidden(claim), place)),
        Standing::Held { .. } => None,
    });
    let state = pb::ResourceState {
        other_leases: crowd.others.iter().filter_map(lease_to_wire).collect(),
        queue: queue.collect(),
        lock_delays: crowd.lock_delays.iter().map(lock_delay_to_wire).collect(),
        ..state
    };
    Ok(pb::GetResponse { state: Some(state), revision: revision.0 })
}

fn taken(view: &ResourceView) -> pb::ResourceState {
    pb::ResourceState {
        resource: view.resource.to_string(),
        lease: view.lease.as_ref().and_then(lease_to_wire),
        held_for: view.lease.as_ref().map(|lease| duration_from_ms(lease.held_for_ms)),
        queue_length: view.queue_length,
        holders: view.holders,
        in_lock_delay: view.in_lock_delay,
        lock_delay_ends_in: view.lock_delay_ends_in_ms.map(duration_from_ms),
        ..Default::default()
    }
}

fn lease_to_wire(lease: &LeaseView) -> Option<pb::Lease> {
    let note = lease.note.to_string();
    lease_from_answer(&hidden(&lease.claim)).map(|lease| pb::Lease { note, ..lease })
}

fn lock_delay_to_wire(lease: &LeaseInLockDelay) -> pb::LeaseInLockDelay {
    pb::LeaseInLockDelay {
        token: lease.token.get(),
        holder: lease.holder.to_string(),
        slot: lease.slot,
        ends_in: Some(duration_from_ms(lease.ends_in_ms)),
    }
}

/// Hides the request id, because it is the key to the claim.
fn hidden(claim: &ClaimAnswer) -> ClaimAnswer {
    ClaimAnswer { request: RequestId::HIDDEN, ..claim.clone() }
}
