//! Tests of opening a store: the checks, and the settings that persist in its directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use leasehold_fence::Floor;
use leasehold_types::{ClusterId, with_causes};
use redb::Database;

use super::*;
use crate::engine::redb::directory;
use crate::engine::redb::tables::{FORMAT, NUMBERS, number};
use crate::engine::redb::verify::open_file;
use crate::store::verify;

fn config(dir: &Path) -> Config {
    Config { data_dir: dir.to_owned(), ..Config::default() }
}

fn temporary() -> tempfile::TempDir {
    tempfile::tempdir().expect("a directory for the test")
}

fn with_floor(floor: u64) -> Options {
    Options { floor: Floor::new(floor), ..options() }
}

#[test]
fn a_config_change_never_lowers_the_token_floor() {
    let (backend, store) = new_store();
    store.close().expect("closes");
    for (setting, in_force) in [(50, 50), (0, 50), (49, 50), (51, 51), (0, 51)] {
        let mut store = open(&backend, &with_floor(setting)).expect("opens");
        let refused = apply(&mut store, write("r", in_force - 1, 0, []));
        assert_eq!(refused, below_floor(in_force - 1, in_force), "setting {setting}");
        apply(&mut store, write("r", in_force, 0, [])).expect("at the floor");
        store.close().expect("closes");
    }
}

#[test]
fn an_empty_store_refuses_requests_until_it_is_bound_regardless_of_its_config() {
    let backend = Backend::default();
    let configured = Options { cluster_id: ClusterId::new("home").ok(), ..with_floor(5) };
    let start = || open_backend(backend.clone(), &configured, LastCommit::None).expect("opens");
    let requests = [write("r", 7, 1, []), raise("r", 7), reset("r", (9, 0), 7, 0), prune("", 7)];
    for _ in 0..2 {
        let mut store = start();
        for request in &requests {
            let refused = apply(&mut store, from_cluster("home", request.clone()));
            assert_eq!(refused, Err(StoreRefusal::Unbound), "{request:?}");
        }
        store.close().expect("closes");
    }
    let mut store = start();
    apply(&mut store, adopt("home", 7)).expect("binds");
    assert_eq!(apply(&mut store, write("r", 6, 1, [])), below_floor(6, 7));
    assert_eq!(apply(&mut store, write("r", 7, 1, [])), written(7, 1, 1));
}

#[test]
fn the_configured_cluster_id_must_match_the_stored_id() {
    let backend = Backend::default();
    let home = Options { cluster_id: ClusterId::new("home").ok(), ..options() };
    let mut store = open(&backend, &home).expect("opens");
    let refused = apply(&mut store, from_cluster("away", write("r", 1, 1, [])));
    assert_eq!(refused.expect_err("another cluster").reason(), "WRONG_CLUSTER");
    store.close().expect("closes");
    let away =
        Options { cluster_id: ClusterId::new("away").ok(), floor: Floor::new(9), ..options() };
    let error = open(&backend, &away).expect_err("contradicts what is stored");
    assert!(error.to_string().starts_with("cluster_id: \"away\" is not allowed"), "{error}");
    let mut store = open(&backend, &options()).expect("opens");
    apply(&mut store, write("r", 1, 1, [])).expect("the refused start raised no floor");
}

#[test]
fn a_directory_is_created_private_and_locked_by_one_process() {
    let parent = temporary();
    let dir = parent.path().join("new/store");
    let store = open_directory(&dir, &options()).expect("opens");
    let mode = fs::metadata(&dir).expect("is there").permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    let second = open_directory(&dir, &options()).expect_err("is in use");
    assert!(matches!(second, OpenError::InUse { .. }), "{second}");
    let verified = verify(&config(&dir)).expect_err("is in use");
    assert!(matches!(verified, OpenError::InUse { .. }), "{verified}");
    store.close().expect("closes");
    open_directory(&dir, &options()).expect("is free again").close().expect("closes");
}

#[test]
fn a_partly_created_database_does_not_prevent_a_start() {
    let dir = temporary();
    fs::write(directory::unfinished(dir.path()), [0; 8_192]).expect("writes");
    let mut store = open_directory(dir.path(), &options()).expect("opens");
    apply(&mut store, write("r", 7, 1, [])).expect("accepted");
    assert!(!directory::unfinished(dir.path()).exists());
    assert!(directory::database(dir.path()).exists());
}

#[test]
fn a_missing_database_is_not_recreated() {
    let dir = temporary();
    open_directory(dir.path(), &options()).expect("opens").close().expect("closes");
    fs::remove_file(directory::database(dir.path())).expect("is there");
    for _ in 0..2 {
        let error = open_directory(dir.path(), &options()).expect_err("is gone");
        assert!(matches!(error, OpenError::Behind { found: 0, .. }), "{error}");
    }
}

#[test]
fn verify_reports_the_store_contents_without_modifying_them() {
    let dir = temporary();
    let mut store = open_directory(dir.path(), &options()).expect("opens");
    apply(&mut store, from_cluster("home", write("r", 7, 1, [put("k", "v")]))).expect("accepted");
    let before = contents(&store);
    store.close().expect("closes");
    for _ in 0..2 {
        let counters = verify(&config(dir.path())).expect("is well");
        assert_eq!(counters.cluster_id, ClusterId::new("home").ok());
        assert_eq!((counters.resources, counters.keys), (1, 1));
        assert_eq!((counters.revision, counters.highest_token), (1, 7));
    }
    assert_eq!(contents(&open_directory(dir.path(), &options()).expect("opens")), before);
}

#[test]
fn verifying_does_not_create_a_store() {
    let dir = temporary();
    let missing = verify(&config(dir.path())).expect_err("there is none");
    assert!(matches!(missing, OpenError::Missing { .. }), "{missing}");
    assert_eq!(fs::read_dir(dir.path()).expect("reads").count(), 0);
}

#[test]
fn another_stores_database_is_refused_even_if_it_is_ahead() {
    let (own, other) = (temporary(), temporary());
    for (dir, commits) in [(&own, 1), (&other, 9)] {
        let mut store = open_directory(dir.path(), &options()).expect("opens");
        for sequence in 1..=commits {
            apply(&mut store, write("r", 7, sequence, [])).expect("accepted");
        }
        store.close().expect("closes");
    }
    fs::copy(directory::database(other.path()), directory::database(own.path())).expect("copies");
    let error = open_directory(own.path(), &options()).expect_err("is another's");
    assert!(matches!(error, OpenError::OtherStore { .. }), "{error}");
    let error = verify(&config(own.path())).expect_err("is another's");
    assert!(matches!(error, OpenError::OtherStore { .. }), "{error}");
}

#[test]
fn the_commit_marker_detects_a_rolled_back_database() {
    let dir = temporary();
    let (database, copy) = (directory::database(dir.path()), dir.path().join("copy"));
    let mut store = open_directory(dir.path(), &options()).expect("opens");
    apply(&mut store, write("r", 7, 1, [])).expect("accepted");
    store.close().expect("closes");
    fs::copy(&database, &copy).expect("copies");
    let mut store = open_directory(dir.path(), &options()).expect("opens");
    apply(&mut store, write("r", 8, 1, [])).expect("accepted");
    // Simulates a killed process: the commit marker was written, but not synced.
    drop(store);
    fs::copy(&copy, &database).expect("copies");
    for _ in 0..3 {
        let error = open_directory(dir.path(), &options()).expect_err("lacks a commit");
        assert!(matches!(error, OpenError::Behind { .. }), "{error}");
        let error = verify(&config(dir.path())).expect_err("lacks a commit");
        assert!(matches!(error, OpenError::Behind { .. }), "{error}");
    }
    // Deletes the commit marker, as the error message advises.
    fs::remove_file(directory::commit_marker(dir.path())).expect("is there");
    let mut store = open_directory(dir.path(), &with_floor(9)).expect("opens");
    assert_eq!(apply(&mut store, write("r", 8, 2, [])), below_floor(8, 9));
}

#[test]
fn a_database_of_another_format_or_another_program_is_refused() {
    let dir = temporary();
    open_directory(dir.path(), &options()).expect("opens").close().expect("closes");
    let path = directory::database(dir.path());
    let set_format = |format: Option<u64>| {
        let file = open_file(&path, Default::default()).expect("opens");
        let database = Database::builder().create_with_backend(file).expect("opens");
        let txn = database.begin_write().expect("begins");
        let mut numbers = txn.open_table(NUMBERS).expect("opens");
        match format {
            Some(format) => drop(numbers.insert(number::FORMAT, format).expect("writes")),
            None => drop(numbers.remove(number::FORMAT).expect("writes")),
        }
        drop(numbers);
        txn.commit().expect("commits");
    };
    set_format(Some(FORMAT + 1));
    let later = open_directory(dir.path(), &options()).expect_err("is of a later format");
    assert!(matches!(later, OpenError::Format { found, .. } if found == FORMAT + 1), "{later}");
    let later = verify(&config(dir.path())).expect_err("is of a later format");
    assert!(matches!(later, OpenError::Format { .. }), "{later}");
    set_format(None);
    let other = open_directory(dir.path(), &options()).expect_err("is no store");
    assert!(matches!(other, OpenError::NotAStore { .. }), "{other}");
    fs::remove_file(&path).expect("is there");
    drop(Database::create(&path).expect("creates"));
    let plain = open_directory(dir.path(), &options()).expect_err("has no log");
    assert!(matches!(plain, OpenError::Storage { .. }), "{plain}");
    fs::write(&path, b"hello, I am a letter to my aunt").expect("writes");
    let letter = open_directory(dir.path(), &options()).expect_err("is no database");
    assert!(matches!(letter, OpenError::Storage { .. }), "{letter}");
}

/// Damages one row directly in the database, and returns the error on opening it.
fn open_error_after_damage(spoil: impl Fn(&redb::WriteTransaction)) -> OpenError {
    let (backend, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [put("k", "v")])).expect("accepted");
    let txn = store.database.read().begin_write().expect("begins");
    spoil(&txn);
    crate::engine::redb::storage::checkpoint(txn).expect("commits");
    store.close().expect("closes");
    open(&backend, &Config::default().redb_options()).expect_err("is damaged")
}

#[test]
fn inconsistent_rows_are_reported_as_corruption() {
    use crate::engine::redb::tables::{MARKS, VALUES};
    let mark = |row: (u64, u64, u64, &'static [u8])| {
        open_error_after_damage(move |txn| {
            txn.open_table(MARKS)
                .expect("opens")
                .insert("r", (row.0, row.1, row.2, 0, row.3))
                .expect("writes");
        })
    };
    let value = |row: (u64, u64, &'static [u8])| {
        open_error_after_damage(move |txn| {
            txn.open_table(VALUES)
                .expect("opens")
                .insert(("r", "k"), (row.0, row.1, 0, row.2))
                .expect("writes");
        })
    };
    let written = &[1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
    for (error, named) in [
        (mark((6, 1, 1, written)), "F2"),
        (mark((8, 1, 1, written)), "F1"),
        (mark((0, 0, 1, written)), "highest token of \"r\""),
        (mark((0, 5, 1, written)), "highest token of \"r\""),
        (mark((7, 1, 1, &[77])), "highest token of \"r\""),
        (value((1, 8, b"v")), "F2"),
        (value((1, 0, b"v")), "F2"),
        (value((2, 7, b"v")), "version 2"),
        (value((0, 7, b"v")), "version 0"),
    ] {
        assert!(matches!(error, OpenError::Damaged { .. } | OpenError::Storage { .. }), "{error}");
        assert!(with_causes(&error).contains(named), "{named}: {error:?}");
    }
}

#[test]
fn a_retry_fails_if_its_stored_response_is_missing() {
    let (_, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [])).expect("accepted");
    let txn = store.database.read().begin_write().expect("begins");
    let nothing: &[u8] = &[0];
    let mut marks = txn.open_table(crate::engine::redb::tables::MARKS).expect("opens");
    marks.insert("r", (7, 1, 1, 0, nothing)).expect("writes");
    drop(marks);
    txn.commit().expect("commits");
    let fault = store.apply([&write("r", 7, 1, [])]).expect_err("cannot be answered");
    assert!(fault.to_string().contains("no stored response"), "{fault}");
}

#[test]
fn a_store_stops_and_cannot_restart_if_its_files_are_rolled_back_while_it_runs() {
    let dir = tempfile::tempdir().expect("a directory for the test");
    let mut store = open_directory(dir.path(), &options()).expect("opens");
    let files = ["store.redb", "store.commit-marker"].map(|name| dir.path().join(name));
    let copies = files.clone().map(|file| fs::read(file).expect("reads"));
    apply(&mut store, write("r", 7, 1, [])).expect("accepted");
    for (file, copy) in files.iter().zip(copies) {
        fs::write(file, copy).expect("writes");
    }
    let lost = store.apply([&write("r", 7, 2, [])]);
    assert!(matches!(lost, Err(crate::StorageFault::Overwritten)), "{lost:?}");
    let killed = tempfile::tempdir().expect("a directory for the test");
    for file in files {
        fs::copy(&file, killed.path().join(file.file_name().expect("has one"))).expect("copies");
    }
    let started = open_directory(killed.path(), &options()).map(drop);
    assert!(matches!(started, Err(OpenError::Behind { .. })), "{started:?}");
}

/// A missing key counts as 0, so the store would not notice a renamed one.
#[test]
fn the_keys_of_the_counters_are_stable() {
    use number::*;
    assert_eq!(
        [STORE_ID, COMMITS, WAL_SALT, REVISION, FIRST_REVISION, HIGHEST_TOKEN].join(" "),
        "store_id commits wal_salt revision first_revision highest_token"
    );
    assert_eq!(
        [FORMAT, FLOOR, MARK_RESETS, HIGHEST_PREFIX_FLOOR, RESTORE_ID, RESTORE_SEQUENCE].join(" "),
        "format floor mark_resets highest_prefix_floor restore_id restore_sequence"
    );
}
