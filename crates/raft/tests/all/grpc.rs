//! Clusters whose nodes communicate by gRPC on loopback.

use leasehold_types::{Fault, NodeId};
use std::sync::Arc;
use std::time::Duration;

use crate::support;
use crate::support::loopback::Loopback;
use crate::support::{Options, WAIT_TIMEOUT, address_of, ask, call, grant, until};
use leasehold_core::{Answer, ClaimState};
use leasehold_fake_disk::FakeDisk;
use leasehold_net::TcpConnector;
use leasehold_raft::transport::{Lane, PeerFault, rpc};
use leasehold_raft::{Limits, Member, SnapshotPolicy, Timing, grpc, pb};
use tokio::net::TcpListener;
use tokio::time::timeout;

/// Retries a read, because these tests run in real time, and a busy machine can cause an election.
async fn pass_barrier(node: &leasehold_raft::Node) {
    let passed = timeout(WAIT_TIMEOUT, async {
        while let Err(fault) = node.barrier().await {
            assert!(matches!(fault, Fault::NoLeader { .. }), "{fault}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    passed.await.expect("a majority answers");
}

#[tokio::test]
async fn election_forwarding_reads_and_failover_work_over_grpc() {
    let mut cluster = Loopback::start(Options::default()).await;
    let old = cluster.leader().await;
    let follower = (1..=3).find(|id| *id != old).expect("three nodes");
    let first = grant(cluster.node(follower), "by a follower", 60_000).await;
    pass_barrier(cluster.node(follower)).await;
    let seen = cluster
        .node(follower)
        .query(|state| state.get("by a follower"))
        .await
        .expect("initialised");
    assert_eq!(
        seen.map(|view| view.lease.as_ref().expect("held").claim.state),
        Some(ClaimState::Held { token: first })
    );
    cluster.kill(old).await;
    let second = grant(cluster.node(follower), "after", 60_000).await;
    assert!(second > first);
    cluster.restart(old).await;
    let third = grant(cluster.node(old), "by the old leader", 60_000).await;
    assert!(third > second);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_multi_chunk_snapshot_is_transferred_over_grpc() {
    let snapshots = SnapshotPolicy { entries: 20, keep_entries: 2, ..SnapshotPolicy::default() };
    let limits = Limits { snapshot_chunk_bytes: 1024, ..Limits::default() };
    let options = Options { snapshots, limits, ..Options::default() };
    let mut cluster = Loopback::start(options).await;
    let leader = cluster.leader().await;
    let behind = (1..=3).find(|id| *id != leader).expect("three nodes");
    cluster.kill(behind).await;
    for n in 0..100 {
        grant(cluster.node(leader), &format!("resource/{n:04}/{}", "x".repeat(80)), 600_000).await;
    }
    until(cluster.node(leader), "a snapshot", |status| status.snapshot_index > Some(60)).await;
    cluster.restart(behind).await;
    until(cluster.node(behind), "the state", |status| status.claims == 100).await;
    until(cluster.node(behind), "the snapshot", |status| status.snapshot_index > Some(40)).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn wrong_cluster_wrong_node_and_unreachable_peer_give_distinct_errors() {
    let cluster = Loopback::start(Options::default()).await;
    // Wait until both nodes know the cluster's secret. Otherwise the refusals below would contain
    // no reason.
    for id in [1, 2] {
        pass_barrier(cluster.node(id)).await;
    }
    let config = cluster.config(1);
    let transport = grpc::transport(Arc::new(TcpConnector), &config.timing, &config.limits);
    let ask = |at: &Member, call: pb::Call| {
        let link = transport.link(at, Lane::Urgent, cluster.node(2).identity());
        let read = rpc::ReadIndex(pb::ReadIndexRequest {});
        async move { link.call(call, read, Duration::from_secs(5)).await.map(|_| ()) }
    };
    let [first, third] = [1, 3].map(|id| &cluster.members[&NodeId(id)]);
    let good = call(cluster.node(2), first);
    let mut other = good.clone();
    other.from.as_mut().expect("itself").cluster_id = "other".to_owned();
    let other = ask(first, other).await;
    assert!(matches!(&other, Err(PeerFault::Rejected { .. })), "{other:?}");
    let misled = ask(first, call(cluster.node(2), third)).await;
    assert!(
        matches!(&misled, Err(PeerFault::Rejected { why }) if why.contains("found node-1")),
        "{misled:?}"
    );

    let unused = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let peer_address = address_of(unused.local_addr().expect("bound"));
    drop(unused);
    let nobody = Member { peer_address, ..first.clone() };
    let answer = ask(&nobody, good).await;
    assert!(matches!(answer, Err(PeerFault::NotDelivered { .. })), "{answer:?}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_connection_to_a_peer_does_not_depend_on_the_runtime_that_opened_it() {
    let cluster = Loopback::start(Options::default()).await;
    for id in [1, 2] {
        pass_barrier(cluster.node(id)).await;
    }
    let peer = cluster.node(2).own();
    let transport = grpc::transport(Arc::new(TcpConnector), &Timing::quick(), &Limits::default());
    let link = transport.link(peer, Lane::Urgent, cluster.node(1).identity());
    let introduce = || {
        let request = rpc::Introduce(pb::IntroduceRequest::default());
        let (link, call) = (link.clone(), call(cluster.node(1), peer));
        async move { link.call(call, request, WAIT_TIMEOUT).await.map(drop) }
    };
    // This runtime runs no task after its call, like a thread that is busy with clients.
    let first = introduce();
    let busy = tokio::task::spawn_blocking(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        runtime.block_on(first).expect("the first call");
        runtime
    });
    let busy = busy.await.expect("no panic");
    let second = introduce().await;
    busy.shutdown_background();
    second.expect("the second call");
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_link_test_outlasts_the_keepalive_timeout_of_other_connections() {
    let cluster = Loopback::start(Options::default()).await;
    let stalled = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let peer_address = address_of(stalled.local_addr().expect("bound"));
    let peer = Member { peer_address, ..cluster.node(2).own().clone() };
    let keepalive = Duration::from_millis(20);
    let timing = Timing { keepalive, rpc_timeout: WAIT_TIMEOUT, ..Timing::quick() };
    let transport = grpc::transport(Arc::new(TcpConnector), &timing, &Limits::default());
    let introduce = async |lane| {
        let link = transport.link(&peer, lane, cluster.node(1).identity());
        let request = rpc::Introduce(pb::IntroduceRequest::default());
        link.call(call(cluster.node(1), &peer), request, WAIT_TIMEOUT).await.unwrap_err()
    };
    let keepalive_timeouts = async {
        for _ in 0..3 {
            let fault = introduce(Lane::Log).await;
            assert!(fault.to_string().contains("timed out"), "{fault}");
        }
    };
    tokio::select! {
        fault = introduce(Lane::LinkTest) => panic!("the link test has given up: {fault}"),
        () = keepalive_timeouts => {}
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_retry_after_a_failover_returns_the_existing_claim() {
    let mut cluster = Loopback::start(Options::default()).await;
    let old = cluster.leader().await;
    let command = support::acquire("once", 60_000);
    let first = ask(cluster.node(old), command.clone()).await;
    cluster.kill(old).await;
    let other = *cluster.running.keys().next().expect("two run");
    let again = ask(cluster.node(other), command).await;
    assert_eq!(support::token(&again), support::token(&first));
    assert!(matches!(again.answer, Answer::Claim(_)));
    cluster.shutdown().await;
}

/// Whether a disk has this text in one of its files.
fn contains(disk: &FakeDisk, text: &str) -> bool {
    let files = disk.names().into_iter().filter_map(|name| disk.contents(&name));
    files.into_iter().any(|bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes()))
}

#[tokio::test]
async fn changed_addresses_survive_a_full_cluster_restart() {
    // Keep the log segments small, because this test scans their contents.
    let limits = Limits { segment_bytes: 65_536, segment_step_bytes: 4_096, ..Limits::default() };
    let mut cluster = Loopback::start(Options { limits, ..Options::default() }).await;
    let before = grant(cluster.node(1), "before", 60_000).await;
    for id in 1..=3 {
        cluster.kill(id).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let moved = address_of(listener.local_addr().expect("bound"));
        cluster.members.get_mut(&NodeId(id)).expect("a member").peer_address = moved.clone();
        cluster.run(id, listener).await;
        let logged = timeout(WAIT_TIMEOUT, async {
            while !cluster.disks.values().all(|disk| contains(disk, moved.as_str())) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        logged.await.expect("the leader writes the new address into the log");
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    let after = grant(cluster.node(1), "after", 60_000).await;
    assert!(after > before);
    cluster.shutdown().await;
}
