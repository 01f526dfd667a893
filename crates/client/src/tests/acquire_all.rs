//! Tests of the rounds in which `acquire_all` sends its claims.

use std::future::IntoFuture;

use leasehold_types::{Acquire, Refusal};

use crate::lease::rules::message::Command;
use crate::tests::session::{rival_acquire, some_if};
use crate::tests::support::fake_lease::FakeCluster;
use crate::tests::support::*;

fn acquires(cluster: &FakeCluster) -> Vec<Acquire> {
    cluster.commands(|command| match command {
        Command::Acquire(acquire) => Some(acquire.clone()),
        _ => None,
    })
}

#[tokio::test]
async fn all_claims_are_sent_before_the_first_response_and_each_names_its_predecessor() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.inject_fault(1, |faults| faults.mute = true);
    let names = Vec::from_iter((100..400).map(|number| format!("r{number}")));
    let all = client(cluster.endpoints(), &clock).acquire_all(names.iter().rev());
    let _all = tokio::spawn(all.into_future());
    let sent = until("the round", || Some(acquires(&cluster)).filter(|it| it.len() >= 300)).await;
    assert!(sent.iter().map(|it| it.resource.as_str()).take(300).eq(&names));
    assert_eq!(sent[0].predecessor, None);
    assert!(sent[..300].array_windows().all(|[one, next]| next.predecessor == Some(one.request)));
}

#[tokio::test]
async fn no_resource_after_a_held_one_is_taken() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&rival_acquire("b", 9, 0));
    let all = client(cluster.endpoints(), &clock).acquire_all(["a", "b", "c"]);
    assert!(within(all).await.unwrap_err().is_held());
    assert!(cluster.is_free("a"));
    assert_eq!(cluster.grants("c"), 0);
}

#[tokio::test]
async fn a_round_that_was_reordered_is_continued() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.inject_fault(1, |faults| faults.refusals = vec![Refusal::PredecessorNotHeld]);
    let all = client(cluster.endpoints(), &clock).acquire_all(["a", "b", "c"]);
    assert_eq!(within(all).await.unwrap().len(), 3);
    assert_eq!(acquires(&cluster).len(), 6);
}

#[tokio::test]
async fn a_round_is_repeated_once_with_the_ttl_max_of_the_cluster() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let too_long = Refusal::TtlTooLong { ttl_ms: 30_000, ttl_max_ms: 5_000 };
    cluster.inject_fault(1, |faults| faults.refusals = vec![too_long]);
    let all = client(cluster.endpoints(), &clock).acquire_all(["a", "b", "c"]);
    assert_eq!(within(all).await.unwrap().len(), 3);
    let ttls = Vec::from_iter(acquires(&cluster).iter().map(|it| it.ttl.as_ms()));
    assert_eq!(ttls, [30_000, 30_000, 30_000, 5_000, 5_000, 5_000]);
}

#[tokio::test]
async fn a_lease_after_a_gap_is_released_before_the_client_waits() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&rival_acquire("a", 9, 0));
    cluster.inject_fault(1, |faults| faults.ignores_predecessors = true);
    let all = client(cluster.endpoints(), &clock).acquire_all(["a", "b"]).wait(ms(900_000));
    let _all = tokio::spawn(all.into_future());
    until("the wait", || some_if(acquires(&cluster).iter().any(|it| !it.wait.is_none()))).await;
    assert_eq!((cluster.grants("b"), cluster.is_free("b")), (1, true));
}
