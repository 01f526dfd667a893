//! Tests of backups, and of binding a store to another lease cluster.

use std::sync::Arc;

use futures_util::TryStreamExt;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::restore_request::Step;
use leasehold_api::{BACKUP_ENTRIES_MAX, Problem};
use leasehold_clock::MachineClock;
use leasehold_host::{Context, DaemonKind, Monitor};

use super::*;
use crate::pipeline::Pipeline;
use crate::witness::Witness;

fn pipeline(store: &Store) -> (Arc<Pipeline>, Context) {
    let monitor = Monitor::new(DaemonKind::Store, Default::default(), Arc::new(MachineClock));
    // Its task does not run, because backups and restores do not ask the cluster.
    let (witness, _) = Witness::new(store.clone(), Default::default(), Default::default());
    let pipeline = Pipeline::new(store.clone(), witness, Default::default(), monitor);
    let context = pipeline.protection.context(&tonic::Request::new(()));
    (pipeline, context)
}

/// Backs up this store, while `meanwhile` writes to it.
async fn back_up(storage: Storage, meanwhile: Request) -> Vec<pb::BackupResponse> {
    let store = start(storage, 64);
    let (pipeline, context) = pipeline(&store);
    let backup = || pipeline.call(&context, pb::BackupRequest {});
    let parts = backup().await.expect("reads").expect("this engine makes backups");
    let second = backup().await.expect("one client gets half of `backups_max`");
    assert_eq!(backup().await.err().map(|it| it.reason()), Some("QUEUE_FULL"));
    drop(second);
    let Request::Write(meanwhile, ..) = meanwhile else { unreachable!("a write") };
    store.write(meanwhile).await.expect("accepted");
    let parts = parts.try_collect().await.expect("reads");
    store.stop().await.expect("closes");
    parts
}

/// Restores a backup into a new store with this config, and reopens that store.
async fn restore(
    parts: Vec<pb::BackupResponse>,
    floor: u64,
    config: &Config,
) -> Result<Storage, Problem> {
    let (backend, storage) = new_store();
    let store = Store::start(storage, config, Execution::Threads).expect("starts");
    let (pipeline, context) = pipeline(&store);
    let revision = parts[0].status.as_ref().expect("the first part has the status").revision;
    let parts = parts.into_iter().map(|it| Step::Part(pb::RestorePart { entries: it.entries }));
    let steps = [Step::Begin(Default::default())].into_iter().chain(parts);
    for (sequence, step) in
        (1..).zip(steps.chain([Step::Finish(pb::RestoreFinish { floor, revision })]))
    {
        let (cluster_id, step) = ("home".into(), Some(step));
        let request =
            pb::RestoreRequest { restore_id: 7, sequence, cluster_id, database_id: 0, step };
        pipeline.call(&context, request).await?;
    }
    Ok(killed(&backend, &options()))
}

#[tokio::test]
async fn a_restored_store_has_the_values_of_the_backup_and_refuses_all_earlier_tokens() {
    let ((_, mut store), long) = (new_store(), "x".repeat(700_000));
    for (resource, token, key) in [("a", 5, "1"), ("a", 7, "2"), ("b", 6, "1"), ("b", 6, "2")] {
        apply(&mut store, write(resource, token, 0, [put(key, &long)])).expect("accepted");
    }
    // These resources span several backup parts, and the keys that come first have the newest
    // tokens and versions.
    for (resource, token) in (1..=8).flat_map(|token| [("c", token), ("d", token)]) {
        let mut many = write(resource, token, 0, []);
        let Request::Write(CheckedWrite { mutations, .. }, ..) = &mut many else { unreachable!() };
        let key = |number| format!("{}/{number}", 9 - token);
        mutations.extend((0..800).map(|number| put(&key(number), &long[..number % 40])));
        apply(&mut store, many).expect("accepted");
    }
    apply(&mut store, raise("without values", 9)).expect("accepted");
    let before = contents(&store);
    let parts = back_up(store, write("a", 10, 1, [put("later", "lost")])).await;
    assert_eq!(parts.iter().map(|it| it.entries.len()).max(), Some(BACKUP_ENTRIES_MAX));

    let mut store = restore(parts, 11, &Config::default()).await.expect("restores");
    let after = contents(&store);
    assert!(after.values == before.values, "the values differ");
    assert_eq!(after.highest_token, 8);
    for resource in ["a", "without values"] {
        assert_eq!(apply(&mut store, write(resource, 10, 2, [])), below_floor(10, 11));
    }
    let first = apply(&mut store, write("a", 11, 1, [put("2", "new")])).expect("a new token");
    assert!(first.revision > before.revision + (1 << 40), "no version is reused");
    assert_eq!(contents(&store).revision, first.revision, "the next backup must know it");
}

#[tokio::test]
async fn a_restore_refuses_another_configured_cluster_and_invalid_entries() {
    let (_, mut store) = new_store();
    apply(&mut store, write("a", 5, 0, [put("k", "v")])).expect("accepted");
    let parts = back_up(store, write("a", 5, 0, [])).await;
    let away = Config { cluster_id: ClusterId::new("away").ok(), ..Config::default() };
    assert_eq!(restore(parts.clone(), 6, &away).await.expect_err("refused").reason(), "BAD_FIELD");
    let changes: [fn(&mut String, &mut pb::Entry); 6] = [
        |resource, _| resource.clear(),
        |_, entry| entry.key.push('\0'),
        |_, entry| entry.value = vec![0; (1 << 20) + 1].into(),
        |_, entry| entry.token = 0,
        |_, entry| entry.token = 1 << 63,
        |_, entry| entry.version = u64::MAX,
    ];
    for change in changes {
        let mut parts = parts.clone();
        let pb::BackupEntry { resource, entry, .. } = &mut parts[1].entries[0];
        change(resource, entry.as_mut().expect("is set"));
        let refused = restore(parts, 6, &Config::default()).await.expect_err("refused");
        assert_eq!(refused.reason(), "BAD_FIELD");
    }
}

#[test]
fn a_store_bound_to_a_new_cluster_refuses_tokens_from_the_old_cluster() {
    let (backend, mut store) = new_store();
    apply(&mut store, from_cluster("home", write("r", 7, 1, [put("k", "old")]))).expect("accepted");
    apply(&mut store, adopt("new", 100)).expect("accepted");
    apply(&mut store, adopt("new", 100)).expect("a retry changes nothing");
    let late = apply(&mut store, from_cluster("home", write("r", 8, 1, [])));
    assert_eq!(late.expect_err("the lost cluster").reason(), "WRONG_CLUSTER");
    let late = apply(&mut store, write("r", 99, 1, []));
    assert_eq!(late, Err(StoreRefusal::BelowFloor { token: 99, floor: 100 }));
    let mut store = restarted(&backend, store);
    let late = apply(&mut store, write("r", 99, 1, []));
    assert_eq!(late, Err(StoreRefusal::BelowFloor { token: 99, floor: 100 }));
    apply(&mut store, from_cluster("new", write("r", 100, 1, [put("k", "new")])))
        .expect("accepted");
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("new"));
}

#[tokio::test]
async fn restored_resources_count_towards_the_quota_of_their_creator() {
    let (_, mut store) = new_store();
    assert_eq!(usage::create_all(&mut store, 1, 1), 500);
    let parts = back_up(store, write("a", 1, 0, [])).await;
    let mut store = restore(parts, 2, &Config::default()).await.expect("restores");
    assert_eq!(usage::create_all(&mut store, 1, 2), 375, "a quarter had values");
}

#[tokio::test]
async fn a_backup_contains_the_highest_prefix_floor() {
    let (_, mut store) = new_store();
    for request in [prune("b", 30), prune("c", 20)] {
        apply(&mut store, request).expect("accepted");
    }
    let parts = back_up(store, write("a", 1, 0, [])).await;
    assert_eq!(parts[0].status.as_ref().map(|it| it.highest_prefix_floor), Some(30));
}
