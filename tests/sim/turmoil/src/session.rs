//! Tests leases whose Session stream is cut, delayed, or loses its node.

use std::time::Duration;

use leasehold_client::{LeaseGuard, LeaseState, LostReason};
use leasehold_types::Standing;

use crate::hosts::NODES;
use crate::simulation::{RunStats, SimHandle, Simulation, others};

const TTL: Duration = Duration::from_secs(4);
/// Longer than the ttl. A lease that was not renewed in this time is lost.
const LONGER: Duration = Duration::from_secs(6);

/// Tests that a client keeps its lease during a fault and after the repair. The fault is at the
/// leader, because the client's stream goes there.
fn assert_lease_survives(
    seed: u64,
    fault: impl AsyncFnOnce(&SimHandle, &'static str) + 'static,
    healed: impl AsyncFnOnce(&SimHandle, &'static str) + 'static,
) -> RunStats {
    let mut simulation = Simulation::new(seed);
    simulation.script("client", async move |handle| {
        // A client that connects before there is a leader may stay with another node.
        handle.leader().await;
        let client = handle.client("client", &NODES);
        let lease = client.acquire("r").ttl(TTL).await.expect("granted");
        // By now, the stream goes to the leader, or it will after the first renewal.
        tokio::time::sleep(TTL / 2).await;
        let node = handle.leader().await;
        fault(&handle, node).await;
        assert_held_for(&handle, &lease, LONGER).await;
        let [elsewhere, _] = others(node);
        let view =
            handle.client("reader", &[elsewhere]).get("r").await.expect("a majority answers");
        let held = view.lease.map(|claim| claim.standing);
        assert_eq!(held, Some(Standing::Held { token: lease.token() }));
        healed(&handle, node).await;
        assert_held_for(&handle, &lease, LONGER).await;
        assert_eq!(lease.release().await, Ok(()));
    });
    simulation.run()
}

/// Checks repeatedly, for this time, that the client has not lost its lease.
async fn assert_held_for(handle: &SimHandle, lease: &LeaseGuard, time: Duration) {
    let until = handle.now() + time;
    while handle.now() < until {
        let state = lease.state();
        assert!(!matches!(state, LeaseState::Lost { .. }), "{state:?} at {:?}", handle.now());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_lease_survives_a_partition_between_client_and_leader() {
    let stats = assert_lease_survives(
        1,
        async |handle, node| handle.cut("client", node),
        async |handle, node| handle.repair("client", node),
    );
    assert!(stats.blocked_writes > 0, "the partition blocked no traffic");
}

#[test]
fn a_lease_survives_a_one_way_partition_from_client_to_leader() {
    let stats = assert_lease_survives(
        2,
        async |handle, node| handle.cut_one_way("client", node),
        async |handle, node| handle.repair("client", node),
    );
    assert!(stats.blocked_writes > 0, "the partition blocked no traffic");
}

#[test]
fn a_lease_survives_a_one_way_partition_from_leader_to_client() {
    let stats = assert_lease_survives(
        3,
        async |handle, node| handle.cut_one_way(node, "client"),
        async |handle, node| handle.repair("client", node),
    );
    assert!(stats.blocked_writes > 0, "the partition blocked no traffic");
}

#[test]
fn a_lease_survives_a_stalled_stream_and_its_late_delivery() {
    let stats = assert_lease_survives(
        4,
        async |handle, node| handle.hold("client", node),
        async |handle, node| handle.release("client", node),
    );
    assert!(stats.blocked_writes > 0, "no traffic was delayed");
}

#[test]
fn a_lease_survives_a_leader_crash_and_restart() {
    let stats = assert_lease_survives(
        5,
        async |handle, node| handle.crash(node).await,
        async |handle, node| handle.bounce(node).await,
    );
    assert_eq!(stats.crashes, 1);
}

#[test]
fn a_lease_survives_a_partition_between_leader_and_followers() {
    let stats = assert_lease_survives(
        6,
        async |handle, node| others(node).iter().for_each(|peer| handle.cut(node, peer)),
        async |handle, node| others(node).iter().for_each(|peer| handle.repair(node, peer)),
    );
    assert!(stats.blocked_writes > 0, "the partition blocked no traffic");
}

#[test]
fn an_isolated_client_reports_its_lease_lost_before_the_next_grant() {
    let mut simulation = Simulation::new(7);
    simulation.script("first", async move |handle| {
        let lease = handle.client("first", &NODES).acquire("r").ttl(TTL).await.expect("granted");
        handle.signal("held");
        handle.wait_for_signal("queued").await;
        NODES.iter().for_each(|node| handle.cut("first", node));
        assert_eq!(lease.lost().await, LostReason::ValidityExpired);
        assert!(!handle.is_signalled("granted"), "the second client was granted too early");
        handle.signal("lost");
    });
    simulation.script("second", async move |handle| {
        handle.wait_for_signal("held").await;
        let client = handle.client("second", &NODES);
        let waiting = tokio::spawn(client.acquire("r").ttl(TTL).wait(5 * TTL).into_future());
        handle
            .until("in the queue", async || {
                client.get("r").await.is_ok_and(|view| view.queue_length == 1)
            })
            .await;
        handle.signal("queued");
        let lease = waiting.await.expect("no panic").expect("granted");
        handle.signal("granted");
        assert!(handle.is_signalled("lost"), "the first client still relies on its lease");
        lease.release().await.expect("a majority answers");
    });
    let stats = simulation.run();
    assert!(stats.blocked_writes > 0, "the partition blocked no traffic");
}
