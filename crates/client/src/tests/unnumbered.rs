//! Writes without a sequence number, with a fake store.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold_types::FencingToken;

use super::support::fake_store::{FakeStore, WriteFault};
use super::support::{ms, until, within};
use crate::{ClientConfig, Error, FencedStore, Grant, LostReason, StoreClient};

const LONG: Duration = Duration::from_secs(60);

fn handle(address: &str, request_timeout: Duration) -> FencedStore {
    let endpoints = vec![address.to_owned()];
    let config = ClientConfig { endpoints, request_timeout, ..ClientConfig::default() };
    let grant = Grant::new("r", FencingToken::new(5).unwrap());
    StoreClient::with_config(config).unwrap().fenced_by(&grant).unwrap()
}

#[tokio::test]
async fn a_handle_learns_the_revision_from_refusals_writes_and_reads() {
    let (store, address) = FakeStore::start().await;
    let [first, second, third] = [(); 3].map(|()| handle(&address, LONG));
    within(first.append("k", "a")).await.unwrap();
    within(second.get("k")).await.unwrap();
    within(second.append("k", "b")).await.unwrap();
    within(third.append("k", "c")).await.unwrap();
    within(third.append("k", "d")).await.unwrap();
    assert_eq!(store.conditions(), [0, 1, 0, 2, 3].map(Some));
    assert_eq!(store.value(), "abcd");
}

#[tokio::test]
async fn concurrent_writes_under_a_grant_keep_their_order_and_are_sent_once() {
    let (store, address) = FakeStore::start().await;
    let client = &StoreClient::new(&address).unwrap();
    let grant = &Grant::new("r", FencingToken::new(5).unwrap());
    let append = |it| async move { client.fenced_by(grant).unwrap().append("k", it).await };
    let outcomes = within(join_all(["a", "b", "c", "d"].map(append))).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!((store.log().len(), store.value()), (4, "abcd".into()));
}

#[tokio::test]
async fn a_dropped_write_is_not_sent_again() {
    let (store, address) = FakeStore::start().await;
    within(handle(&address, LONG).put("k", "first")).await.unwrap();
    let data = handle(&address, LONG);
    // The refusal of the dropped write arrives just before that of the next write.
    store.inject_faults([WriteFault::AnsweredWithNext]);
    tokio::select! {
        outcome = data.put("k", "dropped") => panic!("{outcome:?}"),
        () = until("the write", || (store.log().len() == 2).then_some(())) => {}
    }
    within(data.put("k", "later")).await.unwrap();
    assert_eq!(store.conditions(), [0, 0, 0, 1].map(Some));
    assert_eq!(store.value(), "later");
}

#[tokio::test]
async fn a_write_that_always_has_a_conflict_ends_at_its_deadline() {
    let (store, address) = FakeStore::start().await;
    store.inject_faults(std::iter::repeat_n(WriteFault::Preceded, 1_000_000));
    let data = handle(&address, ms(300));
    // On a busy machine, an attempt can time out.
    while within(data.put("k", "a")).await.unwrap_err().reason() != "CONCURRENT_WRITE" {}
    assert_eq!(store.value(), "");
}

#[tokio::test]
async fn writes_behind_an_unanswered_one_end_at_their_own_deadline() {
    let (store, address) = FakeStore::start().await;
    store.inject_faults([WriteFault::AppliedThenSilence]);
    let data = handle(&address, ms(300));
    let outcomes = within(join_all(["a", "b", "c"].map(|it| data.append("k", it)))).await;
    let last = outcomes[2].clone().unwrap_err();
    assert_eq!((last.reason(), last.may_have_applied()), ("UNREACHABLE", false));
}

#[tokio::test]
async fn the_record_of_once_is_sent_again_after_a_conflict_with_its_own_attempt() {
    let (store, address) = FakeStore::start().await;
    store.inject_faults([WriteFault::AppliedAnswerLost]);
    let data = handle(&address, LONG);
    assert_eq!(within(data.once("today", async { Ok::<_, Error>(()) })).await, Ok(Some(())));
    assert_eq!(store.conditions().last(), Some(&Some(1)));
}

#[tokio::test]
async fn a_conflict_does_not_hide_that_the_record_of_once_may_be_applied() {
    let (store, address) = FakeStore::start().await;
    use WriteFault::{AppliedAnswerLost, NotAppliedThenOvertaken, Preceded};
    store.inject_faults([AppliedAnswerLost, Preceded, NotAppliedThenOvertaken]);
    let data = handle(&address, LONG);
    let error = within(data.once("today", async { Ok::<_, Error>(()) })).await.unwrap_err();
    assert_eq!((error.reason(), store.value()), ("OUTCOME_UNKNOWN", "done".into()));
}

#[test]
fn a_loss_names_a_larger_token_only_if_the_store_has_seen_one() {
    let why = |mark_token| LostReason::StaleToken {
        token: 5,
        mark_token,
        mark_sequence: 0,
        is_from_database: false,
    };
    assert!(why(6).to_string().ends_with("it has seen token 6"));
    assert!(why(5).to_string().contains("the lease has ended"));
}
