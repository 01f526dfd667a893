//! Runs one suite on every engine: the store must give the same responses as the model.

use leasehold_types::CheckedStoreList;
use proptest::prelude::*;
use tokio::runtime::Runtime;

use super::model::{group, later};
use super::*;
use crate::rules::{Counter, CounterChange};

/// Groups of random requests. Each group is queued at once.
fn scenario() -> impl Strategy<Value = Vec<Vec<Request>>> {
    let groups = prop::collection::vec(group(7), 1..14);
    groups.prop_map(|mut groups| {
        for (at, group) in groups.iter_mut().enumerate() {
            group.iter_mut().for_each(|request| *request = later(request, at / 2));
        }
        groups
    })
}

/// Prunes nested prefixes in both orders, and tries old and new tokens after each prune.
fn nested_prunes() -> Vec<Vec<Request>> {
    // The first prune deletes all three resources. The middle one has the highest revision.
    let writes = ["r/0", "r/1", "r/1", "r/2"].map(|resource| write(resource, 1, 0, []));
    let mut groups = vec![writes.to_vec()];
    for (prefix, floor) in [("r/", 2), ("r/1", 7), ("r", 4), ("r", 3), ("", 5), ("r/", 6)] {
        let probes = (1..=7).flat_map(|token| {
            ["r", "r/1", "r/2", "s"].map(|resource| write(resource, token, 0, []))
        });
        groups.extend([vec![prune(prefix, floor)], probes.collect()]);
    }
    groups
}

/// Puts, appends and deletes of lengths around the sizes of pieces, on keys with a common prefix.
fn long_values(seed: u64) -> Vec<Vec<Request>> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut change = || {
        let length = [0, 1, 100, 1_535, 1_536, 1_537, 3_073, 20_000][random.usize(..8)];
        let text = String::from_iter(std::iter::repeat_with(|| random.alphabetic()).take(length));
        let (key, resource) = (["k", "kk"][random.usize(..2)], ["r", "r/1"][random.usize(..2)]);
        let mutation = match random.u8(..12) {
            0 => delete(key),
            1 => put(key, &text),
            _ => append(key, &text),
        };
        write(resource, 1, 0, [mutation])
    };
    (0..40).map(|at| (0..=at % 3).map(|_| change()).collect()).collect()
}

/// Several `stores` must share a database. Each group goes to one of them, so that their caches are
/// sometimes out of date.
async fn assert_matches_model(stores: &[Store], scenario: Vec<Vec<Request>>) {
    let (mut model, mut random) = (Model::new(), fastrand::Rng::with_seed(scenario.len() as u64));
    // As in the store, a request that moves a floor shares no transaction with others.
    let is_alone = |it: &Request| {
        matches!(it, Request::Adopt { .. } | Request::LowerFloor(_) | Request::Prune(..))
    };
    for group in scenario.iter().flat_map(|it| it.chunk_by(|a, b| !is_alone(a) && !is_alone(b))) {
        let (store, stream) = (&stores[random.usize(..stores.len())], std::sync::Arc::default());
        if let [step] = group
            && is_alone(step)
        {
            let expected = model.apply(step).map_err(leasehold_api::Problem::from);
            let answer = store.engine.apply(Source::NODE, step.clone()).await;
            assert_eq!(answer.map(RequestResult::into_write), expected);
            continue;
        }
        let mut pending = Vec::new();
        for request in group {
            let queued = store.engine.enqueue(Source::NODE, request.clone(), &stream).await;
            pending.push(queued.expect("has room"));
        }
        for (request, pending) in group.iter().zip(pending) {
            let answer = pending.outcome().await.map(RequestResult::into_write);
            let expected = model.apply(request).map_err(leasehold_api::Problem::from);
            assert_eq!(answer, expected, "{request:?} in {scenario:?}");
        }
    }
    let (store, expected, mut values) = (&stores[0], model.contents(), Vec::new());
    for resource in ["r", "r/1", "s"] {
        let mut after = None;
        loop {
            let ask = CheckedStoreList {
                resource: ResourceName::new(resource).expect("a good name"),
                prefix: String::new(),
                page_size: 2,
                after,
                token: None,
                cluster_id: None,
            };
            let read = store.list(ask).await.expect("reads");
            let stored = expected.marks.iter().find(|row| row.0 == resource);
            let stored = stored.map_or(Mark::NONE, |row| mark(row.1, row.2));
            assert_eq!(read.mark, stored, "{resource} after {scenario:?}");
            after = read.entries.last().map(|entry| entry.key.clone());
            values.extend(read.entries.into_iter().map(|entry| {
                (resource.to_owned(), entry.key, entry.version, entry.token, entry.value.to_vec())
            }));
            if !read.more {
                break;
            }
        }
    }
    assert_eq!(values, expected.values, "after {scenario:?}");
    let counters = store.counters().await.expect("reads");
    assert_eq!(counters.resources, expected.marks.len() as u64);
    // PostgreSQL computes these from the high-water marks that are left.
    if !scenario.iter().flatten().any(|request| matches!(request, Request::Prune(..))) {
        let counted = (counters.revision, counters.highest_token);
        assert_eq!(counted, (expected.revision, expected.highest_token));
    }
}

/// Takes the counter through a step, a lost race, an accepted loss and an unbinding.
async fn assert_counter_changes_by_compare_and_swap(store: &Store) {
    let apply = async |request| store.engine.apply(Source::NODE, request).await;
    let observe = async || store.engine.observe().await.expect("reads");
    let change = async |from, to, skips_revisions| {
        let cluster_id = ClusterId::new("home").expect("a good id");
        apply(Request::Counter(CounterChange { cluster_id, from, to, skips_revisions })).await
    };
    let revision =
        async || apply(write("r", 1, 0, [put("k", "v")])).await.map(|it| it.into_write().revision);
    let first = observe().await.counter;
    let [second, third] = [1, 2].map(|count| Counter { count, value: u64::MAX - count, ..first });
    assert_eq!(revision().await, Ok(1));
    change(first, Some(second), false).await.expect("the counter is as expected");
    for to in [Some(third), None] {
        assert_eq!(change(first, to, false).await, Err(StoreRefusal::WrongDatabase.into()));
    }
    assert_eq!((observe().await.counter, revision().await), (second, Ok(2)));
    change(second, Some(third), true).await.expect("the counter is as expected");
    assert!(revision().await.expect("writes") > 1 << 40, "lost versions are not used again");
    assert_eq!(store.counters().await.expect("reads").keys, 1, "the counter is no key");
    change(third, None, false).await.expect("the counter is as expected");
    assert_eq!(revision().await, Err(StoreRefusal::Unbound.into()));
}

#[tokio::test]
async fn the_counter_changes_only_by_compare_and_swap() {
    let store = start(new_store().1, 100);
    assert_counter_changes_by_compare_and_swap(&store).await;
    store.stop().await.expect("closes");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn the_embedded_engine_matches_the_model(scenario in scenario()) {
        let (_, storage) = new_store();
        Runtime::new().expect("starts").block_on(async {
            let store = start(storage, 100);
            assert_matches_model(std::slice::from_ref(&store), scenario).await;
            store.stop().await.expect("closes");
        });
    }
}

#[tokio::test]
async fn nested_prunes_keep_the_highest_floor_and_revision() {
    let store = start(new_store().1, 100);
    assert_matches_model(std::slice::from_ref(&store), nested_prunes()).await;
    store.stop().await.expect("closes");
}

mod postgres {
    use super::*;
    use crate::engine::PostgresConfig;

    /// The test database, which `tests/system/postgresql` creates. The tests wipe it.
    fn database() -> PostgresConfig {
        let url = std::env::var("LEASEHOLD_TEST_POSTGRES")
            .expect("LEASEHOLD_TEST_POSTGRES is the URL of a database for tests");
        PostgresConfig { url: Some(url), allow_unreplicated: true, ca: None }
    }

    async fn empty(database: &PostgresConfig) {
        let url = database.url.as_deref().expect("is set");
        let connected = tokio_postgres::connect(url, tokio_postgres::NoTls).await;
        let (client, connection) = connected.expect("connects");
        tokio::spawn(connection);
        let done = client.batch_execute(
            "truncate leasehold.mark, leasehold.value, leasehold.prefix_floor;
             update leasehold.store set cluster_id = 'home', resets = 0, first_revision = 0;
             delete from leasehold.binding;
             insert into leasehold.binding
               select tables, timeline, pg_current_xact_id()::xid from leasehold.location;
             select setval('leasehold.floor', 0)",
        );
        done.await.expect("is empty");
    }

    /// The tests share the database.
    static DATABASE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

    impl restore::Database for PostgresConfig {
        async fn open(&mut self, _: u64) -> Store {
            Store::connect(self, &Config::default()).await.expect("connects")
        }
    }

    #[test]
    #[ignore = "needs PostgreSQL: tests/run.py postgresql"]
    fn the_postgresql_engine_serves_a_whole_backup_or_nothing() {
        let _guard = DATABASE.lock();
        restore::check_restores(40, async || {
            empty(&database()).await;
            database()
        });
    }

    fn run(check: impl AsyncFnOnce(&[Store])) {
        let _guard = DATABASE.lock();
        Runtime::new().expect("starts").block_on(async {
            let database = database();
            empty(&database).await;
            let connect =
                async || Store::connect(&database, &Config::default()).await.expect("connects");
            let stores = [connect().await, connect().await];
            check(&stores).await;
            for store in stores {
                store.stop().await.expect("stops");
            }
        });
    }

    #[test]
    #[ignore = "needs PostgreSQL: tests/run.py postgresql"]
    fn nested_prunes_match_the_model() {
        run(async |stores| assert_matches_model(stores, nested_prunes()).await);
    }

    #[test]
    #[ignore = "needs PostgreSQL: tests/run.py postgresql"]
    fn long_values_match_the_model() {
        for seed in 0..8 {
            run(async |stores| assert_matches_model(stores, long_values(seed)).await);
        }
    }

    #[test]
    #[ignore = "needs PostgreSQL: tests/run.py postgresql"]
    fn the_counter_changes_only_by_compare_and_swap() {
        run(async |stores| assert_counter_changes_by_compare_and_swap(&stores[0]).await);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]

        #[test]
        #[ignore = "needs PostgreSQL: tests/run.py postgresql"]
        fn the_postgresql_engine_matches_the_model(scenario in scenario()) {
            run(async |stores| assert_matches_model(stores, scenario).await);
        }
    }
}
