//! Flips single bits of the database. The store must detect the damage when it opens, or serve the
//! right data.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::random::Random;
use super::*;
use crate::engine::redb::database_file::WAL_BYTES;

/// The result of opening the store with a flipped bit.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    /// The store refused to open.
    Found,
    /// The store opened with all its data.
    Harmless,
}

/// The image and contents of a small store, after a clean close or a crash.
fn image(closed: bool) -> (Vec<u8>, Contents, LastCommit) {
    let (backend, mut store) = new_store();
    for round in 1..=20 {
        if round == 12 {
            // A checkpoint, so that the data is partly in pages and partly in the log.
            apply(&mut store, from_cluster("home", raise("other", 1))).expect("accepted");
        }
        let resource = format!("resource {}", round % 7);
        let long = "x".repeat(300 * round);
        let value = put(&format!("key {}", round % 3), &long);
        apply(&mut store, write(&resource, round as u64, 1, [value])).expect("accepted");
    }
    let (before, last_commit) =
        (contents(&store), LastCommit::At { store: store.store_id, commits: store.commits });
    if closed {
        store.close().expect("closes");
    }
    (backend.live(), before, last_commit)
}

fn verdict(image: &[u8], bit: usize, before: &Contents, last_commit: LastCommit) -> Verdict {
    let mut flipped = image.to_vec();
    flipped[bit / 8] ^= 1 << (bit % 8);
    // In test builds, redb panics where it otherwise reports corruption.
    let opened = catch_unwind(AssertUnwindSafe(|| {
        let backend = Backend::from_image(flipped);
        open_backend(backend, &options(), last_commit).map(|store| contents(&store)).ok()
    }));
    match opened {
        Ok(Some(found)) => {
            assert_eq!(&found, before, "bit {bit} was flipped, and something else was served");
            Verdict::Harmless
        }
        Ok(None) | Err(_) => Verdict::Found,
    }
}

/// Positions of the bytes that are not 0, because most zeros are in unused pages.
fn used_bytes(image: &[u8]) -> Vec<usize> {
    (0..image.len()).filter(|&at| image[at] != 0).collect()
}

fn check(closed: bool) {
    let (image, before, last_commit) = image(closed);
    let (mut found, mut harmless) = (0, 0);
    let mut judge = |bit| match verdict(&image, bit, &before, last_commit) {
        Verdict::Found => found += 1,
        Verdict::Harmless => harmless += 1,
    };
    // Tests every bit of the header, because the header is small and selects the current commit.
    (WAL_BYTES * 8..(WAL_BYTES + 320) * 8).for_each(&mut judge);
    let used = used_bytes(&image);
    let mut random = Random::new(7);
    for _ in 0..600 {
        judge(used[random.below(used.len())] * 8 + random.below(8));
    }
    for _ in 0..200 {
        judge(random.below(image.len() * 8));
    }
    assert!(found > 500, "{found} found, {harmless} harmless");
}

#[test]
fn a_bit_flip_after_a_crash_is_detected_or_harmless() {
    check(false);
}

#[test]
fn a_bit_flip_after_a_clean_shutdown_is_detected_or_harmless() {
    check(true);
}
