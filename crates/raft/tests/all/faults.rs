//! Clusters with network partitions, failed disks and wiped nodes.

use std::time::Duration;

use crate::support;
use crate::support::{Cluster, Options, WAIT_TIMEOUT, acquire, ask, grant, try_ask, until};
use futures_util::future::join_all;
use leasehold_raft::transport::{PeerFault, rpc};
use leasehold_raft::{NodeFailure, pb};
use leasehold_types::Fault;
use tokio::time::timeout;

#[tokio::test]
async fn a_leader_fails_fast_without_a_quorum_and_resumes_when_the_quorum_returns() {
    let cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    for other in cluster.others(leader) {
        cluster.net.cut(other, leader);
        cluster.net.cut(leader, other);
    }
    until(cluster.node(leader), "the loss of quorum", |status| !status.has_quorum).await;
    let answer = timeout(WAIT_TIMEOUT, try_ask(cluster.node(leader), acquire("r", 10_000))).await;
    let fault = answer.expect("every request is answered").expect_err("no majority");
    assert!(matches!(fault, Fault::NoLeader { .. } | Fault::OutcomeUnknown { .. }), "{fault}");
    let barrier = timeout(WAIT_TIMEOUT, cluster.node(leader).barrier()).await;
    assert!(matches!(barrier, Ok(Err(Fault::NoLeader { .. }))), "{barrier:?}");
    // Once the node reports no leader, it refuses every request, so each is definitely not applied.
    until(cluster.node(leader), "it to name no leader", |status| status.leader.is_none()).await;
    let asked = (0..12).map(|n| try_ask(cluster.node(leader), acquire(&format!("r/{n}"), 10_000)));
    for answer in timeout(WAIT_TIMEOUT, join_all(asked)).await.expect("every request is answered") {
        assert!(matches!(answer, Err(Fault::NoLeader { leader_address: None })), "{answer:?}");
    }
    cluster.net.heal();
    grant(cluster.node(leader), "after", 10_000).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_wiped_node_does_not_count_towards_the_quorum() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    cluster.settle().await;
    let wiped = cluster.others(leader)[0];
    cluster.kill(wiped).await;
    cluster.empty_disk(wiped);
    cluster.start_node(wiped).await;
    grant(cluster.node(leader), "by two", 10_000).await;
    let call = cluster.call(wiped, leader);
    let node_id = cluster.node(wiped).own().node_id().0;
    let vote = pb::Vote { term: 1_000, node_id, committed: false };
    let request =
        pb::VoteRequest { vote: Some(vote), last_log_id: None, leadership_transfer: false };
    let asked = cluster.node(leader).peer_handler().answer(call, rpc::Vote(request)).await;
    assert!(
        matches!(&asked, Err(PeerFault::Rejected { why }) if why.contains("secret")),
        "{asked:?}"
    );
    let called = cluster.net.answers(wiped);
    let calls = timeout(WAIT_TIMEOUT, async {
        while cluster.net.answers(wiped) < called + 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    calls.await.expect("the leader keeps trying");

    let second = cluster.others(leader).into_iter().find(|id| *id != wiped).expect("three nodes");
    cluster.kill(second).await;
    until(cluster.node(leader), "the loss of quorum", |status| !status.has_quorum).await;
    let answer =
        timeout(WAIT_TIMEOUT, try_ask(cluster.node(leader), acquire("by one", 10_000))).await;
    assert!(matches!(answer, Ok(Err(_))), "{answer:?}");
    cluster.start_node(second).await;
    grant(cluster.node(leader), "by two again", 10_000).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_failed_fsync_stops_only_the_affected_node() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    cluster.disks[&leader].fail_sync_at(1);
    let other = cluster.others(leader)[0];
    grant(cluster.node(other), "goes on", 10_000).await;
    let failure = timeout(WAIT_TIMEOUT, cluster.node(leader).failed()).await.expect("it fails");
    assert!(matches!(failure, NodeFailure::Storage { .. }), "{failure:?}");
    let answer = try_ask(cluster.node(leader), acquire("no", 10_000)).await;
    assert!(answer.is_err(), "{answer:?}");
    cluster.kill(leader).await;
    cluster.start_node(leader).await;
    grant(cluster.node(leader), "back", 10_000).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn acknowledged_commands_survive_power_cuts() {
    let mut cluster = Cluster::start(Options::default()).await;
    for round in 0..4 {
        let leader = cluster.leader().await;
        let token = grant(cluster.node(leader), &format!("r/{round}"), 600_000).await;
        for id in 1..=3 {
            cluster.kill(id).await;
            cluster.disks[&id].crash();
        }
        for id in 1..=3 {
            cluster.start_node(id).await;
        }
        let leader = cluster.leader().await;
        let outcome = ask(cluster.node(leader), support::renew(token)).await;
        let leasehold_core::Answer::Renewed(items) = &outcome.answer else { panic!("{outcome:?}") };
        assert!(items[0].is_ok(), "round {round}: {outcome:?}");
    }
    cluster.shutdown().await;
}
