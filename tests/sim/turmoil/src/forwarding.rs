//! Tests that followers forward requests to the leader, also if the reply is lost or the leader
//! crashes.

use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_types::Fault;

use crate::hosts::NODES;
use crate::plain::{acquire, fault, token};
use crate::simulation::{Simulation, others};

#[test]
fn a_forwarded_request_completes_across_a_leader_change() {
    let mut simulation = Simulation::new(11);
    simulation.script("client", async move |handle| {
        let leader = handle.leader().await;
        let [follower, third] = others(leader);
        // The client can reach the leader only through the follower.
        handle.cut("client", leader);
        handle.cut("client", third);
        let client = handle.client("client", &[follower]);
        let first = client.acquire("first").await.expect("granted");
        // The leader crashes while the next request is on its way to it.
        let second = tokio::spawn(client.acquire("second").into_future());
        tokio::time::sleep(Duration::from_millis(3)).await;
        handle.crash(leader).await;
        let second = second.await.expect("no panic").expect("granted");
        assert_eq!(
            second.token().get(),
            first.token().get() + 1,
            "a retried request is granted once"
        );
        handle.bounce(leader).await;
        let third = client.acquire("third").await.expect("granted");
        assert_eq!(third.token().get(), second.token().get() + 1);
    });
    let stats = simulation.run();
    assert_eq!(stats.crashes, 1);
}

#[test]
fn a_forwarded_request_is_granted_once_if_retried_after_a_lost_reply() {
    let mut simulation = Simulation::new(12);
    simulation.script("client", async move |handle| {
        let leader = handle.leader().await;
        let [follower, _] = others(leader);
        let mut asked = handle.plain(follower);
        token(
            asked.acquire(acquire("warm", 1, Duration::ZERO)).await.expect("granted").into_inner(),
        );
        handle.cut_one_way(leader, follower);
        let blocked_writes = handle.blocked_writes();
        let lost = asked.acquire(acquire("r", 2, Duration::ZERO)).await.expect_err("no reply");
        let fault = fault(&lost);
        assert!(matches!(fault, Fault::OutcomeUnknown { .. }), "{fault}");
        assert!(
            handle.blocked_writes() > blocked_writes,
            "the partition dropped the leader's reply"
        );
        // The leader has granted the lease nevertheless.
        let view = handle.plain(leader).get(pb::GetRequest { resource: "r".to_owned() }).await;
        let state = view.expect("a majority answers").into_inner().state;
        let granted = state.and_then(|state| state.lease).expect("held").token;
        handle.repair(leader, follower);
        handle
            .until("the follower forwards again", async || {
                match asked.acquire(acquire("r", 2, Duration::ZERO)).await {
                    Ok(answer) => {
                        assert_eq!(
                            token(answer.into_inner()),
                            granted,
                            "the retry returns the same token"
                        );
                        true
                    }
                    Err(status) => {
                        crate::plain::fault(&status);
                        false
                    }
                }
            })
            .await;
        let next = handle.plain(follower).acquire(acquire("next", 3, Duration::ZERO)).await;
        assert_eq!(token(next.expect("granted").into_inner()), granted + 1, "granted once");
    });
    simulation.run();
}

#[test]
fn every_node_forwards_requests_to_the_leader() {
    let mut simulation = Simulation::new(13);
    simulation.script("client", async move |handle| {
        let leader = handle.leader().await;
        let mut last = 0;
        for (id, node) in (1..).zip(NODES) {
            if node != leader {
                handle.cut("client", leader);
            }
            let answer = handle.plain(node).acquire(acquire(node, id, Duration::ZERO)).await;
            let token = token(answer.expect("granted").into_inner());
            assert!(token > last);
            last = token;
            handle.repair("client", leader);
        }
    });
    simulation.run();
}
