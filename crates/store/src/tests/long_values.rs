//! Tests of values that the "embedded" engine keeps in pieces.

use super::*;
use crate::engine::redb::storage::checkpoint;

#[test]
fn small_updates_in_or_next_to_large_values_have_low_write_amplification() {
    let (backend, mut store) = new_store();
    let keys: [String; 15] = std::array::from_fn(|number| number.to_string());
    for key in &keys {
        apply(&mut store, write("r", 1, 0, [put(key, &"x".repeat(300_000))])).expect("accepted");
    }
    let changes: [fn(&String) -> CheckedMutation; 3] = [
        |key| append(key, "x"),
        |key| put(&format!("{key}+"), ""),
        |key| delete(&format!("{key}-")),
    ];
    let write_changed_pages = |store: &Storage| {
        checkpoint(store.database.read().begin_write().expect("begins")).expect("commits");
    };
    write_changed_pages(&store);
    for change in changes {
        let before = backend.traffic();
        apply(&mut store, write("r", 1, 0, keys.each_ref().map(change))).expect("accepted");
        write_changed_pages(&store);
        assert!(backend.traffic() - before < 100_000, "{} bytes", backend.traffic() - before);
    }
}

#[test]
fn an_append_to_a_long_value_writes_a_few_pages_on_average() {
    let (backend, mut store) = new_store();
    apply(&mut store, write("r", 1, 0, [put("k", &"x".repeat(900_000))])).expect("accepted");
    let (before, line) = (backend.traffic(), "y".repeat(100));
    for _ in 0..1_000 {
        apply(&mut store, write("r", 1, 0, [append("k", &line)])).expect("accepted");
    }
    let bytes = (backend.traffic() - before) / 1_000;
    assert!(bytes < 8 << 10, "{bytes} bytes for each append");
}

#[test]
fn puts_appends_and_deletes_work_on_values_of_any_length() {
    let ((_, mut store), mut random) = (new_store(), fastrand::Rng::with_seed(1));
    let (keys, mut expected) = (["k", "kk"], [None::<String>, None]);
    for _ in 0..300 {
        let mut group = Vec::new();
        for _ in 0..random.usize(1..4) {
            let length = [0, 1, 2_000, 3_072, 3_073, 64_000, 64_001][random.usize(..7)];
            let (at, text) = (random.usize(..2), random.alphabetic().to_string().repeat(length));
            let (change, value) = match random.u8(..5) {
                0 => (delete(keys[at]), None),
                1 => (put(keys[at], &text), Some(text)),
                _ => {
                    (append(keys[at], &text), Some(expected[at].take().unwrap_or_default() + &text))
                }
            };
            expected[at] = value;
            group.push(write("r", 1, 0, [change]));
        }
        store.apply(&group).expect("the disk is healthy");
        assert!(keys.map(|key| value_of(&store, "r", key)) == expected);
    }
}
