//! A leader may not notice immediately that it was replaced. Until then it must neither expire nor
//! renew leases, even if their deadlines have passed on its clock (etcd#12528, etcd#15247).

use crate::support::{Cluster, Options, WAIT_TIMEOUT, acquire, ask, renew, token, try_ask, until};
use leasehold_core::{Answer, EventKind};
use leasehold_raft::{Change, Role};
use leasehold_types::{NodeId, Source};
use tokio::time::timeout;

const TTL_MS: u64 = 1_000;

/// Cuts all paths to and from a node.
fn isolate(cluster: &Cluster, node: u64) {
    for other in cluster.others(node) {
        cluster.net.cut(node, other);
        cluster.net.cut(other, node);
    }
}

async fn successor_of(cluster: &Cluster, old: u64) -> u64 {
    let heard = cluster.others(old)[0];
    let status = until(cluster.node(heard), "another leader", |status| {
        status.serving
            && status.leader.as_ref().is_some_and(|leader| leader.node_id() != NodeId(old))
    });
    status.await.leader.expect("a leader is known").node_id().0
}

fn is_renewed(answer: &Answer) -> bool {
    matches!(answer, Answer::Renewed(items) if items[0].is_ok())
}

#[tokio::test]
async fn a_deposed_leader_cannot_expire_a_lease_that_the_new_leader_renewed() {
    let cluster = Cluster::start(Options::default()).await;
    let old = cluster.leader().await;
    let granted = ask(cluster.node(old), acquire("kept", TTL_MS)).await;
    let lease = token(&granted).expect("it was free");
    let mut feed = cluster.node(old).applied();
    let log_end = cluster.node(old).status().last_log_index;

    isolate(&cluster, old);
    let next = successor_of(&cluster, old).await;
    // Renew until the deadline that the old leader knows has long passed, in lease time and in real
    // time.
    loop {
        let renewed = ask(cluster.node(next), renew(lease)).await;
        assert!(is_renewed(&renewed.answer), "{renewed:?}");
        if renewed.at.0 > granted.at.0 + 3 * TTL_MS {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let waited = cluster.node(old).status().last_log_index;
    assert!(waited > log_end, "the old leader appended pulses: {waited:?} {log_end:?}");

    cluster.net.heal();
    until(cluster.node(old), "the old leader to follow", |now| now.role == Role::Follower).await;
    let renewed = ask(cluster.node(old), renew(lease)).await;
    assert!(is_renewed(&renewed.answer), "{renewed:?}");
    cluster.settle().await;
    while let Ok(change) = feed.try_recv() {
        let Change::Batch(batch) = &change else { panic!("no snapshot was due: {change:?}") };
        let ended = batch.events.iter().any(|event| matches!(event.kind, EventKind::Ended { .. }));
        assert!(!ended, "{batch:?}");
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_deposed_leader_does_not_confirm_renewals() {
    let cluster = Cluster::start(Options::default()).await;
    let old = cluster.leader().await;
    let lease = token(&ask(cluster.node(old), acquire("lost", TTL_MS)).await).expect("free");
    isolate(&cluster, old);
    let before = cluster.node(old).status();
    assert!(before.role == Role::Leader && before.serving, "it has not noticed: {before:?}");
    let renewed = timeout(WAIT_TIMEOUT, try_ask(cluster.node(old), renew(lease))).await;
    let fault = renewed.expect("every request is answered").expect_err("no majority heard of it");

    let next = successor_of(&cluster, old).await;
    let again = timeout(WAIT_TIMEOUT, async {
        loop {
            let outcome = ask(cluster.node(next), acquire("lost", 60_000)).await;
            if let Some(token) = token(&outcome) {
                return token;
            }
        }
    });
    assert!(again.await.expect("the lease ends") > lease, "{fault}");
    cluster.net.heal();
    let renewed = ask(cluster.node(old), renew(lease)).await;
    assert!(!is_renewed(&renewed.answer), "{renewed:?}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn uncommitted_commands_of_a_deposed_leader_are_not_proposed_again() {
    let cluster = Cluster::start(Options::default()).await;
    let old = cluster.leader().await;
    cluster.settle().await;
    isolate(&cluster, old);
    let log_end = cluster.node(old).status().last_log_index;
    let proposal = cluster
        .node(old)
        .propose(Source::NODE, acquire("perhaps", 60_000))
        .expect("the queue has room");
    let grown = |status: &leasehold_raft::NodeStatus| status.last_log_index > log_end;
    until(cluster.node(old), "the entry in its log", grown).await;
    successor_of(&cluster, old).await;
    cluster.net.heal();
    // The old leader must not propose the command again. The new leader's log may contain it too,
    // so the command could be applied twice.
    let outcome = timeout(WAIT_TIMEOUT, proposal).await.expect("every request is answered");
    let fault = outcome.expect_err("the entry was replaced");
    assert!(!fault.surely_not_applied(), "{fault}");
    cluster.shutdown().await;
}
