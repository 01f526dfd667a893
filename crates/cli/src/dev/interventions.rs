//! Revokes and force-releases the leases of a test cluster, without the test knowing their tokens.

use std::collections::BTreeSet;

use futures_util::{StreamExt, TryStreamExt, stream};
use leasehold_admin::{Admin, Error};
use leasehold_client::{Client, ClientConfig, ResourceStatus};
use leasehold_types::{ClaimAnswer, ClaimState, FencingToken, Holder, Revision, split_slot};

use crate::exit::{Failure, LEASE_LOST};

/// The reason in the node's log.
const REASON: &str = "a test";
const CONCURRENT_CALLS: usize = 32;

/// Revokes each lease of a resource, or the lease of one slot. Does not wait for their end.
pub(super) async fn revoke(config: &ClientConfig, name: &str) -> Result<(), Failure> {
    let client = Client::new(config.clone())?;
    let parts = complete(&client, client.get(name).await?).await?;
    let revoke = async |admin: &Admin, token| admin.revoke(split_slot(name).0, token, REASON).await;
    for_each_token(config, parts.iter().flat_map(leases), revoke).await
}

/// One step of a take-over: ends the leases and lock-delays of a resource or slot, except those of
/// the holder `rival`. Waiters can get the lease next, so the caller repeats this step until the
/// rival has the lease.
///
/// Returns the resource that the rival must acquire, its number of slots or 0, and the name of the
/// slot that the rival must get. That name is empty if any slot will do.
pub(super) async fn end_others(
    config: &ClientConfig,
    name: &str,
    rival: &str,
) -> Result<[String; 3], Failure> {
    let (client, (resource, slot)) = (Client::new(config.clone())?, split_slot(name));
    let target = client.get(name).await?;
    let whole = if slot.is_some() { client.get(resource).await? } else { target.clone() };
    // With another count, a worker could not join beside the rival.
    let slots = whole.slot_map.map_or(slot.map_or(0, |it| it.saturating_add(1)), |map| map.slots);
    if slot >= Some(slots) {
        return Err(Failure::usage(format!("got {name:?}, expected a slot below {slots}")));
    }
    // The rival queues first, so that the old holder cannot acquire the lease again. The status
    // truncates long queues, so it may omit the rival.
    let is_queued = whole.queue.iter().any(|it| it.claim.holder.as_str() == rival)
        || whole.queue_length > whole.queue.len() as u64;
    let parts = complete(&client, target).await?;
    let held = || parts.iter().flat_map(leases);
    // A rival that finds a free slot never queues.
    let needs_slot = slots > 0 && held().all(|(holder, _)| holder.as_str() != rival);
    if is_queued || needs_slot {
        let delays = parts.iter().flat_map(|it| &it.lock_delays).map(|it| (&it.holder, it.token));
        let others = held().chain(delays).filter(|(holder, _)| holder.as_str() != rival);
        let end = async |admin: &Admin, token| force_release(admin, resource, token).await;
        for_each_token(config, others, end).await?;
    }
    let slot_name = slot.map(|slot| format!("{resource}#{slot}")).unwrap_or_default();
    Ok([resource.to_owned(), slots.to_string(), slot_name])
}

/// The status itself, or that of each slot if it has too many leases or lock-delays to list them.
async fn complete(client: &Client, status: ResourceStatus) -> Result<Vec<ResourceStatus>, Failure> {
    let listed = leases(&status).count() + status.lock_delays.len();
    let is_truncated = status.holder_count + status.lock_delay_count > listed as u64;
    let Some(map) = status.slot_map.as_ref().filter(|_| is_truncated) else {
        return Ok(vec![status]);
    };
    let get = async |slot| client.get(&format!("{}#{slot}", status.resource)).await;
    Ok(stream::iter(0..map.slots).map(get).buffered(CONCURRENT_CALLS).try_collect().await?)
}

/// Runs `call` once for each token of these leases. The calls share a connection and their commits.
async fn for_each_token<T>(
    config: &ClientConfig,
    leases: impl Iterator<Item = (&Holder, FencingToken)>,
    call: impl AsyncFn(&Admin, FencingToken) -> Result<T, Error>,
) -> Result<(), Failure> {
    let admin = Admin::new(config.clone()).with_one_client()?;
    let tokens = stream::iter(BTreeSet::from_iter(leases.map(|(_, token)| token))).map(Ok);
    let call = async |token| match call(&admin, token).await.map_err(Failure::from) {
        Err(failure) if failure.code != LEASE_LOST => Err(failure),
        // A lease can end by itself after its token was read.
        _ => Ok(()),
    };
    tokens.try_for_each_concurrent(CONCURRENT_CALLS, call).await
}

async fn force_release(admin: &Admin, name: &str, token: FencingToken) -> Result<Revision, Error> {
    match admin.force_release(name, token, REASON, true).await {
        // `work_stopped` is refused while shared leases and a lock-delay have the same token. So
        // this step ends the leases, and the next step ends their lock-delays.
        Err(Error::Failed(_)) => admin.force_release(name, token, REASON, false).await,
        result => result,
    }
}

/// The holder and the token of each lease.
fn leases(status: &ResourceStatus) -> impl Iterator<Item = (&Holder, FencingToken)> {
    let all = status.lease.iter().chain(status.other_leases.iter().map(|it| &it.lease));
    all.filter_map(|ClaimAnswer { holder, state, .. }| match state {
        ClaimState::Held { token } => Some((holder, *token)),
        ClaimState::Waiting { .. } => None,
    })
}
