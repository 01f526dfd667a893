//! Tests waiting `Acquire` calls whose connections break.

use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;

use crate::hosts::NODES;
use crate::plain::{TTL, acquire, token};
use crate::simulation::{SimHandle, Simulation};

const WAIT: Duration = Duration::from_secs(100);

async fn state(handle: &SimHandle, resource: &str) -> pb::ResourceState {
    let request = pb::GetRequest { resource: resource.to_owned() };
    let view = handle.plain(NODES[2]).get(request).await;
    view.expect("a majority answers").into_inner().state.unwrap_or_default()
}

#[test]
fn retrying_a_broken_waiting_call_keeps_its_claim_and_is_granted_once() {
    let mut simulation = Simulation::new(21);
    simulation.script("holder", async move |handle| {
        let lease = handle.client("holder", &NODES).acquire("r").await.expect("granted");
        handle.signal("held");
        handle.wait_for_signal("broken for long").await;
        lease.release().await.expect("a majority answers");
    });
    simulation.script("waiter", async move |handle| {
        handle.wait_for_signal("held").await;
        let (mut first, mut second) = (handle.plain(NODES[0]), handle.plain(NODES[1]));
        let broken = tokio::spawn(async move { first.acquire(acquire("r", 1, WAIT)).await });
        handle.until("queued", async || state(&handle, "r").await.queue_length == 1).await;
        handle.cut("waiter", NODES[0]);
        let retry = tokio::spawn(async move { second.acquire(acquire("r", 1, WAIT)).await });
        // The claim must stay queued, although the first node notices within two seconds that its
        // client is gone.
        let until = handle.now() + 3 * TTL;
        while handle.now() < until {
            assert_eq!(state(&handle, "r").await.queue_length, 1, "exactly one claim is queued");
            tokio::time::sleep(TTL / 10).await;
        }
        assert!(handle.blocked_writes() > 0, "the partition blocked no traffic");
        handle.signal("broken for long");
        let granted = retry.await.expect("no panic").expect("granted");
        let granted = token(granted.into_inner());
        handle.repair("waiter", NODES[0]);
        for _ in 0..6 {
            let renew = pb::RenewRequest { tokens: vec![granted], request_ids: Vec::new() };
            let renewed = handle.plain(NODES[1]).renew(renew).await.expect("a majority answers");
            let result = renewed.into_inner().results.remove(0).result;
            assert!(matches!(result, Some(pb::renew_result::Result::Claim(_))), "{result:?}");
            tokio::time::sleep(TTL / 3).await;
        }
        broken.abort();
        let next = handle.plain(NODES[0]).acquire(acquire("next", 2, Duration::ZERO)).await;
        assert_eq!(token(next.expect("granted").into_inner()), granted + 1, "granted once");
    });
    simulation.run();
}

#[test]
fn a_broken_waiting_call_expires_without_a_retry() {
    let mut simulation = Simulation::new(22);
    simulation.script("holder", async move |handle| {
        let lease = handle.client("holder", &NODES).acquire("r").await.expect("granted");
        handle.signal("held");
        handle.wait_for_signal("gone").await;
        let token = lease.token().get();
        lease.release().await.expect("a majority answers");
        let next = handle.plain(NODES[0]).acquire(acquire("next", 2, Duration::ZERO)).await;
        assert_eq!(crate::plain::token(next.expect("granted").into_inner()), token + 1);
    });
    simulation.script("waiter", async move |handle| {
        handle.wait_for_signal("held").await;
        let mut node = handle.plain(NODES[0]);
        let broken = tokio::spawn(async move { node.acquire(acquire("r", 1, WAIT)).await });
        handle.until("queued", async || state(&handle, "r").await.queue_length == 1).await;
        handle.cut("waiter", NODES[0]);
        handle.until("dropped out", async || state(&handle, "r").await.queue_length == 0).await;
        handle.signal("gone");
        broken.abort();
    });
    simulation.run();
}
