//! Tests of backups, and of binding a store to another lease cluster.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use futures_util::TryStreamExt;
use leasehold_api::pb::store::v1 as pb;
use leasehold_clock::MachineClock;
use leasehold_host::{DaemonKind, Monitor};
use leasehold_types::with_causes;

use super::*;
use crate::backup_file::{HEAD, encode_backup_part};
use crate::engine::redb::restore::{RestoreError, RestoreOptions};
use crate::offline::restore;
use crate::pipeline::Pipeline;

fn config(dir: &Path) -> Config {
    Config { data_dir: dir.to_owned(), ..Config::default() }
}

fn opened(dir: &Path) -> Storage {
    open_directory(dir, &options()).expect("opens")
}

/// Backs up this store to a file, while `meanwhile` writes to it.
async fn back_up(storage: Storage, file: &Path, meanwhile: Request) {
    let store = start(storage, 64);
    let monitor = Monitor::new(DaemonKind::Store, Default::default(), Arc::new(MachineClock));
    let pipeline = Pipeline::new(store.clone(), Default::default(), monitor);
    let context = pipeline.protection.context(&tonic::Request::new(()));
    let parts = pipeline.call(&context, pb::BackupRequest {}).await;
    let parts = parts.expect("reads").expect("this engine makes backups");
    let backup = || pipeline.call(&context, pb::BackupRequest {});
    let second = backup().await.expect("one client gets half of `backups_max`");
    assert_eq!(backup().await.err().map(|it| it.reason()), Some("QUEUE_FULL"));
    drop(second);
    let Request::Write(meanwhile) = meanwhile else { unreachable!("a write") };
    store.write(meanwhile).await.expect("accepted");
    let parts: Vec<_> = parts.try_collect().await.expect("reads");
    assert!(parts.len() > 2, "the test has values for several parts");
    save(&parts, file);
    store.stop().await.expect("closes");
}

fn save(parts: &[pb::BackupResponse], file: &Path) {
    let parts: Vec<_> = parts.iter().map(encode_backup_part).collect();
    fs::write(file, [HEAD, &parts.concat()].concat()).expect("writes");
}

fn input(file: &Path) -> fs::File {
    fs::File::open(file).expect("opens")
}

#[test]
fn restore_respects_the_backup_tokens_floors_and_revision_and_the_cluster_id() {
    let dir = tempfile::tempdir().expect("a directory for the test");
    let (file, revision) = (dir.path().join("backup"), 1 << 60);
    let [home, away] = ["home", "away"].map(|id| ClusterId::new(id).ok());
    // The highest token and the floors of the old store, and the smallest floor of the new one.
    for (highest_token, floor, highest_prefix_floor, least) in
        [(9, 5, 0, 10), (9, 20, 7, 20), (9, 5, 30, 30)]
    {
        let new =
            Config { cluster_id: home.clone(), ..config(&dir.path().join(least.to_string())) };
        let save_with = |keys| {
            let end = pb::StatusResponse {
                highest_token,
                floor,
                highest_prefix_floor,
                revision,
                keys,
                ..Default::default()
            };
            save(&[pb::BackupResponse { entries: Vec::new(), end: Some(end) }], &file);
        };
        let refusal = |floor, cluster: &Option<ClusterId>| {
            restore(&new, &mut input(&file), above(floor, cluster.as_ref())).expect_err("refused")
        };
        save_with(1);
        assert!(matches!(refusal(least, &home), RestoreError::Backup { .. }), "a key is missing");
        save_with(0);
        assert!(matches!(refusal(least - 1, &home), RestoreError::Floor { .. }));
        assert!(matches!(
            refusal(least, &away),
            RestoreError::Open(OpenError::WrongCluster { .. })
        ));
        restore(&new, &mut input(&file), above(least, home.as_ref())).expect("restores");

        // The old store may have had this resource, so its versions must not be reused.
        let mut store = opened(&new.data_dir);
        assert_eq!(contents(&store).highest_token, highest_token);
        let first = apply(&mut store, write("r", least, 1, [put("k", "v")])).expect("accepted");
        assert!(first.revision > revision + (1 << 40), "{first:?}");
        assert_eq!(contents(&store).revision, first.revision, "the next backup must know it");
        store.close().expect("closes");
        fs::write(new.data_dir.join("store.redb"), "damaged").expect("writes");
        assert!(matches!(refusal(least, &home), RestoreError::NotEmpty { .. }));
    }
}

fn above(floor: u64, cluster_id: Option<&ClusterId>) -> RestoreOptions<'_> {
    RestoreOptions { floor: token(floor), cluster_id, lowers_mistyped: false }
}

#[tokio::test]
async fn a_restore_lowers_mistyped_tokens_only_with_a_confirmation() {
    let dir = tempfile::tempdir().expect("a directory for the test");
    let [old, file, new] = ["old", "backup", "new"].map(|name| dir.path().join(name));
    let mut store = opened(&old);
    let long = "x".repeat(700_000);
    for (resource, token) in [("honest", 5), ("mistyped", 5_000), ("other", 5)] {
        apply(&mut store, write(resource, token, 0, [put("k", &long)])).expect("accepted");
    }
    apply(&mut store, prune("other/", 6_000)).expect("accepted");
    back_up(store, &file, write("honest", 6, 0, [])).await;
    let refused = restore(&config(&new), &mut input(&file), above(9, None)).expect_err("too low");
    assert!(refused.to_string().contains("--mistyped"), "{refused}");

    let options = RestoreOptions { lowers_mistyped: true, ..above(9, None) };
    assert_eq!(restore(&config(&new), &mut input(&file), options).expect("restores"), 3);
    assert_eq!(crate::verify(&config(&new)).expect("is consistent").highest_token, 8);
    let mut store = opened(&new);
    let tokens = Vec::from_iter(contents(&store).values.iter().map(|value| value.3));
    assert_eq!(tokens, [5, 8, 5]);
    for resource in ["honest", "mistyped", "other/a"] {
        let below = StoreRefusal::BelowFloor { token: 8, floor: 9 };
        assert_eq!(apply(&mut store, raise(resource, 8)), Err(below));
        apply(&mut store, raise(resource, 9)).expect("a new token");
    }
}

#[tokio::test]
async fn a_restored_store_has_the_values_of_the_backup_and_refuses_all_earlier_tokens() {
    let dir = tempfile::tempdir().expect("a directory for the test");
    let (old, file, new) =
        (dir.path().join("old"), dir.path().join("backup"), dir.path().join("new"));
    let mut store = opened(&old);
    let long = "x".repeat(700_000);
    for (resource, token, key) in [("a", 5, "1"), ("a", 7, "2"), ("b", 6, "1"), ("b", 6, "2")] {
        apply(&mut store, write(resource, token, 0, [put(key, &long)])).expect("accepted");
    }
    // These resources span several backup parts, and the keys that come first have the newest
    // tokens and versions.
    for (resource, token) in (1..=8).flat_map(|token| [("c", token), ("d", token)]) {
        let mut many = write(resource, token, 0, []);
        let Request::Write(CheckedWrite { mutations, .. }) = &mut many else { unreachable!() };
        let key = |number| format!("{}/{number}", 9 - token);
        mutations.extend((0..800).map(|number| put(&key(number), &long[..number % 400])));
        apply(&mut store, many).expect("accepted");
    }
    apply(&mut store, raise("without values", 9)).expect("accepted");
    let before = contents(&store);
    back_up(store, &file, write("a", 10, 1, [put("later", "lost")])).await;

    let cluster = ClusterId::new("home").expect("a good id");
    let low = restore(&config(&new), &mut input(&file), above(9, None))
        .expect_err("the backup has token 9");
    assert!(matches!(low, RestoreError::Floor { highest: 9, .. }), "{low}");
    let keys =
        restore(&config(&new), &mut input(&file), above(11, Some(&cluster))).expect("restores");
    assert_eq!(keys, before.values.len() as u64);
    crate::verify(&config(&new)).expect("is consistent");
    let twice =
        restore(&config(&new), &mut input(&file), above(11, None)).expect_err("there is one");
    assert!(matches!(twice, RestoreError::NotEmpty { .. }), "{twice}");

    let mut store = opened(&new);
    let after = contents(&store);
    assert!(after.values == before.values, "the values differ");
    assert!(after.revision > before.revision + 1, "no version is reused");
    assert_eq!(after.cluster_id, Some(cluster));
    for resource in ["a", "without values"] {
        let refused = apply(&mut store, write(resource, 10, 2, []));
        assert_eq!(refused, Err(StoreRefusal::BelowFloor { token: 10, floor: 11 }));
    }
    apply(&mut store, write("a", 11, 1, [put("2", "new")])).expect("a new token");
    store.close().expect("closes");
    crate::verify(&config(&new)).expect("is consistent");

    // Restores into a directory in which a supervisor has already started an unbound store.
    let again = dir.path().join("again");
    drop(crate::engine::redb::open::open_directory(&again, &options()).expect("opens"));
    restore(&config(&again), &mut input(&file), above(11, None)).expect("restores");
    assert_eq!(crate::verify(&config(&again)).expect("is well").cluster_id, after.cluster_id);
    assert_ne!(contents(&opened(&again)).revision, after.revision, "two restores share versions");
}

#[tokio::test]
async fn a_damaged_truncated_or_foreign_backup_is_refused_and_leaves_the_store_unbound() {
    let dir = tempfile::tempdir().expect("a directory for the test");
    let (old, file, new) =
        (dir.path().join("old"), dir.path().join("backup"), dir.path().join("new"));
    let mut store = opened(&old);
    for key in ["1", "2", "3", "4"] {
        let value = key.repeat(600_000);
        apply(&mut store, write("a", 5, 0, [put(key, &value)])).expect("accepted");
    }
    back_up(store, &file, write("a", 6, 0, [])).await;
    let whole = fs::read(&file).expect("is there");
    let flipped = |at: usize| {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        bytes
    };
    let cases = [
        (Vec::new(), "not made by `leasehold data backup`"),
        (flipped(3), "not made by `leasehold data backup`"),
        (flipped(1_000_000), "is damaged in or after byte 24"),
        (flipped(whole.len() - 1), "is damaged"),
        (whole[..whole.len() - 1].to_vec(), "ends too early"),
        (whole[..100_000].to_vec(), "ends too early"),
    ];
    for (bytes, why) in cases {
        fs::write(&file, bytes).expect("writes");
        let refused = restore(&config(&new), &mut input(&file), above(9, None)).expect_err(why);
        assert!(with_causes(&refused).contains(why), "{}", with_causes(&refused));
        if why.starts_with("not made") {
            assert!(!new.exists(), "nothing was begun");
            continue;
        }
        assert!(!crate::engine::redb::directory::unfinished(&new).exists(), "{why}");
        let started = crate::engine::redb::open::open_directory(&new, &options());
        assert_eq!(contents(&started.expect("starts")).cluster_id, None);
    }
    fs::write(&file, whole).expect("writes");
    restore(&config(&new), &mut input(&file), above(9, None)).expect("the backup is whole again");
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
    let dir = tempfile::tempdir().expect("a directory for the test");
    let ((_, mut store), file) = (new_store(), dir.path().join("backup"));
    assert_eq!(usage::create_all(&mut store, 1, 1), 500);
    let long = "x".repeat(600_000);
    apply(&mut store, write("a", 1, 0, ["1", "2", "3"].map(|key| put(key, &long)))).expect("fits");
    back_up(store, &file, write("a", 1, 0, [])).await;
    let new = config(&dir.path().join("new"));
    restore(&new, &mut input(&file), above(2, None)).expect("restores");
    assert_eq!(usage::create_all(&mut opened(&new.data_dir), 1, 2), 375, "a quarter had values");
}

#[tokio::test]
async fn a_backup_contains_the_highest_prefix_floor() {
    let dir = tempfile::tempdir().expect("a directory for the test");
    let ((_, mut store), file) = (new_store(), dir.path().join("backup"));
    let long = "x".repeat(600_000);
    let values = write("a", 1, 0, ["1", "2", "3"].map(|key| put(key, &long)));
    for request in [values, prune("b", 30), prune("c", 20)] {
        apply(&mut store, request).expect("accepted");
    }
    back_up(store, &file, write("a", 1, 0, [])).await;
    let low = restore(&config(&dir.path().join("new")), &mut input(&file), above(29, None));
    assert!(matches!(low, Err(RestoreError::Floor { highest: 29, .. })), "{low:?}");
}
