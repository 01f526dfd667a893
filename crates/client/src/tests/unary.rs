//! Unary calls to the fake cluster: responses, retries and faults.

use std::time::Duration;

use super::support::fake_lease::FakeCluster;
use super::support::{client, until, within};
use crate::lease::rules::message::Command;
use crate::{Client, ClientConfig, Error};
use leasehold_types::{
    Acquire, Caller, EndReason, FencingToken, Holder, LeaseTtl, Refusal, RequestId, ResourceName,
    Revision, WaitLimit,
};

const ID: RequestId = RequestId::from_bytes([1; 16]);

fn acquire_with_id(id: RequestId) -> Command {
    Command::Acquire(Acquire {
        resource: ResourceName::new("r").unwrap(),
        holder: Holder::new("h").unwrap(),
        request: id,
        ttl: LeaseTtl::from_ms(9_000).unwrap(),
        wait: WaitLimit::NONE,
        caller: Caller::NODE,
        predecessor: None,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    })
}

fn token(token: u64) -> FencingToken {
    FencingToken::new(token).unwrap()
}

#[tokio::test]
async fn a_batch_renewal_returns_one_result_per_item() {
    let (cluster, clock) = FakeCluster::start(1).await;
    cluster.apply(&acquire_with_id(ID));
    let unknown = RequestId::from_bytes([2; 16]);
    let answers = client(cluster.endpoints(), &clock).renew(&[], &[ID, unknown]).await.unwrap();
    assert_eq!(answers[0].as_ref().unwrap().request, ID);
    assert_eq!(answers[1], Err(Refusal::Ended { why: EndReason::Expired }));
}

#[tokio::test]
async fn a_renewal_fails_if_a_result_is_missing() {
    let (cluster, clock) = FakeCluster::start(1).await;
    // The fake cluster ignores tokens.
    let answers = client(cluster.endpoints(), &clock).renew(&[token(1)], &[ID]).await;
    assert!(answers.unwrap_err().to_string().contains("1 results for 2 items"));
}

#[test]
fn a_listing_fails_if_its_page_token_does_not_advance() {
    let next = |token: &str| crate::internal::next_page(&mut "b".into(), token.into()).ok();
    assert_eq!(["a", "b", "c", ""].map(next), [None, None, Some(true), Some(false)]);
}

#[tokio::test]
async fn an_empty_renewal_fails_with_an_invalid_field_error() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let bad = client(cluster.endpoints(), &clock).renew(&[], &[]).await.unwrap_err();
    assert!(matches!(bad, Error::BadField(_)), "{bad}");
}

#[tokio::test]
async fn release_and_cancel_report_what_they_ended() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let client = client(cluster.endpoints(), &clock);
    cluster.apply(&acquire_with_id(ID));
    assert!(client.release("r", token(1)).await.unwrap().was_held);
    assert!(!client.release("r", token(1)).await.unwrap().was_held);
    let other = RequestId::from_bytes([2; 16]);
    cluster.apply(&acquire_with_id(other));
    assert!(client.cancel(other).await.unwrap().was_live);
    assert!(!client.cancel(other).await.unwrap().was_live);
}

#[tokio::test]
async fn a_call_is_retried_after_a_lost_response() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.apply(&acquire_with_id(ID));
    cluster.inject_fault(1, |faults| faults.answers_to_lose = 1);
    let released = client(cluster.endpoints(), &clock).release("r", token(1)).await.unwrap();
    assert!(!released.was_held, "the first attempt released the lease");
    let nodes: Vec<_> = cluster.log().iter().map(|logged| logged.node).collect();
    assert_eq!(nodes, [1, 2], "and the next node was asked");
}

#[tokio::test]
async fn a_response_is_accepted_after_its_attempt_has_timed_out() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.apply(&acquire_with_id(ID));
    cluster.inject_fault(1, |faults| faults.slow = true);
    cluster.inject_fault(2, |faults| faults.mute = true);
    let client = client(cluster.endpoints(), &clock);
    let release = tokio::spawn(async move { client.release("r", token(1)).await });
    until("a second attempt", || (cluster.log().len() >= 2).then_some(())).await;
    cluster.inject_fault(1, |faults| faults.slow = false);
    assert!(within(release).await.unwrap().unwrap().was_held, "the first attempt's answer");
}

#[tokio::test]
async fn a_unary_call_follows_a_redirect_to_the_leader() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.inject_fault(2, |faults| faults.does_not_forward = true);
    let client = client(vec![cluster.endpoint(2)], &clock);
    client.release("r", token(1)).await.unwrap();
    let nodes: Vec<_> = cluster.log().iter().map(|logged| logged.node).collect();
    assert_eq!(nodes, [2, 1]);
}

#[tokio::test]
async fn a_redirect_to_a_dead_leader_is_not_followed_forever() {
    let (cluster, clock) = FakeCluster::start(2).await;
    cluster.inject_fault(2, |faults| faults.does_not_forward = true);
    cluster.advertise_leader("127.0.0.1:1");
    let client = client(vec![cluster.endpoint(2), cluster.endpoint(1)], &clock);
    client.release("r", token(1)).await.unwrap();
}

/// In virtual time, because the outcome is unknown if the deadline passes during an attempt.
#[tokio::test(start_paused = true)]
async fn a_call_to_a_leaderless_cluster_fails_as_not_applied() {
    let (cluster, config) = FakeCluster::in_memory(&Default::default());
    cluster.lead(0);
    match Client::new(config).unwrap().release("r", token(1)).await.unwrap_err() {
        Error::Fault(fault) => assert!(fault.surely_not_applied(), "{fault}"),
        other => panic!("{other}"),
    }
    assert!(cluster.log().len() > 1, "the call was retried");
}

#[tokio::test]
async fn an_unknown_outcome_stays_unknown_if_the_retry_is_not_applied() {
    let (cluster, _) = FakeCluster::start(2).await;
    cluster.inject_fault(1, |faults| faults.mute = true);
    let config = ClientConfig {
        endpoints: cluster.endpoints(),
        request_timeout: Duration::from_secs(2),
        ..ClientConfig::default()
    };
    cluster.lead(0);
    match Client::new(config).unwrap().release("r", token(1)).await.unwrap_err() {
        Error::Fault(fault) => assert!(!fault.surely_not_applied(), "{fault}"),
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn list_fetches_all_pages_and_returns_the_first_page_revision() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let listing = client(cluster.endpoints(), &clock).list("").await.unwrap();
    let names: Vec<_> = listing.resources.iter().map(|state| state.resource.as_str()).collect();
    assert_eq!((names, listing.revision), (vec!["r0", "r1", "r2"], Revision(7)));
}

#[tokio::test]
async fn getting_a_free_resource_is_not_an_error() {
    let (cluster, clock) = FakeCluster::start(1).await;
    let state = client(cluster.endpoints(), &clock).get("r").await.unwrap();
    assert_eq!((state.resource.as_str(), state.lease), ("r", None));
}

#[test]
fn client_config_errors_identify_the_invalid_field() {
    let field = |config| Client::new(config).unwrap_err().field.into_owned();
    let of = |endpoint: &str| ClientConfig {
        endpoints: vec!["a:1".into(), endpoint.into()],
        ..ClientConfig::default()
    };
    for good in ["", "b:1", "http://b:1/", "[::1]:1", "10.0.0.1:65535", "node-1.example.com:1"] {
        assert!(Client::new(of(good)).is_ok(), "{good}");
    }
    for bad in ["b", "b:", ":1", "b:0", "b:65536", "https://b:1", "::1:1", "b c:1", "b/x:1"] {
        assert_eq!(field(of(bad)), "endpoints[1]", "{bad}");
    }
    assert_eq!(field(ClientConfig::default()), "endpoints");
    assert_eq!(field(ClientConfig { holder: "a\nb".into(), ..of("b:1") }), "holder");
    let long = Duration::from_secs(3_601);
    assert_eq!(field(ClientConfig { request_timeout: long, ..of("b:1") }), "request_timeout");
    assert_eq!(field(ClientConfig { connect_timeout: long, ..of("b:1") }), "connect_timeout");
}
