//! The token skip, and what the cluster remembers and answers for its stores.

use crate::support::script::*;
use leasehold_core::{Answer, Batch, Command, DataVersion, LeaseState, StoreCounter};
use leasehold_types::{Caller, LeaseKind, LeaseTime, Revision};

/// The token of a time in the year 2027.
const TIME: u64 = 1_800_000_000 << 20;

fn starting_at(first_token: u64) -> LeaseState {
    LeaseState::after_lost_cluster(settings(), token(first_token), 0)
}

fn skip(at: u64, to: u64) -> Batch {
    let (at, skip_to) = (LeaseTime(at), Some(token(to)));
    Batch { version: DataVersion::V2, at, skip_to, advance_to: None, commands: vec![PULSE] }
}

#[test]
fn a_skip_applies_before_an_expiry_grants_to_a_waiter() {
    let mut state = starting_at(TIME);
    state.apply(LeaseTime(0), &[acquire("ann")]);
    state.apply(LeaseTime(5_000), &[wait("bob", 30_000)]);
    let before = state.revision();
    let applied = state.apply_batch(&skip(10_000, TIME + 500));
    let (lease, _) = state.lease_by_token(token(TIME + 500)).expect("the waiter's lease");
    assert_eq!(lease.request, request("bob"));
    assert_eq!(applied.skipped_revisions, Some(Revision(before.0 + 1)..Revision(TIME + 499)));
    assert_eq!(applied.events[0].revision, Revision(TIME + 500));
}

#[test]
fn a_skip_is_ignored_backwards_above_2_to_the_53_and_without_the_clock() {
    for (first, to, next) in [
        (TIME, TIME - 1, TIME),
        (TIME, 1 << 53, 1 << 53),
        (TIME, (1 << 53) + 1, TIME),
        (1, TIME, 1),
    ] {
        let mut state = starting_at(first);
        state.apply_batch(&skip(0, to));
        assert_eq!((state.next_token(), state.revision()), (token(next), Revision(next)));
    }
}

#[test]
fn skipped_tokens_are_told_from_granted_ones_also_after_a_snapshot_of_version_1() {
    let granted = |state: &LeaseState| {
        let restored = LeaseState::restore(&state.snapshot()).expect("a snapshot");
        let summary = restored.freeze().summary(0);
        summary.next_token.get() - summary.skipped_tokens > TIME
    };
    for grants in [false, true] {
        let mut old = starting_at(TIME);
        old.apply(LeaseTime(0), &Vec::from_iter(grants.then(|| acquire("ann"))));
        let mut state = LeaseState::restore(&old.snapshot()).expect("a snapshot");
        for to in [TIME + 100, TIME + 200] {
            state.apply_batch(&skip(20_000, to));
            assert_eq!(granted(&state), grants);
        }
        state.apply(LeaseTime(20_000), &[acquire("bob")]);
        assert!(granted(&state));
    }
}

fn counter(count: u64, is_retired: bool) -> StoreCounter {
    StoreCounter { count, value: 7, floor: 9, is_retired }
}

fn swap(id: u64, from: Option<StoreCounter>, to: StoreCounter) -> Command {
    Command::SwapStoreCounter { id, from, to }
}

#[test]
fn a_store_counter_changes_only_from_its_stored_value_and_never_after_its_retirement() {
    let (first, second, retired) = (counter(1, false), counter(2, false), counter(2, true));
    let state = check(&[
        (0, &[swap(5, Some(first), second)], &["swapped: false"]),
        (0, &[swap(5, None, first), swap(5, None, second)], &["swapped: true", "swapped: false"]),
        (0, &[swap(5, Some(second), retired)], &["swapped: false"]),
        (0, &[swap(5, Some(first), retired)], &["swapped: true"]),
        (0, &[swap(5, Some(retired), second)], &["swapped: false"]),
    ]);
    assert_eq!(*state.store_counters(), [(5, retired)].into());
}

#[test]
fn a_full_table_of_store_counters_refuses_only_new_ones() {
    let mut state = LeaseState::new(settings()).with_version(DataVersion::V2);
    let (first, second) = (counter(1, false), counter(2, false));
    let all = Vec::from_iter((0..10_000).map(|id| swap(id, None, first)));
    let outcomes = state.apply(LeaseTime(0), &all).outcomes;
    assert!(outcomes.iter().all(|it| it.answer == Answer::Swapped { done: true }));
    let more = [swap(10_000, None, first), swap(0, Some(first), second)];
    check_from(state, &[(0, &more, &["swapped: false", "swapped: true"])]);
}

#[test]
fn each_rotation_raises_the_proof_epoch() {
    let rotate = [Command::RotateProofKey];
    let state = check(&[(0, &rotate, &["epoch 1"]), (0, &rotate, &["epoch 2"])]);
    assert_eq!(state.proof_epoch(), 2);
}

#[test]
fn each_live_token_is_listed_once_and_leads_to_its_oldest_lease() {
    let mut state = LeaseState::new(settings());
    let shared = |who| with_kind(LeaseKind::Shared, acquire(who));
    let slot = |who| with_kind(slot_of(3), acquire(who));
    let commands = [
        by(2, shared("ann@file")),
        shared("bob@file"),
        slot("cy@pool"),
        slot("dee@pool"),
        with_lock_delay(5_000, acquire("eve@delayed")),
        cancel("eve"),
        acquire("fay"),
    ];
    state.apply(LeaseTime(0), &commands);
    let list = |after, limit| {
        let each = state.list_tokens(after, limit).into_iter().map(|(name, tokens)| {
            format!("{name} {:?}", Vec::from_iter(tokens.iter().map(|token| token.get())))
        });
        each.collect::<Vec<_>>()
    };
    assert_eq!(list(None, 9), ["delayed []", "file [1]", "lock [5]", "pool [2, 3]"]);
    assert_eq!(list(Some("file"), 1), ["lock [5]"]);
    let owner = |number| state.lease_by_token(token(number)).map(|(it, by)| (it.request, by));
    assert_eq!((owner(1), owner(4)), (Some((request("ann"), Caller::from_number(2))), None));
}
