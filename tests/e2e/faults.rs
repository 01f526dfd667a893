//! Tests with processes that are killed, paused and restarted. Each test checks that its fault
//! happened.

use std::time::{Duration, Instant};

use crate::harness::timing::{
    LONG_TTL as TTL, eventually, stable_cluster, status, wait_for_status,
};
use crate::harness::wire::{self, acquire, acquire_waiting, reason};
use crate::harness::{Cluster, Options, TIMEOUT};
use leasehold_api::pb::lease::v1 as pb;

#[tokio::test]
async fn acknowledged_changes_survive_killing_all_nodes_at_once() {
    let mut cluster = Cluster::start(3).await;
    let mut leases = Vec::new();
    for at in 0..20 {
        let request = acquire(&format!("all/{at}"), "ann", TTL);
        leases.push(cluster.acquire(request).await.unwrap());
    }
    let starts: Vec<u64> = incarnations(&cluster).await;
    for node in 0..3 {
        cluster.kill(node);
    }
    for node in 0..3 {
        cluster.start_node(node);
    }
    cluster.wait_for_leader().await;
    for lease in &leases {
        let kept = cluster.lease_on(&lease.resource).await.expect("kept");
        assert_eq!(kept.token, lease.token);
    }
    let next = cluster.acquire(acquire("all/next", "ann", TTL)).await.unwrap();
    assert!(leases.iter().all(|lease| lease.token < next.token));
    let restarts: Vec<u64> = incarnations(&cluster).await;
    assert!(starts.iter().zip(&restarts).all(|(a, b)| a < b), "every node was started again");
}

async fn incarnations(cluster: &Cluster) -> Vec<u64> {
    let mut all = Vec::new();
    for node in 0..cluster.nodes.len() {
        all.push(status(cluster, node).await.incarnation);
    }
    all
}

#[tokio::test]
async fn a_single_node_keeps_its_leases_across_restarts() {
    let mut cluster = Cluster::start(1).await;
    let lease = cluster.acquire(acquire("one", "ann", TTL)).await.unwrap();
    for _ in 0..3 {
        cluster.kill(0);
        cluster.start_node(0);
        cluster.wait_for_leader().await;
        assert_eq!(cluster.lease_on("one").await.expect("kept").token, lease.token);
    }
    let next = cluster.acquire(acquire("two", "ann", TTL)).await.unwrap();
    assert!(next.token > lease.token);
}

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
async fn a_paused_follower_serves_no_stale_read_when_it_resumes() {
    let cluster = stable_cluster(3).await;
    let leader = cluster.wait_for_leader().await;
    let follower = (leader + 1) % 3;
    let mut reader = cluster.lease_client(follower);
    let get = || pb::GetRequest { resource: "read".into() };
    reader.get(get()).await.expect("it is connected");
    let mut answered = 0;
    for _ in 0..3 {
        cluster.pause(follower);
        let request = acquire("read", "ann", TTL);
        let lease = cluster.acquire_through(&[leader], request).await.unwrap();
        let mut asking = reader.clone();
        let asked = tokio::spawn(async move { asking.get(get()).await });
        assert!(wire::status(cluster.address(follower)).await.is_none(), "it is stopped");
        cluster.resume(follower);
        // The follower received the read before it learned of the grant. It may answer with an
        // error, but not with the old state.
        if let Ok(answer) = asked.await.unwrap() {
            let held = answer.into_inner().state.unwrap().lease;
            assert_eq!(held.map(|held| held.token), Some(lease.token));
            answered += 1;
        }
        let release = pb::ReleaseRequest {
            resource: "read".into(),
            token: lease.token,
            work_stopped: false,
            is_abandoned: false,
        };
        cluster.lease_client(leader).release(release).await.unwrap();
    }
    assert!(answered > 0, "it never answered");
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
async fn a_lagging_follower_catches_up_from_a_snapshot() {
    let options = Options {
        node_config: "[snapshots]\nentries = 50\nkeep_entries = 10\n".into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start_with(3, options).await;
    let leader = cluster.wait_for_leader().await;
    let away = (leader + 1) % 3;
    let index_before = status(&cluster, away).await.last_log_index;
    cluster.kill(away);
    let mut last = None;
    for at in 0..200 {
        let request = acquire(&format!("away/{at}"), "ann", TTL);
        last = Some(cluster.acquire_through(&[leader], request).await.unwrap());
    }
    let last = last.unwrap();
    wait_for_status(&cluster, leader, |it| it.snapshot_index > index_before).await;
    cluster.start_node(away);
    wait_for_status(&cluster, away, |it| {
        it.snapshot_index > index_before && it.last_token >= last.token
    })
    .await;
    // Without the old leader, a majority needs the node that received the snapshot.
    cluster.kill(leader);
    cluster.wait_for_leader().await;
    assert_eq!(cluster.lease_on(&last.resource).await.unwrap().token, last.token);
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
async fn sigterm_transfers_leadership_and_exits_cleanly() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    cluster.acquire(acquire("kept", "ann", TTL)).await.unwrap();
    let status = cluster.terminate(leader);
    assert!(status.success(), "{status:?}\n{}", cluster.logs());
    let next = cluster.wait_for_leader().await;
    assert_ne!(next, leader);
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
