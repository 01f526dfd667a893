//! The leader keeps the next token close to the time that a majority's clocks have reached.

use std::time::Duration;

use leasehold_clock::TOKENS_PER_SECOND;
use leasehold_core::{Command, DataVersion};
use leasehold_raft::{Node, NodeStatus};
use leasehold_types::Revision;

use crate::rollback::{MINUTE, START, cluster_of, start_at};
use crate::support::{ask, grant, until};

/// Waits until the next token is at least `token`, and returns it.
async fn next_token_from(node: &Node, token: u64) -> u64 {
    let next = |status: &NodeStatus| status.last_token.unwrap().get() + 1;
    next(&until(node, "the advance", |status| next(status) >= token).await)
}

#[tokio::test]
async fn a_grant_gets_the_token_of_the_time_once_the_counter_is_a_second_behind() {
    let (cluster, clocks) = cluster_of(1, DataVersion::NEWEST).await;
    let node = cluster.node(1);
    assert_eq!(grant(node, "first", 60_000).await.get(), START);
    clocks[0].set(START + TOKENS_PER_SECOND / 2);
    assert_eq!(grant(node, "soon", 60_000).await.get(), START + 1);
    clocks[0].set(START + MINUTE);
    assert_eq!(grant(node, "later", 60_000).await.get(), START + MINUTE);
    clocks[0].set(START - MINUTE);
    assert_eq!(grant(node, "stepped back", 60_000).await.get(), START + MINUTE + 1);
    cluster.shutdown().await;
}

#[tokio::test]
async fn an_idle_cluster_writes_nothing_and_advances_with_its_next_entry() {
    let (cluster, clocks) = cluster_of(1, DataVersion::NEWEST).await;
    let node = cluster.node(1);
    let before = ask(node, Command::Pulse).await.revision;
    clocks[0].set(START + MINUTE);
    // The idle proposer wakes up several times meanwhile. Each entry would take a revision.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(ask(node, Command::Pulse).await.revision, Revision(before.0 + 1));
    assert_eq!(next_token_from(node, START + 1).await, START + MINUTE);
    // A pulse that a caller has proposed does not wait until the counter is a second behind.
    clocks[0].set(START + MINUTE + 7);
    ask(node, Command::Pulse).await;
    assert_eq!(next_token_from(node, START + MINUTE + 1).await, START + MINUTE + 7);
    cluster.shutdown().await;
}

#[tokio::test]
async fn the_tokens_follow_the_majority_whichever_clock_is_far_ahead_or_behind() {
    for wrong in 0..3 {
        let (cluster, mut clocks) = cluster_of(3, DataVersion::NEWEST).await;
        let node = cluster.node(1);
        // While a lease exists, the leader writes pulses.
        grant(node, "r", 600_000).await;
        let wrong = clocks.remove(wrong);
        for (wrong_time, now) in
            [(START - MINUTE, START + MINUTE), (START + 1_000 * MINUTE, START + 2 * MINUTE)]
        {
            wrong.set(wrong_time);
            clocks.iter().for_each(|clock| clock.set(now));
            assert_eq!(next_token_from(node, now).await, now);
        }
        cluster.shutdown().await;
    }
}

#[tokio::test]
async fn a_new_leader_skips_the_revision_even_if_the_tokens_are_current() {
    let (mut cluster, clocks) = cluster_of(1, DataVersion::NEWEST).await;
    ask(cluster.node(1), Command::Pulse).await;
    clocks[0].set(START + MINUTE);
    assert!(ask(cluster.node(1), Command::Pulse).await.revision.0 < START + 100);
    cluster.stop(1).await;
    start_at(&mut cluster, 1, START + MINUTE).await;
    let skipped = Revision(START + MINUTE - 1);
    until(cluster.node(1), "the skip", |status| status.revision >= skipped).await;
    cluster.shutdown().await;
}
