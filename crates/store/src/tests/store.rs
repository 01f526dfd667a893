//! Tests of the store's queue, group commits and shutdown.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_types::{Caller, CheckedStoreList, Fault, Source};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use super::*;
use crate::engine::queue::StreamState;
use crate::rules::Page;

/// A timeout that is far longer than any step of these tests.
const TIMEOUT: Duration = Duration::from_secs(30);

fn store(queue_max: usize) -> (Backend, Store) {
    let (backend, storage) = new_store();
    let store = start(storage, queue_max);
    (backend, store)
}

fn checked<const N: usize>(
    resource: &str,
    token: u64,
    sequence: u64,
    mutations: [CheckedMutation; N],
) -> CheckedWrite {
    match write(resource, token, sequence, mutations) {
        Request::Write(write, ..) => write,
        _ => unreachable!("it was made a write"),
    }
}

async fn get(
    store: &Store,
    resource: &str,
    key: &str,
    token: Option<u64>,
) -> Result<Page, Problem> {
    Ok(store.read(Source::NODE, query(resource, key, token), |_| async { Ok(()) }).await?.0)
}

async fn commits(store: &Store) -> u64 {
    store.counters().await.expect("reads").commits
}

/// Starts writes until one is refused because the queue is full. The caller must have called `hold`
/// on the disk.
async fn fill(store: &Store) -> JoinSet<Result<WriteResult, Problem>> {
    let mut waiting = JoinSet::new();
    for number in 1.. {
        let (store, resource) = (store.clone(), format!("r{number}"));
        waiting.spawn(async move { store.write(checked(&resource, 1, 1, [])).await });
        // Queued writes do not return while the disk is held, so any write that returns was
        // refused.
        let returned = timeout(Duration::from_millis(20), waiting.join_next()).await;
        if let Ok(Some(refused)) = returned {
            let refused = refused.expect("does not panic").expect_err("there is no room");
            assert_eq!(
                refused,
                Problem::Fault(leasehold_limits::table::STORE_QUEUE.with(4).share().exceeded())
            );
            return waiting;
        }
        assert!(number < 1_000, "the queue never fills up");
    }
    unreachable!("the numbers have no end")
}

#[tokio::test]
async fn a_full_queue_refuses_new_writes_immediately_and_applies_queued_writes() {
    let (backend, store) = store(4);
    backend.hold();
    let mut waiting = fill(&store).await;
    assert!(waiting.len() >= 2, "half of the queue is for one caller");
    let stream = Arc::default();
    let queued_write = store.engine.enqueue(Source::NODE, write("r", 1, 1, []), &stream);
    let pending = timeout(TIMEOUT, queued_write).await;
    let pending = pending.expect("streams have room of their own").expect("has a place");
    backend.release();
    let queued = waiting.len() as u64;
    while let Some(written) = waiting.join_next().await {
        written.expect("does not panic").expect("had its place in the queue");
    }
    pending.outcome().await.expect("had its place in the queue");
    assert_eq!(store.counters().await.expect("reads").revision, queued + 1);
    store.stop().await.expect("closes");
}

#[tokio::test]
async fn writes_queued_during_an_fsync_share_the_next_commit() {
    let (backend, store) = store(1_000);
    let stream = Arc::default();
    let before = commits(&store).await;
    backend.hold();
    let mut pending = Vec::new();
    for sequence in 1..=50 {
        let write = write("r", 1, sequence, [append("k", "x")]);
        pending.push(store.engine.enqueue(Source::NODE, write, &stream).await);
    }
    backend.release();
    for (at, pending) in (1..).zip(pending) {
        let written = pending.expect("has room").outcome().await.expect("accepted");
        assert_eq!(written.into_write().revision, at, "in the order they were queued");
    }
    let made = commits(&store).await - before;
    assert!((1..=2).contains(&made), "fifty writes made {made} commits");
    store.stop().await.expect("closes");
}

#[tokio::test]
async fn a_fenced_read_does_not_hold_a_permit_while_it_waits_for_fsync() {
    let (backend, store) = store(100);
    let (permits, (entered, mut count)) = (Semaphore::new(1), watch::channel(0));
    let enter = |_| async {
        let permit = permits.acquire().await.expect("open");
        entered.send_modify(|count| *count += 1);
        Ok(permit)
    };
    let read = async |number: u64| {
        let query = query(&format!("r{number}"), "k", Some(1));
        drop(store.read(Source::NODE, query, enter).await.expect("accepted"));
    };
    backend.hold();
    let release = async {
        let all_entered = timeout(TIMEOUT, count.wait_for(|count| *count >= 3)).await.is_ok();
        backend.release();
        all_entered
    };
    assert!(tokio::join!(release, read(1), read(2), read(3)).0);
    store.stop().await.expect("closes");
}

#[tokio::test]
async fn shutdown_drains_the_queue_and_refuses_new_requests() {
    let (backend, store) = store(100);
    let stream = Arc::default();
    backend.hold();
    let mut pending = Vec::new();
    for sequence in 1..=3 {
        let write = write("r", 1, sequence, [append("k", "x")]);
        pending.push(store.engine.enqueue(Source::NODE, write, &stream).await);
    }
    let stop = tokio::spawn({
        let store = store.clone();
        async move { store.stop().await }
    });
    backend.release();
    for pending in pending {
        pending.expect("has room").outcome().await.expect("accepted");
    }
    stop.await.expect("does not panic").expect("closes");
    let gone = Problem::Fault(Fault::ShuttingDown);
    assert_eq!(store.write(checked("r", 1, 4, [])).await, Err(gone.clone()));
    assert_eq!(
        store.engine.enqueue(Source::NODE, write("r", 1, 4, []), &stream).await.map(drop),
        Err(Fault::ShuttingDown.into())
    );
    assert_eq!(get(&store, "r", "k", None).await, Err(gone.clone()));
    assert_eq!(get(&store, "r", "k", Some(1)).await, Err(gone));
    let store = open(&backend, &options()).expect("opens again");
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("xxx"));
}

#[tokio::test]
async fn after_a_disk_failure_every_request_reports_it() {
    let (backend, store) = store(100);
    store.write(checked("r", 1, 1, [put("k", "v")])).await.expect("accepted");
    assert_eq!(store.health.check(), Ok(()));
    backend.fail_at(backend.syncs() + 1);
    let is_storage =
        |problem: &Problem| matches!(problem, Problem::Fault(Fault::StorageFailed { .. }));
    for sequence in 2..5 {
        let answer = store.write(checked("r", 1, sequence, [])).await.expect_err("the disk died");
        assert!(is_storage(&answer), "{answer}");
    }
    let answer = get(&store, "r", "k", None).await.expect_err("the disk died");
    assert!(is_storage(&answer), "{answer}");
    let why = timeout(TIMEOUT, store.failed()).await.expect("it has failed");
    assert!(why.contains("the power is cut"), "{why}");
    store.stop().await.expect_err("says how it ended");
}

/// Queues a write as a call, or on a stream.
async fn queue_write(
    store: &Store,
    source: Source,
    stream: Option<&Arc<StreamState>>,
    request: Request,
) -> JoinHandle<Result<RequestResult, Problem>> {
    let engine = store.engine.clone();
    let queued = match stream {
        Some(stream) => {
            tokio::spawn(engine.enqueue(source, request, stream).await.expect("has room").outcome())
        }
        None => tokio::spawn(async move { engine.apply(source, request).await }),
    };
    tokio::task::yield_now().await;
    queued
}

/// Queues sixty large writes on twenty connections, then thirty small ones on one. Returns how many
/// large ones were served before the last small one.
async fn served_before(honest: Source, large_on_streams: bool, small_on_stream: bool) -> u64 {
    let (backend, store) = store(1_000);
    backend.hold();
    let (value, mut writes) = ("x".repeat(100_000), Vec::new());
    for number in 0..60 {
        let source = Source { caller: Caller::from_number(1), connection: number % 20 };
        let large = write("flood", 1, 0, [put(&number.to_string(), &value), put("k", &value)]);
        let stream = large_on_streams.then(Arc::default);
        writes.push(queue_write(&store, source, stream.as_ref(), large).await);
    }
    let stream = small_on_stream.then(Arc::default);
    for _ in 0..30 {
        writes.push(queue_write(&store, honest, stream.as_ref(), write("flood", 1, 0, [])).await);
    }
    backend.release();
    let mut last = 0;
    for written in writes {
        last = written.await.expect("does not panic").expect("accepted").into_write().revision;
    }
    store.stop().await.expect("closes");
    last - 30
}

#[tokio::test]
async fn queued_large_writes_do_not_delay_small_writes_past_the_next_commit() {
    for (caller, ways) in [1, 2].into_iter().flat_map(|caller| (0..4).map(move |n| (caller, n))) {
        let honest = Source { caller: Caller::from_number(caller), connection: 99 };
        let before = served_before(honest, ways & 1 != 0, ways & 2 != 0).await;
        // Only two groups of large writes may come first: those in the commit that was running, and
        // those in the commit of the small writes.
        assert!(before < 10, "{before} of 60 large writes came first in case {ways}");
    }
}

#[tokio::test]
async fn large_and_small_writes_of_a_stream_keep_their_order() {
    let (_backend, store) = store(1_000);
    let (stream, value, mut pending) = (Arc::default(), "x".repeat(300_000), Vec::new());
    for sequence in 1..=60 {
        let value = if sequence % 10 < 6 { "x" } else { &value };
        let write = write("r", 1, sequence, [put("k", value)]);
        pending.push(store.engine.enqueue(Source::NODE, write, &stream).await.expect("has room"));
    }
    for (at, pending) in (1..).zip(pending) {
        assert_eq!(pending.outcome().await.expect("accepted").into_write().revision, at);
    }
    store.stop().await.expect("closes");
}

#[tokio::test]
async fn a_queued_write_is_applied_even_if_its_call_is_cancelled() {
    let (backend, store) = store(100);
    backend.hold();
    let mut write = Box::pin(store.write(checked("r", 1, 1, [put("k", "v")])));
    assert!(timeout(Duration::from_millis(20), &mut write).await.is_err(), "the disk is held");
    drop(write);
    backend.release();
    store.stop().await.expect("closes");
    let store = open(&backend, &options()).expect("opens again");
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("v"));
}

#[tokio::test]
async fn only_the_first_read_with_a_new_token_needs_an_fsync() {
    let (backend, store) = store(100);
    store.write(checked("r", 5, 1, [put("k", "v")])).await.expect("accepted");
    let read = get(&store, "r", "k", Some(7)).await.expect("is the newest");
    assert_eq!(read.mark, mark(7, 0));
    assert_eq!((read.entries[0].version, read.entries[0].token), (1, 5));
    let stale = store.write(checked("r", 5, 2, [])).await.expect_err("the mark is at token 7");
    assert_eq!(Problem::from(stale_token(5, 7, 0).expect_err("a refusal")), stale);
    backend.hold();
    let read = timeout(TIMEOUT, get(&store, "r", "nothing", Some(7))).await;
    read.expect("waits for no sync").expect("is the newest");
    let stale = get(&store, "r", "k", Some(6)).await.expect_err("the mark is at token 7");
    assert_eq!(Problem::from(stale_token(6, 7, 0).expect_err("a refusal")), stale);
    backend.release();
    let untold = get(&store, "r", "k", None).await.expect("asks for nothing");
    assert_eq!(untold.mark, mark(7, 0));
    store.stop().await.expect("closes");
}

#[tokio::test]
async fn a_read_below_a_floor_is_refused_even_if_its_token_equals_the_high_water_mark() {
    for raise_floor in [prune("r", 9), adopt("home", 9)] {
        let (_, store) = store(100);
        store.write(checked("r", 5, 1, [put("k", "v")])).await.expect("accepted");
        store.apply(Source::NODE, raise_floor).await.expect("accepted");
        let refusal = StoreRefusal::BelowFloor { token: 5, floor: 9 };
        assert_eq!(get(&store, "r", "k", Some(5)).await, Err(refusal.into()));
        store.stop().await.expect("closes");
    }
}

async fn page(store: &Store, prefix: &str, page_size: usize, after: Option<&str>) -> Page {
    let ask = CheckedStoreList {
        resource: ResourceName::new("r").expect("a good name"),
        prefix: prefix.to_owned(),
        page_size,
        after: after.map(str::to_owned),
        token: None,
        cluster_id: None,
    };
    store.list(ask).await.expect("reads")
}

fn keys(page: &Page) -> Vec<&str> {
    page.entries.iter().map(|entry| entry.key.as_str()).collect()
}

#[tokio::test]
async fn list_pages_are_sorted_and_limited_to_the_resource_and_prefix() {
    let (_, store) = store(100);
    let own = ["a", "a/1", "a/10", "a/2", "a0", "b", "ba", "ä"];
    store.write(checked("r", 1, 1, own.map(|key| put(key, key)))).await.expect("accepted");
    for other in ["q", "r/", "r0", "s"] {
        store.write(checked(other, 1, 1, [put("a/3", "other")])).await.expect("accepted");
    }
    let texts = || own.into_iter().chain(["", "a/", "c", "ää"]);
    for prefix in texts() {
        for after in texts().map(Some).chain([None]) {
            let is_wanted = |key: &&str| key.starts_with(prefix) && Some(*key) > after;
            let rest: Vec<&str> = own.into_iter().filter(is_wanted).collect();
            for size in [1, 2, 100] {
                let found = page(&store, prefix, size, after).await;
                let expected = (rest[..size.min(rest.len())].to_vec(), rest.len() > size);
                assert_eq!((keys(&found), found.more), expected, "{prefix:?} after {after:?}");
            }
        }
    }
    store.stop().await.expect("closes");
}

#[tokio::test]
async fn get_matches_only_the_exact_key() {
    let (_, store) = store(100);
    let own = ["a", "a ", "a/1", "b"];
    store.write(checked("r", 1, 1, own.map(|key| put(key, key)))).await.expect("accepted");
    for key in own.into_iter().chain(["0", "a/", "a/10", "c"]) {
        let found = get(&store, "r", key, None).await.expect("reads");
        assert_eq!(keys(&found), Vec::from_iter(own.contains(&key).then_some(key)));
    }
}

#[tokio::test]
async fn a_list_page_is_truncated_to_fit_the_message_size_limit() {
    let (_, store) = store(100);
    let value = "x".repeat(leasehold_types::VALUE_BYTES_MAX - 1);
    for number in 0..4 {
        let one = [put(&number.to_string(), &value)];
        store.write(checked("r", 1, 0, one)).await.expect("accepted");
    }
    let first = page(&store, "", 1_000, None).await;
    assert_eq!((keys(&first), first.more), (vec!["0", "1", "2"], true));
    let second = page(&store, "", 1_000, Some("2")).await;
    assert_eq!((keys(&second), second.more), (vec!["3"], false));
    store.stop().await.expect("closes");
}
