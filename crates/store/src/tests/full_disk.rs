//! Tests in which another process fills the disk between the store's check for space and the
//! commit.

use std::fs::File;
use std::sync::Arc;
use std::thread;

use leasehold_testkit::SmallDisk;
use redb::StorageBackend;

use super::*;
use crate::engine::redb::database_file::reading;
use crate::engine::redb::directory;
use crate::engine::redb::verify::{open_file, verify_directory};

fn value(database: &redb::Database, key: &str) -> Option<Entry> {
    entry_of(database, "r", key)
}

#[test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
fn a_commit_waits_for_disk_space_without_blocking_reads() {
    let disk = SmallDisk::temporary(32);
    let dir = disk.path().join("store");
    let mut store = open_directory(&dir, &options()).expect("opens");
    apply(&mut store, write("r", 7, 1, [put("k", "kept")])).expect("accepted");
    let (space, database) = (Arc::clone(&store.reserve), Arc::clone(&store.database));
    space.set_may_wait(true);
    let large = "x".repeat(1_000_000);
    thread::scope(|scope| {
        let written = scope.spawn(|| {
            store.transact(|group| {
                let outcome =
                    group.apply(Caller::NODE, &write("r", 7, 2, [put("large", &large)]))?;
                let reserve = File::options().write(true).open(directory::reserve(&dir));
                reserve.and_then(|file| file.set_len(0)).expect("others took the reserve, too");
                disk.fill();
                Ok(outcome)
            })
        });
        while space.check().is_ok() {
            assert!(!written.is_finished(), "there was no space to commit in");
            thread::yield_now();
        }
        assert!(value(&database.read(), "k").is_some());
        assert_eq!(value(&database.read(), "large"), None, "is not durable yet");
        disk.free();
        let outcome = written.join().expect("does not panic").expect("the disk is healthy");
        assert_eq!(outcome, super::written(7, 2, 2).map(RequestResult::Write));
    });
    assert_eq!(space.check(), Ok(()));
    assert!(value(&database.read(), "large").is_some());
    drop(database);
    store.close().expect("closes");
    let store = open_directory(&dir, &options()).expect("opens again");
    assert_eq!(contents(&store).marks[0].2, 2);
}

#[test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
fn shutdown_on_a_full_disk_aborts_the_pending_commit_and_keeps_earlier_commits() {
    let disk = SmallDisk::temporary(32);
    let dir = disk.path().join("store");
    let mut store = open_directory(&dir, &options()).expect("opens");
    apply(&mut store, write("r", 7, 1, [put("k", "kept")])).expect("accepted");
    let space = Arc::clone(&store.reserve);
    space.set_may_wait(true);
    let large = "x".repeat(1_000_000);
    thread::scope(|scope| {
        let written = scope.spawn(|| {
            store.transact(|group| {
                let outcome =
                    group.apply(Caller::NODE, &write("r", 8, 1, [put("large", &large)]))?;
                let reserve = File::options().write(true).open(directory::reserve(&dir));
                reserve.and_then(|file| file.set_len(0)).expect("others took the reserve, too");
                disk.fill();
                Ok(outcome)
            })
        });
        while space.check().is_ok() {
            thread::yield_now();
        }
        space.set_may_wait(false);
        let fault = written.join().expect("does not panic").expect_err("there is no space");
        assert!(fault.is_disk_full(), "{fault}");
    });
    drop(store);
    disk.free();
    let store = open_directory(&dir, &options()).expect("opens again");
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("kept"));
    assert_eq!(value_of(&store, "r", "large"), None);
    assert_eq!(contents(&store).marks[0].1, 7);
}

#[test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
fn disk_writes_during_a_read_do_not_use_the_reserved_space() {
    let disk = SmallDisk::temporary(32);
    let dir = disk.path().join("store");
    let store = open_directory(&dir, &options()).expect("opens");
    let file = open_file(&directory::database(&dir), store.reserve.clone()).expect("opens");
    let grow = || file.write(file.len().expect("has one"), &[1; 64 << 10]);
    disk.fill();
    reading(grow).expect_err("the disk is full");
    grow().expect("a commit gets the space of the reserve");
}

#[test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
fn a_killed_store_can_be_verified_and_restarted_repeatedly_on_a_full_disk() {
    let disk = SmallDisk::temporary(32);
    let dir = disk.path().join("store");
    let mut store = open_directory(&dir, &options()).expect("opens");
    for key in 0..25 {
        apply(&mut store, write("r", 7, 0, [put(&key.to_string(), &"x".repeat(15_000))]))
            .expect("accepted");
    }
    // Copying the files of the running store simulates a kill.
    let killed = disk.path().join("killed");
    std::fs::create_dir(&killed).expect("has room");
    for file in [directory::database, directory::commit_marker, directory::reserve] {
        std::fs::copy(file(&dir), file(&killed)).expect("has room");
    }
    disk.fill();
    assert_eq!(verify_directory(&killed).expect("is well").keys, 25);
    for _ in 0..3 {
        let again = open_directory(&killed, &options()).expect("opens");
        assert_eq!(contents(&again), contents(&store));
        disk.fill();
        assert!(std::fs::metadata(directory::reserve(&killed)).expect("is there").len() > 4 << 20);
    }
}
