//! Tests with processes that are killed, paused and restarted. Each test checks that its fault
//! happened.

use std::time::{Duration, Instant};

use crate::harness::timing::{LONG_TTL as TTL, eventually, stable_cluster};
use crate::harness::wire::{acquire, acquire_waiting, reason};
use crate::harness::{Cluster, Options, TIMEOUT};
use leasehold_api::pb::lease::v1 as pb;

#[test]
fn a_waiting_call_leaves_the_queue_if_its_client_answers_no_pings() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (observer, waiter) = (runtime(), runtime());
    let cluster = observer.block_on(stable_cluster(1));
    observer.block_on(cluster.acquire(acquire("r", "ann", TTL))).unwrap();
    let has_waiters = async |count| {
        let answer = cluster.lease_client(0).get(pb::GetRequest { resource: "r".into() }).await;
        (answer.ok()?.into_inner().state?.queue_length == count).then_some(())
    };
    waiter.block_on(async {
        let mut client = cluster.lease_client(0);
        tokio::spawn(async move { client.acquire(acquire_waiting("r", "bob", TTL, TTL)).await });
        eventually("the waiter to queue", async || has_waiters(1).await).await;
    });
    // The waiter's runtime is now frozen. The node renews the claim while the connection is open.
    observer.block_on(eventually("an empty queue", async || has_waiters(0).await));
}

#[tokio::test]
async fn a_paused_leader_is_replaced_and_renews_no_expired_lease_when_it_resumes() {
    let cluster = Cluster::start(3).await;
    let ttl = Duration::from_secs(5);
    let first = cluster.acquire(acquire("stopped", "ann", ttl)).await.unwrap();
    let stopped = cluster.wait_for_leader().await;
    cluster.pause(stopped);
    let others: Vec<usize> = (0..3).filter(|node| *node != stopped).collect();
    let request = acquire_waiting("stopped", "bob", TTL, TIMEOUT);
    let second = cluster.acquire_through(&others, request).await.unwrap();
    assert!(second.token > first.token);
    cluster.resume(stopped);
    let mut woken = cluster.lease_client(stopped);
    let deadline = Instant::now() + TIMEOUT;
    let renewed = loop {
        let renew = pb::RenewRequest {
            tokens: vec![first.token],
            request_ids: vec![],
            max_commit_delay: None,
        };
        match woken.renew(renew).await {
            Ok(answer) => break answer.into_inner(),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
        assert!(Instant::now() < deadline, "the woken node never answered");
    };
    let Some(pb::renew_result::Result::Refused(no)) = &renewed.results[0].result else {
        panic!("a lease that ended was renewed")
    };
    assert_eq!(no.reason, "NOT_HOLDER");
    assert_eq!(cluster.lease_on("stopped").await.unwrap().token, second.token);
}

#[tokio::test]
async fn grants_stop_without_a_quorum_and_resume_when_it_returns() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    for node in &followers {
        cluster.kill(*node);
    }
    let request = acquire("alone", "ann", TTL);
    let mut client = cluster.lease_client(leader);
    let call = tokio::time::timeout(TIMEOUT, client.acquire(request.clone()));
    let status = call.await.expect("every call is answered").expect_err("no majority, no grant");
    assert!(
        matches!(reason(&status).as_str(), "NO_LEADER" | "OUTCOME_UNKNOWN"),
        "expected a fault: {status:?}"
    );
    for node in &followers {
        cluster.start_node(*node);
    }
    cluster.wait_for_leader().await;
    cluster.acquire(request).await.expect("a retry with the same request id");
}

#[tokio::test]
async fn a_wiped_node_does_not_count_towards_the_quorum() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    cluster.acquire(acquire("kept", "ann", TTL)).await.unwrap();
    let wiped = (leader + 1) % 3;
    cluster.start_wiped(wiped);
    // Only the leader and the wiped node remain. They have no quorum, because the wiped node must
    // not vote.
    let other = (leader + 2) % 3;
    cluster.kill(other);
    let mut client = cluster.lease_client(leader);
    let call = tokio::time::timeout(TIMEOUT, client.acquire(acquire("new", "ann", TTL)));
    call.await.expect("answered").expect_err("a wiped node must not vote");
    cluster.start_node(other);
    cluster.wait_for_leader().await;
    assert!(cluster.lease_on("kept").await.is_some());
}

#[tokio::test]
async fn a_killed_leader_is_replaced_before_the_election_timeout() {
    let node_config = "[timing]\nelection_min = \"59s\"\nelection_max = \"60s\"\n".into();
    let mut cluster = Cluster::start_with(3, Options { node_config, ..Options::default() }).await;
    let leader = cluster.wait_for_leader().await;
    for node in 0..3 {
        cluster.acquire_through(&[node], acquire(&format!("by/{node}"), "ann", TTL)).await.unwrap();
    }
    let killed = Instant::now();
    cluster.kill(leader);
    assert_ne!(cluster.wait_for_leader().await, leader);
    assert!(killed.elapsed() < Duration::from_secs(60), "election_max has passed");
}
