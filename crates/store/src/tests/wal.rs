//! Tests of the write-ahead log. The power cut and model tests also cover it.

use std::io;
use std::time::Duration;

use leasehold_disk::DiskFile;
use tokio::sync::mpsc;

use super::*;
use crate::engine::redb::commit_marker::CommitMarker;
use crate::engine::redb::database_file::WAL_BYTES;

const BLOCK_BYTES: usize = 4 << 10;

fn small_write(sequence: u64) -> Request {
    write("r", 7, sequence, [put("k", &sequence.to_string())])
}

#[test]
fn small_commits_need_one_fsync_each_and_rarely_a_checkpoint() {
    let (backend, mut store) = new_store();
    let before = backend.syncs();
    for sequence in 1..=500 {
        apply(&mut store, small_write(sequence)).expect("accepted");
    }
    let syncs = backend.syncs() - before;
    assert!((503..520).contains(&syncs), "{syncs} syncs");
    assert_eq!(contents(&killed(&backend, &options())), contents(&store));
}

#[test]
fn a_commit_that_fits_into_the_log_needs_one_fsync_unless_the_file_grows() {
    // Writes in the commit, keys in a write, and bytes in a value.
    for (writes, keys, bytes) in [(1, 9, 1), (1, 1, 500 << 10), (1, 500, 1), (32, 9, 1_000)] {
        let (backend, mut store) = new_store();
        let group =
            Vec::from_iter((0..writes).map(|it| write_keys(&it.to_string(), 7, keys, bytes)));
        let (syncs, resizes) = (backend.syncs(), backend.resizes());
        assert!(store.apply(&group).expect("the disk is healthy").iter().all(Result::is_ok));
        let (syncs, resizes) = (backend.syncs() - syncs, backend.resizes() - resizes);
        assert!(
            (1..=1 + resizes).contains(&syncs),
            "{syncs} for {writes} x {keys} x {bytes} bytes"
        );
        assert!(backend.live()[..WAL_BYTES].iter().any(|byte| *byte != 0), "the log is empty");
        assert!(contents(&killed(&backend, &options())) == contents(&store));
    }
}

#[test]
fn a_commit_is_not_visible_before_its_fsync() {
    let (backend, mut store) = new_store();
    apply(&mut store, small_write(1)).expect("accepted");
    let database = store.database.clone();
    backend.hold();
    std::thread::scope(|scope| {
        scope.spawn(|| apply(&mut store, small_write(2)).expect("accepted"));
        backend.wait_for_held_sync();
        let seen = entry_of(&database.read(), "r", "k").map(|entry| entry.value);
        backend.release();
        assert_eq!(seen.as_deref(), Some(&b"1"[..]));
    });
}

#[test]
fn a_corrupt_record_is_detected_by_a_later_record_or_the_commit_marker() {
    let (backend, mut store) = new_store();
    for sequence in 1..=3 {
        apply(&mut store, small_write(sequence)).expect("accepted");
    }
    let opens = |record: usize, marker| {
        let mut image = backend.live();
        image[record * BLOCK_BYTES + 20] ^= 1;
        open_backend(Backend::from_image(image), &options(), marker).is_ok()
    };
    assert_eq!([0, 1, 2].map(|at| opens(at, LastCommit::None)), [false, false, true]);
    assert!(!opens(2, LastCommit::At { store: store.store_id, commits: store.commits }));
}

#[test]
fn records_from_before_the_last_start_are_not_replayed() {
    let (backend, mut store) = new_store();
    let before = backend.live();
    (1..=3).for_each(|sequence| _ = apply(&mut store, small_write(sequence)).expect("accepted"));
    // Open the same image again, so that new commits reuse the commit numbers of the old log
    // records.
    let other = Backend::from_image(before);
    let _running = open(&other, &options()).expect("opens");
    let mut image = other.live();
    image[..WAL_BYTES].copy_from_slice(&backend.live()[..WAL_BYTES]);
    let store = open(&Backend::from_image(image), &options()).expect("opens");
    assert_eq!(value_of(&store, "r", "k"), None);
}

/// A commit marker that reports the commit number of each fsync.
#[derive(Debug)]
struct Marker(u64, mpsc::UnboundedSender<u64>);

impl DiskFile for Marker {
    fn write_at(&mut self, _: u64, bytes: &[u8]) -> io::Result<()> {
        self.0 = u64::from_le_bytes(*bytes.last_chunk().expect("a marker ends with its number"));
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.1.send(self.0).map_err(io::Error::other)
    }

    fn allocate(&mut self, _: u64) -> io::Result<()> {
        unreachable!("a marker has a fixed size")
    }

    fn len(&self) -> io::Result<u64> {
        unreachable!("a marker has a fixed size")
    }
}

#[tokio::test]
async fn the_commit_marker_is_synced_while_the_writer_is_busy_and_after_its_last_commit() {
    let ((_, mut storage), (syncs, mut synced)) = (new_store(), mpsc::unbounded_channel());
    storage.marker = Some(CommitMarker(Box::new(Marker(0, syncs)), None));
    let (mut last, store) = (storage.commits, start(storage, 100));
    for sequence in 1..=300 {
        store.engine.apply(Source::NODE, small_write(sequence)).await.expect("accepted");
    }
    let end = last + 300;
    while last < end {
        let next = tokio::time::timeout(Duration::from_secs(30), synced.recv()).await;
        let next = next.expect("an idle writer syncs").expect("the store runs");
        assert!(next - last <= 128, "no sync from commit {last} to {next}");
        last = next;
    }
    store.stop().await.expect("closes");
}
