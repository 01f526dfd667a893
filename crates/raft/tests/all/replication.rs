//! Healthy clusters, and clusters that lose their leader or all nodes.

use std::time::Duration;

use leasehold_core::ClaimState;

use crate::support::{Cluster, Options, WAIT_TIMEOUT, ask, grant, renew};
use tokio::time::timeout;

#[tokio::test]
async fn every_node_accepts_commands_and_all_reach_the_same_state() {
    let cluster = Cluster::start(Options::default()).await;
    let mut tokens = Vec::new();
    for id in 1..=3 {
        tokens.push(grant(cluster.node(id), &format!("r/{id}"), 10_000).await);
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    // The nodes still apply pulses, each at a slightly different time. So repeat the comparison
    // until their states are equal.
    let alike = async {
        loop {
            let snapshot = |id| cluster.node(id).query(|state| state.snapshot());
            let (one, two, three) = tokio::join!(snapshot(1), snapshot(2), snapshot(3));
            if one == two && two == three && one.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(WAIT_TIMEOUT, alike).await.expect("the same state everywhere");
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_follower_read_after_a_barrier_sees_earlier_writes() {
    let cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    for follower in cluster.others(leader) {
        let resource = format!("seen/{follower}");
        let token = grant(cluster.node(leader), &resource, 10_000).await;
        cluster.node(follower).barrier().await.expect("a majority answers");
        let seen = cluster
            .node(follower)
            .query(move |state| state.get(&resource))
            .await
            .expect("initialised");
        let held = seen.map(|view| view.lease.as_ref().expect("held").claim.state);
        assert_eq!(held, Some(ClaimState::Held { token }));
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_read_barrier_waits_until_a_lagging_follower_catches_up() {
    let cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let node = cluster.node(follower);
    cluster.settle().await;
    cluster.net.hold_entries(follower);
    let token = grant(cluster.node(leader), "r", 10_000).await;
    assert!(
        node.query(|state| state.get("r")).await.expect("initialised").is_none(),
        "it is behind"
    );
    let asked = cluster.net.answers(leader);
    let reads = async {
        node.barrier().await.expect("the leader answers");
        node.query(|state| state.get("r")).await.expect("initialised")
    };
    let heals = async {
        while cluster.net.answers(leader) == asked {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        cluster.net.heal();
    };
    let (seen, ()) = tokio::join!(reads, heals);
    assert_eq!(
        seen.map(|view| view.lease.as_ref().expect("held").claim.state),
        Some(ClaimState::Held { token })
    );
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_failover_preserves_token_order_and_lease_deadlines() {
    let mut cluster = Cluster::start(Options::default()).await;
    let old = cluster.leader().await;
    let first = grant(cluster.node(old), "kept", 60_000).await;
    cluster.kill(old).await;
    let new = cluster.leader().await;
    assert_ne!(new, old);
    let second = grant(cluster.node(new), "later", 10_000).await;
    assert!(second > first);
    let outcome = ask(cluster.node(cluster.others(new)[0]), renew(first)).await;
    let leasehold_core::Answer::Renewed(items) = &outcome.answer else { panic!("{outcome:?}") };
    assert_eq!(items[0].as_ref().map(|claim| claim.valid_for_ms), Ok(60_000));
    cluster.start_node(old).await;
    cluster.settle().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn acknowledged_commands_survive_killing_all_nodes() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let mut tokens = Vec::new();
    for n in 0..20 {
        tokens.push(grant(cluster.node(leader), &format!("r/{n}"), 60_000).await);
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.start_node(id).await;
    }
    let leader = cluster.leader().await;
    cluster.node(leader).barrier().await.expect("a majority answers");
    let held =
        cluster.node(leader).query(|state| state.list("r/", None, 100)).await.expect("initialised");
    let mut found: Vec<_> =
        held.iter().map(|view| view.lease.as_ref().expect("held").claim.state).collect();
    let mut expected: Vec<_> =
        tokens.iter().map(|token| leasehold_core::ClaimState::Held { token: *token }).collect();
    let by_token = |state: &leasehold_core::ClaimState| match state {
        leasehold_core::ClaimState::Held { token } => token.get(),
        leasehold_core::ClaimState::Waiting { .. } => 0,
    };
    found.sort_by_key(by_token);
    expected.sort_by_key(by_token);
    assert_eq!(found, expected);
    let next = grant(cluster.node(leader), "next", 10_000).await;
    assert!(tokens.iter().all(|token| *token < next));
    cluster.shutdown().await;
}
