//! Tests of prunes. The model checks them in random runs, too.

use super::*;
use crate::rules::PruneResult;

/// Runs all steps of a prune. Returns the numbers of deleted and of kept high-water marks.
fn prune_all(store: &mut Storage, prefix: &str, floor: u64) -> (u64, u64) {
    let Request::Prune(mut step) = prune(prefix, floor) else { unreachable!("it is a prune") };
    let mut sum = (0, 0);
    loop {
        let outcome = store.transact(|txn| txn.apply(Caller::NODE, &Request::Prune(step.clone())));
        let result = outcome.expect("the disk is healthy").expect("accepted");
        let PruneResult { deleted, kept, next } = result.into_prune();
        (sum, step.after) = ((sum.0 + deleted, sum.1 + kept), next);
        if step.after.is_empty() {
            return sum;
        }
    }
}

#[test]
fn prune_deletes_only_old_empty_resources_and_never_allows_old_tokens_or_versions() {
    let (backend, mut store) = new_store();
    for request in [
        write("order/done", 8, 1, [put("k", "v")]),
        write("order/done", 8, 2, [delete("k")]),
        write("order/with data", 7, 1, [put("k", "v")]),
        write("order/held", 9, 1, []),
        write("order0", 3, 1, []),
    ] {
        apply(&mut store, request).expect("accepted");
    }
    assert_eq!(prune_all(&mut store, "order/", 9), (1, 2));
    assert_eq!(prune_all(&mut store, "order/d", 5), (0, 0));
    let mut store = killed(&backend, &options());
    let left = Vec::from_iter(contents(&store).marks.into_iter().map(|mark| mark.0));
    assert_eq!(left, ["order/held", "order/with data", "order0"]);
    for late in
        [write("order/done", 8, 3, []), raise("order/new", 8), reset("order/held", (9, 1), 8, 0)]
    {
        assert_eq!(apply(&mut store, late), below_floor(8, 9));
    }
    apply(&mut store, write("order0", 3, 2, [])).expect("is outside the prefix");
    assert_eq!(apply(&mut store, write("order/done", 9, 1, [put("k", "v")])), written(9, 1, 3));
}

#[test]
fn prune_keeps_a_resource_that_is_first_written_in_the_same_transaction() {
    let (backend, mut store) = new_store();
    apply(&mut store, raise("r", 7)).expect("accepted");
    let group = [write("r", 7, 1, [put("k", "v")]), prune("", 8), write("s", 7, 1, [])];
    let outcomes = store.apply(&group).expect("the disk is healthy");
    assert_eq!(outcomes, [written(7, 1, 1), Ok(WriteResult::NONE), below_floor(7, 8)]);
    assert_eq!(contents(&restarted(&backend, store)).marks.len(), 1);
}

#[test]
fn a_multi_step_prune_frees_the_quota_of_the_creator() {
    let options = Options { resources_max: 5_000, ..options() };
    let mut store = open(&Backend::default(), &options).expect("opens");
    let create = |store: &mut Storage, token| {
        let requests = Vec::from_iter((0..3_000).map(|at| raise(&format!("{token}/{at}"), token)));
        let accepted = store.transact(|txn| {
            let outcomes = requests.iter().map(|it| txn.apply(Caller::from_number(1), it));
            Ok(outcomes.filter(|outcome| matches!(outcome, Ok(Ok(_)))).count())
        });
        accepted.expect("the disk is healthy")
    };
    for token in 1..=2 {
        assert_eq!(create(&mut store, token), 2_500, "one client gets half");
        assert_eq!(prune_all(&mut store, "", token), (0, 2_500));
        assert_eq!(prune_all(&mut store, "", token + 1), (2_500, 0));
    }
}

#[test]
fn a_prune_that_only_raises_a_prefix_floor_is_durable() {
    let (backend, mut store) = new_store();
    // The second prune changes neither a high-water mark nor the highest prefix floor.
    for (prefix, floor) in [("a", 9), ("b", 5)] {
        assert_eq!(prune_all(&mut store, prefix, floor), (0, 0));
    }
    assert_eq!(apply(&mut killed(&backend, &options()), raise("b", 4)), below_floor(4, 5));
}

#[test]
fn a_partial_prune_frees_only_the_quota_of_the_deleted_resources() {
    let options = Options { resources_per_client_max: 3, ..options() };
    let mut store = open(&Backend::default(), &options).expect("opens");
    let create = |store: &mut Storage, client, prefix| {
        let accepted = (1..=4).filter(|token| {
            let request = raise(&format!("{prefix}/{token}"), *token);
            let outcome = store.transact(|txn| txn.apply(Caller::from_number(client), &request));
            outcome.expect("the disk is healthy").is_ok()
        });
        accepted.count()
    };
    assert_eq!([create(&mut store, 1, "a"), create(&mut store, 2, "b")], [3, 3]);
    assert_eq!(prune_all(&mut store, "a/", 3), (2, 1));
    assert_eq!([create(&mut store, 1, "c"), create(&mut store, 2, "d")], [2, 0]);
}
