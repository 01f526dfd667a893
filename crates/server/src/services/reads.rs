//! Get and List: linearizable reads of this node's own state.

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{
    CheckedList, Problem, duration_from_ms, lease_from_answer, waiting_from_answer,
};
use leasehold_core::{LeaseState, LeaseView, ResourceView};
use leasehold_net::{CallInfo, respond_with};
use leasehold_types::{ClaimAnswer, LeaseInLockDelay, RequestId, ResourceName, Source, Standing};
use tonic::Response;

use super::Services;
use crate::timer::in_turn;

/// Maximum number of other holders and of waiting claims in the answer to a Get.
const CROWD_MAX: usize = 100;
/// A Get with more holders or waiting claims has the limits of a List, because its answer can be as
/// large.
const CROWD_SMALL: usize = 4;

impl Services {
    pub(super) async fn get_one(
        &self,
        call: CallInfo,
        source: Source,
        request: pb::GetRequest,
    ) -> Result<Response<pb::GetResponse>, Problem> {
        let resource = ResourceName::try_from(request)?;
        in_turn(self.node.runtime(), self.other_calls.acquire(source).await?, self.catch_up())
            .await?;
        let answer = self.look_at(&resource, CROWD_SMALL).await?;
        let crowd = answer
            .state
            .as_ref()
            .map_or(0, |state| state.holders.max(state.queue_length).max(state.in_lock_delay));
        if crowd <= CROWD_SMALL as u64 {
            return Ok(Response::new(answer));
        }
        let place = call.permit_to_answer(&self.lists).await?;
        Ok(respond_with(place, self.look_at(&resource, CROWD_MAX).await?))
    }

    /// This node's state of a resource, with at most `limit` other holders and as many waiting
    /// claims.
    async fn look_at(
        &self,
        resource: &ResourceName,
        limit: usize,
    ) -> Result<pb::GetResponse, Problem> {
        let name = resource.clone();
        let read = move |state: &LeaseState| {
            let name = name.as_str();
            (state.get(name), state.crowd(name, limit), state.revision())
        };
        let (view, crowd, revision) = self.node.query(read).await?;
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

    pub(super) async fn list_page(
        &self,
        call: CallInfo,
        source: Source,
        request: pb::ListRequest,
    ) -> Result<Response<pb::ListResponse>, Problem> {
        let CheckedList { prefix, page_size, after } = request.try_into()?;
        in_turn(self.node.runtime(), self.other_calls.acquire(source).await?, self.catch_up())
            .await?;
        let place = call.permit_to_answer(&self.lists).await?;
        // Asks for one more than the page holds, to learn whether there is a next page.
        let (mut views, revision) = self
            .node
            .query(move |state| {
                let after = after.as_ref().map(ResourceName::as_str);
                (state.list(&prefix, after, page_size + 1), state.revision())
            })
            .await?;
        let more = views.len() > page_size;
        views.truncate(page_size);
        let last = views.last().filter(|_| more).map(|view| view.resource.to_string());
        Ok(respond_with(
            place,
            pb::ListResponse {
                resources: views.iter().map(taken).collect(),
                next_page_token: last.unwrap_or_default(),
                revision: revision.0,
            },
        ))
    }

    /// A linearizable read of the replicated state.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&LeaseState) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.catch_up().await?;
        Ok(self.node.query(read).await?)
    }

    /// Waits until this node's state includes every outcome that any node had returned before this
    /// call.
    async fn catch_up(&self) -> Result<(), Problem> {
        self.refuse_when_stopping()?;
        self.node.barrier().await?;
        Ok(())
    }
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
