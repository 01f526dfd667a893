//! Tests of what the store accepts and refuses, and of its state after a refusal.

use leasehold_fence::Floor;
use leasehold_limits::table::{STORE_RESOURCES, STORE_VALUE_BYTES};
use leasehold_types::StoreRefusal;

use super::*;

fn mismatch(at: u64, key: &str, expected_version: u64, actual_version: u64) -> Outcome {
    let key = key.to_owned();
    Err(StoreRefusal::VersionMismatch { mutation: at, key, expected_version, actual_version })
}

#[test]
fn a_smaller_token_is_refused_after_a_larger_one_was_seen() {
    let (backend, mut store) = new_store();
    assert_eq!(apply(&mut store, write("r", 33, 1, [put("k", "old")])), written(33, 1, 1));
    assert_eq!(apply(&mut store, write("r", 34, 1, [put("k", "new")])), written(34, 1, 2));
    assert_eq!(apply(&mut store, write("r", 33, 2, [put("k", "late")])), stale_token(33, 34, 1));
    let mut store = restarted(&backend, store);
    assert_eq!(apply(&mut store, write("r", 33, 3, [put("k", "late")])), stale_token(33, 34, 1));
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("new"));
}

#[test]
fn keys_and_high_water_marks_are_isolated_per_resource() {
    let (_, mut store) = new_store();
    assert_eq!(apply(&mut store, write("a", 9, 1, [put("k", "of a")])), written(9, 1, 1));
    assert_eq!(apply(&mut store, write("b", 1, 1, [put("k", "of b")])), written(1, 1, 1));
    assert_eq!(apply(&mut store, write("b", 1, 2, [delete("k")])), written(1, 2, 2));
    assert_eq!(value_of(&store, "a", "k").as_deref(), Some("of a"));
    assert_eq!(value_of(&store, "b", "k"), None);
}

/// Every kind of request that carries a token, including its special cases.
fn every_operation(resource: &str, presented: u64, sequence: u64) -> Vec<(&'static str, Request)> {
    vec![
        ("put", write(resource, presented, sequence, [put("k", "late")])),
        ("put of a new key", write(resource, presented, sequence, [put("new", "late")])),
        ("delete", write(resource, presented, sequence, [delete("k")])),
        ("delete of nothing", write(resource, presented, sequence, [delete("nothing")])),
        ("append", write(resource, presented, sequence, [append("k", "late")])),
        ("append to nothing", write(resource, presented, sequence, [append("new", "late")])),
        ("compare", write(resource, presented, sequence, [at_version(2, put("k", "late"))])),
        ("several", write(resource, presented, sequence, [delete("k"), put("k", "late")])),
        ("none", write(resource, presented, sequence, [])),
    ]
}

#[test]
fn fencing_applies_equally_to_every_operation() {
    let (backend, mut store) = new_store();
    apply(&mut store, from_cluster("home", write("r", 34, 1, [put("k", "v")]))).expect("accepted");
    apply(&mut store, write("r", 34, 5, [put("k", "value")])).expect("accepted");
    let refuse = |store: &mut Storage, verb: &str, request: Request, reason: &str| {
        let before = contents(store);
        let refusal = apply(store, request).expect_err(verb);
        assert_eq!(refusal.reason(), reason, "{verb}");
        assert_eq!(contents(store), before, "{verb} changed something");
    };
    for (verb, request) in every_operation("r", 33, 9).into_iter().chain([("read", raise("r", 33))])
    {
        refuse(&mut store, verb, request, "STALE_TOKEN");
    }
    for (verb, request) in every_operation("r", 33, 0) {
        refuse(&mut store, verb, request, "STALE_TOKEN");
    }
    for (verb, request) in every_operation("r", 34, 4) {
        refuse(&mut store, verb, request, "STALE_SEQUENCE");
    }
    for (verb, request) in every_operation("r", 99, 1).into_iter().chain([("read", raise("r", 99))])
    {
        refuse(&mut store, verb, from_cluster("other", request), "WRONG_CLUSTER");
    }
    apply(&mut store, prune("r", 50)).expect("accepted");
    for (verb, request) in every_operation("r", 49, 9).into_iter().chain([("read", raise("r", 49))])
    {
        refuse(&mut store, verb, request, "BELOW_FLOOR");
    }
    store.close().expect("closes");
    let with_floor = Options { floor: Floor::new(100), ..options() };
    let mut store = open(&backend, &with_floor).expect("opens");
    assert!(contents(&store).revision > 1 << 40, "a raised floor skips revisions");
    for (verb, request) in every_operation("r", 99, 9).into_iter().chain([("read", raise("r", 99))])
    {
        refuse(&mut store, verb, request, "BELOW_FLOOR");
    }
}

#[test]
fn a_retry_gets_the_original_response_and_is_not_applied_again() {
    let (backend, mut store) = new_store();
    let request = write("r", 7, 1, [append("log", "x")]);
    assert_eq!(apply(&mut store, request.clone()), written(7, 1, 1));
    assert_eq!(apply(&mut store, write("other", 8, 1, [])), written(8, 1, 1));
    assert_eq!(apply(&mut store, request.clone()), written(7, 1, 1));
    let mut store = restarted(&backend, store);
    assert_eq!(apply(&mut store, request), written(7, 1, 1));
    assert_eq!(value_of(&store, "r", "log").as_deref(), Some("x"));
}

#[test]
fn a_different_write_that_reuses_a_token_and_sequence_is_refused() {
    let (backend, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [put("k", "v")])).expect("accepted");
    let mut store = restarted(&backend, store);
    let others = every_operation("r", 7, 1).into_iter().map(|(_, request)| request).chain([
        write("r", 7, 1, [put("kv", "")]),
        write("r", 7, 1, [put("j", "v")]),
        write("r", 7, 1, [append("k", "v")]),
        write("r", 7, 1, [at_version(0, put("k", "v"))]),
        write("r", 7, 1, [put("k", "v"), put("k", "v")]),
    ]);
    for other in others {
        let refused = apply(&mut store, other.clone());
        assert_eq!(
            refused,
            Err(StoreRefusal::SequenceReused { token: 7, sequence: 1 }),
            "{other:?}"
        );
    }
    assert_eq!(apply(&mut store, write("r", 7, 1, [put("k", "v")])), written(7, 1, 1));
    let second = |version| write("r", 7, 2, [put("j", ""), at_version(version, delete("k"))]);
    apply(&mut store, second(1)).expect("accepted");
    assert_eq!(apply(&mut store, second(2)).expect_err("differs").reason(), "SEQUENCE_REUSED");
}

#[test]
fn writes_with_colliding_crcs_are_not_treated_as_duplicates() {
    let (_, mut store) = new_store();
    let outcomes = [b"100", b"999"].map(|value| {
        let value = [&value[..], &crc32c::crc32c(value).to_le_bytes()].concat();
        let mutation = CheckedMutation { kind: MutationKind::Put(value.into()), ..put("k", "") };
        apply(&mut store, write("r", 7, 1, [mutation]))
    });
    let reused = Err(StoreRefusal::SequenceReused { token: 7, sequence: 1 });
    assert_eq!(outcomes, [written(7, 1, 1), reused]);
}

#[test]
fn duplicate_writes_in_one_group_commit_are_applied_once() {
    let (_, mut store) = new_store();
    let request = write("r", 7, 1, [append("log", "x")]);
    let outcomes = store.apply([&request, &request]).expect("the disk is healthy");
    assert_eq!(outcomes, [written(7, 1, 1), written(7, 1, 1)]);
    assert_eq!(value_of(&store, "r", "log").as_deref(), Some("x"));
}

#[test]
fn a_late_duplicate_does_not_undo_the_holders_later_write() {
    let (_, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [put("k", "first")])).expect("accepted");
    apply(&mut store, write("r", 7, 2, [put("k", "second")])).expect("accepted");
    let late = apply(&mut store, write("r", 7, 1, [put("k", "first")]));
    let refusal = StoreRefusal::StaleSequence { sequence: 1, mark_token: 7, mark_sequence: 2 };
    assert_eq!(late, Err(refusal));
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("second"));
}

#[test]
fn a_retry_returns_the_original_version_mismatch_even_if_the_version_now_matches() {
    let (backend, mut store) = new_store();
    apply(&mut store, write("r", 7, 0, [put("k", "one")])).expect("accepted");
    let refused = write("r", 7, 1, [at_version(2, put("k", "mine"))]);
    assert_eq!(apply(&mut store, refused.clone()), mismatch(0, "k", 2, 1));
    // This write without a sequence brings the key to the version that the refused write expects.
    assert_eq!(apply(&mut store, write("r", 7, 0, [put("k", "two")])), written(7, 1, 2));
    assert_eq!(apply(&mut store, refused.clone()), mismatch(0, "k", 2, 1));
    let mut store = restarted(&backend, store);
    assert_eq!(apply(&mut store, refused), mismatch(0, "k", 2, 1));
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("two"));
}

#[test]
fn a_refused_write_raises_the_high_water_mark_but_does_not_change_data() {
    let (_, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [put("a", "1")])).expect("accepted");
    let refused = write("r", 8, 1, [delete("a"), put("b", "2"), at_version(9, put("c", "3"))]);
    assert_eq!(apply(&mut store, refused), mismatch(2, "c", 9, 0));
    assert_eq!(value_of(&store, "r", "a").as_deref(), Some("1"));
    assert_eq!(value_of(&store, "r", "b"), None);
    assert_eq!(apply(&mut store, write("r", 7, 2, [])), stale_token(7, 8, 1));
    assert_eq!(contents(&store).revision, 1, "only accepted writes count");
}

#[test]
fn a_refused_write_leaves_no_partial_changes_in_a_group_commit() {
    let (_, mut store) = new_store();
    let requests = [
        write("r", 7, 1, [put("a", "1")]),
        write("r", 7, 2, [put("a", "gone"), put("b", "gone"), at_version(9, delete("a"))]),
        write("r", 6, 1, [put("c", "gone")]),
        write("r", 7, 3, [append("a", "2")]),
    ];
    let outcomes = store.apply(&requests).expect("the disk is healthy");
    let expected =
        [written(7, 1, 1), mismatch(2, "a", 9, 2), stale_token(6, 7, 2), written(7, 3, 2)];
    assert_eq!(outcomes, expected);
    assert_eq!(value_of(&store, "r", "a").as_deref(), Some("12"));
    assert_eq!(contents(&store).values.len(), 1);
}

#[test]
fn an_oversized_append_and_its_retry_are_both_refused() {
    let (_, mut store) = new_store();
    let whole = "x".repeat(leasehold_types::VALUE_BYTES_MAX);
    apply(&mut store, write("r", 7, 1, [put("k", &whole)])).expect("accepted");
    let limit = whole.len() as u64;
    let too_large = Err(StoreRefusal::ValueTooLarge {
        key: "k".into(),
        bytes: limit + 1,
        reached: STORE_VALUE_BYTES.reached(),
    });
    let grow = write("r", 7, 2, [put("other", "gone"), append("k", "y")]);
    assert_eq!(apply(&mut store, grow.clone()), too_large);
    apply(&mut store, write("r", 7, 0, [delete("k")])).expect("accepted");
    assert_eq!(apply(&mut store, grow), too_large);
    assert_eq!(contents(&store).values, []);
}

#[test]
fn all_keys_in_a_write_get_the_same_version_and_token() {
    let (_, mut store) = new_store();
    let request = write("r", 7, 1, [put("a", "1"), append("b", "2"), put("a", "3")]);
    assert_eq!(apply(&mut store, request), written(7, 1, 1));
    let expected = [
        ("r".into(), "a".into(), 1, 7, b"3".to_vec()),
        ("r".into(), "b".into(), 1, 7, b"2".to_vec()),
    ];
    assert_eq!(contents(&store).values, expected);
}

#[test]
fn deleting_every_key_keeps_the_high_water_mark() {
    let (backend, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [put("k", "v")])).expect("accepted");
    apply(&mut store, write("r", 7, 2, [delete("k")])).expect("accepted");
    let mut store = restarted(&backend, store);
    assert_eq!(apply(&mut store, write("r", 6, 1, [put("k", "late")])), stale_token(6, 7, 2));
}

#[test]
fn empty_writes_and_fenced_reads_raise_the_high_water_mark() {
    let (_, mut store) = new_store();
    assert_eq!(apply(&mut store, write("w", 7, 1, [])), written(7, 1, 1));
    assert_eq!(apply(&mut store, write("w", 6, 1, [])), stale_token(6, 7, 1));
    assert_eq!(apply(&mut store, raise("r", 7)), written(7, 0, 0));
    assert_eq!(apply(&mut store, write("r", 6, 1, [])), stale_token(6, 7, 0));
    assert_eq!(apply(&mut store, raise("w", 7)), written(7, 1, 1), "the sequence stays");
}

#[test]
fn a_write_without_a_sequence_keeps_the_stored_response() {
    let (_, mut store) = new_store();
    assert_eq!(apply(&mut store, write("r", 7, 1, [put("k", "a")])), written(7, 1, 1));
    assert_eq!(apply(&mut store, write("r", 7, 0, [append("k", "b")])), written(7, 1, 2));
    assert_eq!(apply(&mut store, write("r", 7, 0, [append("k", "b")])), written(7, 1, 3));
    assert_eq!(apply(&mut store, write("r", 7, 1, [put("k", "a")])), written(7, 1, 1));
    assert_eq!(value_of(&store, "r", "k").as_deref(), Some("abb"));
}

#[test]
fn refusals_and_retries_cost_no_fsync() {
    let (backend, mut store) = new_store();
    apply(&mut store, write("r", 7, 2, [put("k", "v")])).expect("accepted");
    let (syncs, commits) = (backend.syncs(), store.commits);
    for request in [
        write("r", 7, 2, [put("k", "v")]),
        write("r", 7, 1, [put("k", "v")]),
        write("r", 6, 9, [put("k", "v")]),
        raise("r", 7),
        raise("r", 6),
    ] {
        let _answer = apply(&mut store, request);
    }
    assert_eq!((backend.syncs(), store.commits), (syncs, commits));
}

#[test]
fn at_the_resource_limit_only_new_resources_are_refused() {
    let backend = Backend::default();
    let two = Options { resources_max: 2, ..options() };
    let mut store = open(&backend, &two).expect("opens");
    apply(&mut store, write("a", 1, 1, [put("k", "v")])).expect("the first");
    apply(&mut store, raise("b", 1)).expect("a read with a token makes a mark too");
    let before = contents(&store);
    let too_many =
        Err(StoreRefusal::TooManyResources { reached: STORE_RESOURCES.with(2).reached() });
    assert_eq!(apply(&mut store, write("c", 1, 1, [put("k", "v")])), too_many);
    assert_eq!(apply(&mut store, raise("c", 1)), too_many);
    assert_eq!(contents(&store), before);
    apply(&mut store, write("a", 1, 2, [delete("k")])).expect("known");
    assert_eq!(apply(&mut store, raise("c", 1)), too_many, "a mark outlives its keys");
}

#[test]
fn fencing_works_with_the_maximum_token_and_sequence() {
    let (_, mut store) = new_store();
    let max = u64::MAX;
    assert_eq!(apply(&mut store, write("r", max, max, [])), written(max, max, 1));
    assert_eq!(apply(&mut store, write("r", max, max, [])), written(max, max, 1));
    assert_eq!(apply(&mut store, write("r", max - 1, 1, [])), stale_token(max - 1, max, max));
    assert_eq!(contents(&store).highest_token, max);
}

#[test]
fn batched_appends_write_a_large_value_only_once() {
    let (_, mut store) = new_store();
    let long = "x".repeat(500_000);
    apply(&mut store, write("r", 1, 1, [put("k", &long)])).expect("accepted");
    let appends = |sequence| {
        let Request::Write(mut request, ..) = write("r", 1, sequence, []) else { unreachable!() };
        request.mutations = vec![append("k", "y"); 1_000];
        Request::Write(request, Confirmation::Unneeded, Default::default())
    };
    let written = store.transact(|group| {
        for sequence in 2..=21 {
            group.apply(Caller::NODE, &appends(sequence))?.expect("accepted");
        }
        Ok(group.bytes())
    });
    assert_eq!(written.expect("the disk is healthy"), 20_000 + 3_072);
    assert_eq!(value_of(&store, "r", "k"), Some(long + &"y".repeat(20_000)));
}

#[test]
fn a_forged_mark_is_reset_without_admitting_stale_tokens() {
    let (backend, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [put("k", "by 7")])).expect("accepted");
    // One value was written under the forged token before, and one in the transaction of the reset.
    apply(&mut store, write("r", u64::MAX, 1, [put("forged", "1")]))
        .expect("it looks like a token");
    assert_eq!(apply(&mut store, write("r", 8, 1, [])), stale_token(8, u64::MAX, 1));
    let resets = |store: &Storage| {
        Snapshot::take(&store.database.read())
            .expect("reads")
            .counters()
            .expect("reads")
            .mark_resets
    };
    let set_back = reset("r", (u64::MAX, 2), 9, resets(&store));
    let together = [write("r", u64::MAX, 2, [put("also", "2")]), set_back.clone()];
    for outcome in store.apply(&together).expect("the disk is healthy") {
        outcome.expect("accepted");
    }
    assert_eq!((resets(&store), contents(&store).highest_token), (1, 9));
    let mut store = restarted(&backend, store);
    assert_eq!(apply(&mut store, write("r", 8, 1, [])), stale_token(8, 9, 0));
    apply(&mut store, write("r", 9, 1, [])).expect("the newest holder writes again");
    // Repeats the lockout, the reset and a later holder's write. Then a duplicate of the first
    // reset arrives.
    apply(&mut store, raise("r", u64::MAX)).expect("it looks like a token");
    apply(&mut store, reset("r", (u64::MAX, 0), 11, 1)).expect("accepted");
    apply(&mut store, write("r", 12, 1, [])).expect("a later holder");
    apply(&mut store, raise("r", u64::MAX)).expect("it looks like a token");
    for delayed in [set_back, reset("r", (u64::MAX, 0), 11, 1)] {
        assert_eq!(apply(&mut store, delayed).expect_err("late").reason(), "MARK_CHANGED");
    }
    assert_eq!(apply(&mut store, write("r", 11, 2, [])), stale_token(11, u64::MAX, 0));
}

#[test]
fn reset_never_raises_or_creates_a_high_water_mark() {
    let (_, mut store) = new_store();
    apply(&mut store, write("r", 7, 1, [])).expect("accepted");
    for wrong in [reset("r", (7, 1), 8, 0), reset("r", (7, 0), 6, 0), reset("s", (7, 1), 6, 0)] {
        assert_eq!(apply(&mut store, wrong).expect_err("refused").reason(), "MARK_CHANGED");
    }
    assert_eq!(contents(&store).marks.len(), 1);
}
