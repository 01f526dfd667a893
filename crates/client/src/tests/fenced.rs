//! Writes under a lease, with a fake store. Each write is applied once and in order. A client that
//! has lost its lease sends no more writes, and the store refuses old tokens.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::stream::{self, StreamExt};

use super::support::fake_lease::{CLUSTER_ID, FakeCluster};
use super::support::fake_store::{FakeStore, WriteFault};
use super::support::{ManualClock, client, lost_reason, ms, until, within};
use crate::{ClientConfig, Error, LeaseGuard, LostReason, Mutation, StoreClient};
use leasehold_types::{FencingToken, StoreRefusal};

const TTL: Duration = Duration::from_secs(9);

struct Fixture {
    store: FakeStore,
    address: String,
    client: StoreClient,
    guard: LeaseGuard,
    clock: Arc<ManualClock>,
    _cluster: FakeCluster,
}

async fn fixture() -> Fixture {
    let (cluster, clock) = FakeCluster::start(1).await;
    let guard = client(cluster.endpoints(), &clock).acquire("r").ttl(TTL).await.unwrap();
    let (store, address) = FakeStore::start().await;
    let client = StoreClient::new(&address).unwrap();
    Fixture { store, address, client, guard, clock, _cluster: cluster }
}

#[tokio::test]
async fn writes_include_the_token_the_cluster_id_and_a_sequence_starting_at_one() {
    let Fixture { store, address, guard, .. } = fixture().await;
    // The cluster id of the lease overrides the configured one.
    let config = ClientConfig {
        endpoints: vec![address],
        cluster_id: "other".into(),
        ..ClientConfig::default()
    };
    let fenced = StoreClient::with_config(config).unwrap().fenced(&guard);
    let written = within(fenced.put("k", "a")).await.unwrap();
    assert_eq!((written.mark.token, written.mark.sequence), (1, 1));
    within(fenced.append("k", "b")).await.unwrap();
    within(fenced.write(vec![])).await.unwrap();
    let log = store.log();
    assert_eq!(store.sequences(), [1, 2, 3]);
    assert!(log.iter().all(|write| write.token == 1 && write.cluster_id == CLUSTER_ID));
    assert!(log.iter().all(|write| write.resource == "r"));
    assert_eq!(store.value(), "ab");
    within(fenced.delete("k")).await.unwrap();
    assert_eq!(store.value(), "");
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_is_retried_with_the_same_sequence_and_applied_once() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    store.inject_faults([WriteFault::AppliedAnswerLost, WriteFault::AppliedAnswerLost]);
    within(fenced.append("k", "a")).await.unwrap();
    store.inject_faults([WriteFault::NotAppliedOutcomeUnknown, WriteFault::NotApplied]);
    within(fenced.append("k", "b")).await.unwrap();
    assert_eq!(store.sequences(), [1, 1, 1, 2, 2, 2]);
    assert_eq!(store.value(), "ab");

    store.inject_faults([WriteFault::AppliedAnswerLost]);
    let refused = within(fenced.write(vec![Mutation::delete("k").expecting(7)])).await;
    assert_eq!(refused.unwrap_err().reason(), "VERSION_MISMATCH", "every attempt gets this result");
}

#[tokio::test]
async fn a_write_with_a_grant_is_retried_only_if_it_was_definitely_not_applied() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced_by(&guard.grant()).unwrap();
    store.inject_faults([WriteFault::NotApplied, WriteFault::AppliedAnswerLost]);
    assert!(matches!(within(fenced.append("k", "a")).await, Err(Error::Fault(_))));
    assert_eq!(store.sequences(), [0, 0]);
    assert!(store.log().iter().all(|write| write.token == 1 && write.cluster_id == CLUSTER_ID));
}

#[tokio::test]
async fn a_holder_can_write_between_the_stop_notice_and_lease_expiry() {
    let Fixture { client, guard, clock, _cluster, .. } = fixture().await;
    clock.advance(TTL * 95 / 100);
    within(guard.notice()).await;
    within(client.fenced(&guard).put("k", "saved")).await.unwrap();
    assert!(guard.should_stop());
    within(guard.release()).await.unwrap();
}

#[tokio::test]
async fn every_request_carries_the_name_token_cluster_id_and_latest_proof_of_any_lease() {
    for (name, is_own) in
        ["exclusive", "shared", "slot#1"].map(|it| [(it, true), (it, false)]).concat()
    {
        let (cluster, clock) = FakeCluster::start(1).await;
        let client = client(cluster.endpoints(), &clock);
        let request = match name {
            "exclusive" => client.acquire(name),
            "shared" => client.acquire(name).shared(),
            _ => client.acquire("slot").slots(2),
        };
        let guard = within(request.ttl(TTL)).await.unwrap();
        let (store, address) = FakeStore::start().await;
        let client = StoreClient::new(&address).unwrap();
        let (own, first) = (client.fenced(&guard), guard.proof());
        clock.advance(TTL / 3);
        let latest = until("a new proof", || guard.proof().filter(|it| Some(*it) != first)).await;
        let fenced = if is_own { own } else { client.fenced_by(&guard.grant()).unwrap() };
        within(fenced.get("k")).await.unwrap();
        assert_eq!(within(fenced.list("")).await.unwrap().len(), 3, "all pages");
        let mut has_run = false;
        let work = async {
            has_run = true;
            Ok::<_, Error>(())
        };
        let once = within(fenced.once("today", work)).await.is_ok();
        let put = within(fenced.put("k", "a")).await.is_ok();
        assert_eq!([has_run, once, put, !store.log().is_empty()], [name != "shared"; 4], "{name}");
        let mut fences = store.fences();
        fences.dedup();
        let proof = leasehold_api::proof_to_wire(latest);
        assert_eq!(fences, [(name.into(), Some(1), CLUSTER_ID.into(), proof)]);
    }
}

#[tokio::test]
async fn a_write_is_retried_after_a_timeout() {
    let Fixture { store, client, guard, .. } = fixture().await;
    store.inject_faults([WriteFault::AppliedThenSilence]);
    client.fenced(&guard).append("k", "a").await.unwrap();
    assert_eq!((store.sequences(), store.value()), (vec![1, 1], "a".into()));
}

#[tokio::test]
async fn all_handles_of_a_lease_share_one_write_sequence() {
    let Fixture { store, client, address, guard, .. } = fixture().await;
    let again = StoreClient::new(&address).unwrap();
    let handles = [client.fenced(&guard), client.fenced(&guard), again.fenced(&guard)];
    store.inject_faults([WriteFault::AppliedAnswerLost]);
    let mut writers = Vec::new();
    for at in 0..30 {
        let handle = handles[at % 3].clone();
        writers.push(tokio::spawn(async move { handle.append("k", "x").await }));
    }
    for writer in writers {
        within(writer).await.unwrap().unwrap();
    }
    let expected: Vec<u64> = std::iter::once(1).chain(1..=30).collect();
    assert_eq!(store.sequences(), expected);
    assert_eq!(store.value(), "x".repeat(30));

    let (second, address) = FakeStore::start().await;
    within(StoreClient::new(&address).unwrap().fenced(&guard).put("k", "own")).await.unwrap();
    assert_eq!(second.value(), "own", "each store has its own writer");
}

#[tokio::test]
async fn concurrent_writes_are_sent_without_waiting_for_responses() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    store.inject_faults([WriteFault::AnsweredWithNext; 2]);
    let answers = within(join_all(["a", "b", "c"].map(|it| fenced.append("k", it)))).await;
    let sequences: Vec<_> = answers.into_iter().map(|it| it.unwrap().mark.sequence).collect();
    assert_eq!((sequences, store.value()), (vec![1, 2, 3], "abc".into()));
    assert_eq!(store.sequences()[..3], [1, 2, 3]);
}

#[tokio::test]
async fn writes_in_flight_on_a_broken_stream_are_not_reported_as_refused() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    store.inject_faults([WriteFault::AnsweredWithNext, WriteFault::AppliedThenStreamBreaks]);
    let answers = within(join_all(["a", "b", "c"].map(|it| fenced.append("k", it)))).await;
    assert!(matches!(&answers[0], Err(Error::Fault(fault)) if !fault.surely_not_applied()));
    assert!(answers[1].is_ok() && answers[2].is_ok(), "{answers:?}");
    assert_eq!(store.value(), "abc");
}

#[tokio::test]
async fn a_write_is_retried_on_a_new_stream_if_the_bearer_token_of_its_stream_was_removed() {
    let Fixture { store, client, guard, .. } = fixture().await;
    // Without a sequence number, a write is retried only if it was definitely not applied.
    let fenced = client.fenced_by(&guard.grant()).unwrap();
    for fault in [WriteFault::NotAuthenticated, WriteFault::StreamNotAuthenticated] {
        store.inject_faults([fault]);
        within(fenced.append("k", "a")).await.unwrap();
    }
    assert_eq!((store.value(), store.log().len()), ("aa".into(), 4));
    assert!(store.streams() > 2);
}

#[tokio::test]
async fn a_cancelled_write_is_resolved_before_the_next_write_gets_a_sequence_number() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    store.inject_faults([WriteFault::AppliedThenSilence]);
    let dropped = tokio::spawn({
        let fenced = fenced.clone();
        async move { within(fenced.append("k", "a")).await }
    });
    until("the first write", || (store.log().len() == 1).then_some(())).await;
    dropped.abort();
    within(fenced.append("k", "b")).await.unwrap();
    assert_eq!((store.sequences(), store.value()), (vec![1, 1, 2], "ab".into()));
    // A late duplicate of the first attempt.
    let token = FencingToken::new(1).unwrap();
    let late = client.write_with("r", token, 1, vec![Mutation::append("k", "a")]).await;
    let stale = matches!(late, Err(Error::Store(StoreRefusal::StaleSequence { .. })));
    assert!(stale, "{late:?}");
    assert!(guard.check().is_ok(), "a refused sequence is no loss");
    assert_eq!(store.value(), "ab");
}

#[tokio::test]
async fn each_call_whose_token_is_refused_loses_the_lease_and_reports_the_high_water_mark() {
    let reason = LostReason::StaleToken {
        token: 1,
        mark_token: 7,
        mark_sequence: 0,
        is_from_database: false,
    };
    for call in ["put", "get", "list", "once"] {
        let Fixture { store, client, guard, .. } = fixture().await;
        let fenced = client.fenced(&guard);
        store.raise_mark(if call == "once" { 0 } else { 7 });
        let work = async {
            store.raise_mark(7);
            Ok(())
        };
        let error = match call {
            "put" => within(fenced.put("k", "a")).await.err(),
            "get" => within(fenced.get("k")).await.err(),
            "list" => within(fenced.list("")).await.err(),
            _ => within(fenced.once("today", work)).await.err(),
        };
        assert_eq!(
            (&error, guard.check()),
            (&Some(Error::Lost(reason.into())), Err(reason.into())),
            "{call}"
        );
        let error = error.expect("compared above");
        assert_eq!((error.reason(), &*error.metadata()["mark_token"]), ("STALE_TOKEN", "7"));
        assert_eq!(store.value(), "");
    }
}

#[tokio::test]
async fn a_stale_token_error_after_a_lost_response_reports_an_unknown_outcome() {
    let Fixture { store, client, guard, .. } = fixture().await;
    store.inject_faults([WriteFault::AppliedAnswerLostThenOvertaken]);
    match within(client.fenced(&guard).append("k", "a")).await {
        Err(Error::Fault(fault)) => assert!(!fault.surely_not_applied()),
        other => panic!("the write was applied, but the client returned {other:?}"),
    }
    assert_eq!((store.sequences(), store.value()), (vec![1, 1], "a".into()));
    assert!(matches!(guard.check().map_err(|it| it.reason), Err(LostReason::StaleToken { .. })));
}

#[tokio::test]
async fn a_stale_token_error_is_a_refusal_if_no_earlier_attempt_could_have_applied() {
    let Fixture { store, client, guard, .. } = fixture().await;
    store.inject_faults([WriteFault::NotApplied, WriteFault::NotApplied]);
    store.raise_mark(7);
    let stale = Error::Lost(
        LostReason::StaleToken {
            token: 1,
            mark_token: 7,
            mark_sequence: 0,
            is_from_database: false,
        }
        .into(),
    );
    assert_eq!(within(client.fenced(&guard).put("k", "a")).await, Err(stale));
    assert_eq!((store.sequences(), store.value()), (vec![1, 1, 1], String::new()));
}

/// Runs five writes with random faults: under a lease, with explicit sequence numbers, or
/// concurrently. Returns how many had a definite outcome.
async fn run_faulty_writes(seed: u64, request_timeout: std::time::Duration) -> usize {
    const FAULTS: [WriteFault; 9] = [
        WriteFault::AnsweredWithNext,
        WriteFault::AppliedThenStreamBreaks,
        WriteFault::AppliedAnswerLost,
        WriteFault::AppliedAnswerLost,
        WriteFault::NotAppliedOutcomeUnknown,
        WriteFault::NotAppliedOutcomeUnknown,
        WriteFault::NotApplied,
        WriteFault::AppliedAnswerLostThenOvertaken,
        WriteFault::NotAppliedThenOvertaken,
    ];
    let Fixture { store, address, guard, .. } = fixture().await;
    let mut random = fastrand::Rng::with_seed(seed);
    store.inject_faults((0..random.usize(..20)).map(|_| FAULTS[random.usize(..FAULTS.len())]));
    let config =
        ClientConfig { endpoints: vec![address], request_timeout, ..ClientConfig::default() };
    let client = StoreClient::with_config(config).unwrap();
    let fenced = client.fenced(&guard);
    let (mut written, mut refused) = (String::new(), Vec::new());
    let (letters, mut answers) = (["a", "b", "c", "d", "e"], Vec::new());
    if seed % 3 == 2 {
        answers = within(join_all(letters.map(|letter| fenced.append("k", letter)))).await;
    }
    for (sequence, letter) in (1..).zip(letters).skip(answers.len()) {
        let append = vec![Mutation::append("k", letter)];
        answers.push(match seed % 3 {
            0 => within(fenced.write(append)).await,
            _ => within(client.write_with("r", guard.token(), sequence, append)).await,
        });
    }
    for (letter, answer) in letters.into_iter().zip(answers) {
        match answer {
            Ok(_) => written.push_str(letter),
            Err(Error::Fault(fault)) if !fault.surely_not_applied() => {}
            Err(_) => refused.push(letter),
        }
    }
    let value = store.value();
    let in_order = value.as_bytes().windows(2).all(|pair| pair[0] < pair[1]);
    let is_there = |letter: char| value.contains(letter);
    assert!(in_order && written.chars().all(is_there), "{seed}: {written} became {value}");
    assert!(!refused.iter().any(|letter| value.contains(letter)), "{seed}: {refused:?}, {value}");
    written.len() + refused.len()
}

#[tokio::test]
async fn reported_write_outcomes_are_correct_under_random_faults() {
    // Some writes must time out, but not all. A busy machine needs a longer timeout for that.
    for timeout in [60, 600, 6_000].map(ms) {
        let runs = stream::iter(0..200).map(|seed| run_faulty_writes(seed, timeout));
        let definite: usize = runs.buffer_unordered(20).collect::<Vec<_>>().await.into_iter().sum();
        assert!(definite < 1_000, "no outcome was unknown");
        if definite > 0 {
            return;
        }
    }
    panic!("no outcome was definite");
}

#[tokio::test]
async fn writes_are_not_sent_after_the_lease_is_lost() {
    let Fixture { store, client, guard, clock, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    clock.suspend(TTL);
    let lost = Error::Lost(guard.check().unwrap_err());
    assert!(lost.to_string().contains("in time; this process was paused for"), "{lost}");
    assert_eq!((lost.reason(), lost.exit_code()), ("LEASE_LOST", 76));
    assert_eq!(within(fenced.put("k", "a")).await, Err(lost.clone()));
    assert_eq!(within(fenced.get("k")).await, Err(lost.clone()));
    assert_eq!(within(fenced.list("")).await, Err(lost));
    assert!(store.log().is_empty());
}

#[tokio::test]
async fn once_does_not_start_its_work_if_the_lease_is_lost_during_the_read() {
    let Fixture { client, guard, clock, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    let once = || within(fenced.once::<(), Error>("today", async { panic!("the work started") }));
    // `join` polls in order, so the read starts before the suspend.
    let (result, ()) = join(once(), async { clock.suspend(TTL) }).await;
    assert_eq!(lost_reason(result), LostReason::ValidityExpired);
}

#[tokio::test]
async fn once_retries_its_record_even_if_the_lease_was_lost_during_the_work() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    store.inject_faults([WriteFault::NotAppliedOutcomeUnknown]);
    assert_eq!(within(fenced.once("today", guard.abandon())).await, Ok(Some(())));
    assert_eq!(store.value(), "done");
}

#[tokio::test]
async fn dropping_the_guard_stops_writes_immediately() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    drop(guard);
    assert_eq!(within(fenced.put("k", "a")).await, Err(Error::Lost(LostReason::Released.into())));
    assert!(store.log().is_empty());
}

#[tokio::test]
async fn a_write_that_was_not_applied_reports_the_lost_lease() {
    let Fixture { store, client, guard, clock, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    store.inject_faults([WriteFault::NotApplied; 1_000]);
    let writer = tokio::spawn(async move { within(fenced.put("k", "a")).await });
    until("an attempt", || (!store.log().is_empty()).then_some(())).await;
    clock.suspend(TTL);
    assert_eq!(lost_reason(within(writer).await.unwrap()), LostReason::ValidityExpired);
}

#[tokio::test]
async fn an_unknown_write_outcome_stays_unknown_after_the_lease_is_lost() {
    let Fixture { store, client, guard, clock, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    store.inject_faults([WriteFault::NotAppliedOutcomeUnknown; 1_000]);
    let writer = tokio::spawn(async move { within(fenced.put("k", "a")).await });
    until("an attempt", || (!store.log().is_empty()).then_some(())).await;
    clock.suspend(TTL);
    match within(writer).await.unwrap() {
        Err(Error::Fault(fault)) => assert!(!fault.surely_not_applied()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_invalid_write_does_not_consume_a_sequence_number() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    match within(fenced.put("", "a")).await {
        Err(Error::BadField(bad)) => assert_eq!(bad.field, "mutations[0].key"),
        other => panic!("{other:?}"),
    }
    within(fenced.put("k", "a")).await.unwrap();
    assert_eq!(store.sequences(), [1]);
}

#[tokio::test]
async fn a_write_without_a_sequence_is_retried_only_if_it_was_not_applied() {
    let (store, address) = FakeStore::start().await;
    let client = StoreClient::new(&address).unwrap();
    let token = FencingToken::new(5).unwrap();
    let append = || vec![Mutation::append("k", "a")];
    store.inject_faults([WriteFault::NotApplied, WriteFault::ClusterUnavailable]);
    client.write_with("r", token, 0, append()).await.unwrap();
    assert_eq!((store.log().len(), store.streams()), (3, 3), "a fault retires its stream");
    store.inject_faults([WriteFault::Preceded, WriteFault::AppliedAnswerLost]);
    let unknown = client.write_with("r", token, 0, append()).await;
    assert!(matches!(unknown, Err(Error::Fault(_))), "{unknown:?}");
    assert_eq!((store.log().len(), store.value()), (5, "aa".into()));

    store.inject_faults([WriteFault::Preceded, WriteFault::AppliedThenShutdown]);
    let unknown = client.write_with("r", token, 0, append()).await;
    assert!(matches!(unknown, Err(Error::Fault(fault)) if !fault.surely_not_applied()));
    assert_eq!(store.value(), "aaa");
}

#[tokio::test]
async fn a_call_to_an_unreachable_store_fails_within_the_timeout() {
    let config = ClientConfig {
        endpoints: vec!["127.0.0.1:1".into()],
        request_timeout: ms(200),
        ..ClientConfig::default()
    };
    let client = StoreClient::with_config(config).unwrap();
    assert!(matches!(client.status().await, Err(Error::Fault(_))));
}

#[tokio::test]
async fn several_stores_are_used_only_if_they_have_the_same_database() {
    let ((first, one), (second, other)) = (FakeStore::start().await, FakeStore::start().await);
    first.set_database_id(7);
    second.set_database_id(7);
    let endpoints = vec!["127.0.0.1:1".to_owned(), one, other];
    let client = || {
        StoreClient::with_config(ClientConfig {
            endpoints: endpoints.clone(),
            ..ClientConfig::default()
        })
    };
    let token = FencingToken::new(5).unwrap();
    let running = client().unwrap();
    within(running.write_with("r", token, 1, vec![])).await.unwrap();
    let written = [first.log(), second.log()].concat();
    assert_eq!(written.iter().map(|write| write.database_id).collect::<Vec<_>>(), [7]);
    second.set_database_id(8);
    let refused = within(client().unwrap().write_with("r", token, 2, vec![])).await;
    assert_eq!(refused, Err(Error::Store(StoreRefusal::WrongDatabase)));
    assert_eq!(first.log().len() + second.log().len(), 1, "nothing was sent");
    first.set_database_id(8);
    within(running.write_with("r", token, 2, vec![])).await.unwrap();
    let written = [first.log(), second.log()].concat();
    assert!(written.iter().all(|write| write.database_id == 7), "a client keeps its first id");
    // The first address is down, and may still have the old database.
    assert!(within(running.get("r", "k", Some(token))).await.unwrap_err().is_outage());
    assert!(within(running.list("r", "", Some(token))).await.unwrap_err().is_outage());
}

#[tokio::test]
async fn a_client_follows_a_new_database_once_all_stores_have_it() {
    let ((first, one), (second, other)) = (FakeStore::start().await, FakeStore::start().await);
    let set_ids = |ids: [u64; 2]| {
        [&first, &second].iter().zip(ids).for_each(|(store, id)| store.set_database_id(id))
    };
    let config = ClientConfig { endpoints: vec![one, other], ..ClientConfig::default() };
    let (client, token) =
        (StoreClient::with_config(config).unwrap(), FencingToken::new(5).unwrap());
    let read = async || within(client.get("r", "k", Some(token))).await.map(drop);
    for id in [7, 8] {
        set_ids([id, id]);
        assert_eq!(read().await, Ok(()));
    }
    set_ids([9, 10]);
    assert_eq!(read().await, Err(StoreRefusal::WrongDatabase.into()));
}

#[tokio::test]
async fn a_read_without_a_token_is_fenced_while_this_process_has_a_valid_lease() {
    // The name is unique, because all tests share this process.
    const NAME: &str = "read without a token";
    let (cluster, clock) = FakeCluster::start(1).await;
    let lease = client(cluster.endpoints(), &clock).acquire(NAME).ttl(TTL).await.unwrap();
    let (store, address) = FakeStore::start().await;
    let reader = StoreClient::new(&address).unwrap();
    let tokens_of_a_read = async || {
        let before = store.fences().len();
        within(reader.get(NAME, "k", None)).await.unwrap();
        Vec::from_iter(store.fences()[before..].iter().map(|(_, token, ..)| *token))
    };
    assert_eq!(tokens_of_a_read().await, [Some(1)]);
    store.raise_mark(2);
    assert_eq!(tokens_of_a_read().await, [Some(1), None]);
    assert!(lease.check().is_ok());
    clock.suspend(TTL);
    assert_eq!(tokens_of_a_read().await, [None]);
}

#[test]
fn store_config_errors_identify_the_invalid_field() {
    let field = |config| StoreClient::with_config(config).unwrap_err().field.into_owned();
    let good = || ClientConfig { endpoints: vec!["a:1".into()], ..ClientConfig::default() };
    assert_eq!(field(ClientConfig { endpoints: vec!["a".into()], ..good() }), "endpoints[0]");
    assert_eq!(field(ClientConfig { cluster_id: "x".repeat(257), ..good() }), "cluster_id");
    let zero = Duration::ZERO;
    assert_eq!(field(ClientConfig { request_timeout: zero, ..good() }), "request_timeout");
    assert_eq!(field(ClientConfig { connect_timeout: zero, ..good() }), "connect_timeout");
}

#[tokio::test]
async fn once_fails_if_the_work_fails_or_its_record_is_refused() {
    let Fixture { store, client, guard, .. } = fixture().await;
    let fenced = client.fenced(&guard);
    let failed = within(fenced.once::<(), _>("today", async { Err(Error::Closed) })).await;
    assert_eq!((failed, store.log().len()), (Err(Error::Closed), 0));
    store.inject_faults([WriteFault::NotAppliedThenOvertaken]);
    within(fenced.once::<_, Error>("today", async { Ok(()) })).await.unwrap_err();
}

#[tokio::test]
async fn a_page_may_exceed_its_size_limit_by_one_value() {
    let Fixture { client, guard, .. } = fixture().await;
    let entries = within(client.fenced(&guard).list("large")).await.unwrap();
    assert!(entries[2].value.len() > leasehold_types::PAGE_BYTES_MAX);
}

#[tokio::test]
async fn a_write_is_not_authenticated_only_if_every_store_refuses_and_no_attempt_is_in_doubt() {
    let Fixture { store, address, guard, .. } = fixture().await;
    let (other, other_address) = FakeStore::start().await;
    other.reject_credential();
    let put = async |endpoints: [&String; 2]| {
        let config =
            ClientConfig { endpoints: endpoints.map(Clone::clone).into(), ..Default::default() };
        let client = StoreClient::with_config(config).unwrap();
        within(client.write_with("r", guard.token(), 1, vec![Mutation::put("k", "a")])).await
    };
    put([&other_address, &address]).await.unwrap();
    store.inject_faults([WriteFault::AppliedThenSilence]);
    let in_doubt = async {
        until("the write", || (store.log().len() == 2).then_some(())).await;
        store.reject_credential();
    };
    let (result, ()) = join(put([&address, &other_address]), in_doubt).await;
    assert_eq!(result.unwrap_err().reason(), "OUTCOME_UNKNOWN");
    assert_eq!(put([&address, &other_address]).await.unwrap_err().reason(), "NOT_AUTHENTICATED");
}
