//! Granting, refusing, renewing, releasing and expiring leases.

use leasehold_core::LeaseState;
use leasehold_types::LeaseTime;

use crate::support::script::*;

#[test]
fn acquire_grants_a_free_resource_and_otherwise_reports_the_current_holder() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (3_000, &[acquire("bob")], &["HELD by ann #1 for 3000 and another 7000, 0 waiting"]),
        (3_000, &[wait("cy", 5_000)], &["cy waits at 1 for 10000", "-> cy queued at 1"]),
        (4_000, &[acquire("bob")], &["HELD by ann #1 for 4000 and another 6000, 1 waiting"]),
    ]);
}

#[test]
fn tokens_increase_across_all_resources() {
    check(&[
        (0, &[acquire("ann@a")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[acquire("bob@b")], &["bob held #2 for 10000", "-> bob #2 until 10000"]),
        (0, &[release("a", 1)], &["released", "-> ann released"]),
        (0, &[acquire("cy@a")], &["cy held #3 for 10000", "-> cy #3 until 10000"]),
    ]);
}

#[test]
fn a_token_is_not_reused_even_after_the_state_is_empty() {
    let later = settings().request_id_retention_ms + 20_000;
    let state = check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[release("lock", 1)], &["released", "-> ann released"]),
        (0, &[acquire("bob")], &["bob held #2 for 10000", "-> bob #2 until 10000"]),
        (10_000, &[PULSE], &["pulsed", "-> bob expired"]),
        (later, &[PULSE], &["pulsed"]),
    ]);
    assert_eq!((state.claims_len(), state.ended_len()), (0, 0));
    check_from(state, &[(later, &[acquire("cy")], &["cy held #3 for 10000", &granted(3, later)])]);
}

fn granted(number: u64, at: u64) -> String {
    format!("-> cy #{number} until {}", at + 10_000)
}

#[test]
fn a_release_grants_to_the_next_waiter_within_the_batch() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (
            1_000,
            &[release("lock", 1), acquire("cy"), release("lock", 2), acquire("cy")],
            &[
                "released",
                "HELD by bob #2 for 0 and another 9000, 0 waiting",
                "released",
                "cy held #3 for 10000",
                "-> ann released",
                "-> bob #2 until 10000",
                "-> bob released",
                "-> cy #3 until 11000",
            ],
        ),
    ]);
}

#[test]
fn a_release_ends_only_the_lease_with_its_token() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1, &[acquire("bob@door")], &["bob held #2 for 10000", "-> bob #2 until 10001"]),
        (2, &[release("lock", 2)], &["WRONG_RESOURCE of door"]),
        (3, &[release("lock", 3)], &["TOKEN_NOT_FOUND #3"]),
        (4, &[release("lock", u64::MAX)], &["TOKEN_NOT_FOUND #18446744073709551615"]),
        (5, &[release("lock", 1)], &["released", "-> ann released"]),
        (6, &[acquire("cy")], &["cy held #3 for 10000", "-> cy #3 until 10006"]),
        (7, &[release("lock", 1)], &["was not held"]),
        (7, &[release("door", 1)], &["was not held"]),
        (8, &[renew(&[3], &[])], &["cy held #3 for 10000"]),
    ]);
}

#[test]
fn only_the_owner_may_use_a_token_but_any_caller_may_use_a_request_id() {
    const ANN: u64 = 0b01 << 62 | 1;
    const BOB: u64 = 0b01 << 62 | 2;
    const ADDRESS: u64 = 3;
    let forced = force("lock", 3);
    check(&[
        (0, &[by(ANN, acquire("ann"))], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1, &[by(BOB, release("lock", 1)), by(BOB, renew(&[1], &[]))], &["NOT_OWNER #1"; 2]),
        // A guessed token does not reveal which resource it belongs to.
        (1, &[by(ADDRESS, release("door", 1))], &["NOT_OWNER #1"]),
        (2, &[by(BOB, renew(&[], &["ann"]))], &["ann held #1 for 10000"]),
        (3, &[by(ANN, renew(&[1], &[]))], &["ann held #1 for 10000"]),
        (4, &[by(ANN, release("lock", 1))], &["released", "-> ann released"]),
        // Addresses are not authenticated, so any caller may use a lease without a principal.
        (5, &[by(7, acquire("cy"))], &["cy held #2 for 10000", "-> cy #2 until 10005"]),
        (5, &[by(BOB, renew(&[2], &[]))], &["cy held #2 for 10000"]),
        (6, &[by(ADDRESS, release("lock", 2))], &["released", "-> cy released"]),
        (7, &[by(ANN, acquire("dan"))], &["dan held #3 for 10000", "-> dan #3 until 10007"]),
        (8, &[forced], &["released", "-> dan forced"]),
    ]);
}

#[test]
fn a_lease_expires_exactly_at_its_deadline() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (9_999, &[acquire("bob")], &["HELD by ann #1 for 9999 and another 1, 0 waiting"]),
        (
            10_000,
            &[acquire("cy")],
            &["cy held #2 for 10000", "-> ann expired", "-> cy #2 until 20000"],
        ),
    ]);
}

#[test]
fn a_renewal_restarts_the_ttl_and_never_shortens_the_lease() {
    check(&[
        (5_000, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 15000"]),
        (9_000, &[renew(&[1], &["ann"])], &["ann held #1 for 10000, ann held #1 for 10000"]),
        // A new leader may send a smaller timestamp. Lease time then does not advance.
        (4_000, &[renew(&[1], &[])], &["ann held #1 for 10000"]),
        (18_999, &[PULSE], &["pulsed"]),
        (19_000, &[PULSE], &["pulsed", "-> ann expired"]),
    ]);
}

#[test]
fn renewals_in_separate_batches_extend_every_deadline() {
    // This test keeps one state for all batches, as a node does. `check` would restore the state
    // after each batch, and so rebuild the index of deadlines.
    let mut state = LeaseState::new(settings());
    state.apply(LeaseTime(0), &[acquire("ann@a"), acquire("bob@b"), acquire("cy@c")]);
    state.apply(LeaseTime(4_000), &[renew(&[1], &[])]);
    state.apply(LeaseTime(5_000), &[renew(&[3], &[])]);
    for (holder, deadline) in [("bob", 10_000), ("ann", 14_000), ("cy", 15_000)] {
        assert_eq!(state.next_deadline(), Some(LeaseTime(deadline)));
        assert_eq!(state.apply(LeaseTime(deadline - 1), &[PULSE]).events, []);
        let ended = state.apply(LeaseTime(deadline), &[PULSE]).events;
        assert_eq!(ended.iter().map(|event| event.holder.as_str()).collect::<Vec<_>>(), [holder]);
    }
    assert_eq!(state.next_deadline(), None);
}

#[test]
fn an_old_timestamp_does_not_move_lease_time_back() {
    check(&[
        (3_000, &[PULSE], &["pulsed"]),
        (10, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 13000"]),
    ]);
}

#[test]
fn renewals_are_applied_before_expiry_within_a_batch() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob", 60_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (
            12_000,
            &[acquire("cy"), PULSE, renew(&[1], &["bob"])],
            &[
                "HELD by ann #1 for 12000 and another 10000, 1 waiting",
                "pulsed",
                "ann held #1 for 10000, bob waits at 1 for 10000",
            ],
        ),
    ]);
}

#[test]
fn a_retry_reports_only_the_remaining_ttl() {
    // The response to the Acquire at 0 s was lost. The retry at 3 s finds seven of the ten seconds
    // left.
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (3_000, &[acquire("ann")], &["ann held #1 for 7000"]),
        (10_000, &[acquire("ann")], &["ENDED expired", "-> ann expired"]),
    ]);
}

#[test]
fn a_lease_deadline_is_computed_from_the_batch_timestamp() {
    // A batch is opened at 0, and ann's Acquire joins it at 200. So the timestamp must be at least
    // 200. With a timestamp of 0, bob could get the resource at 10000, while ann relies on her
    // lease until 10200.
    let [opened, closed] = [0, 200].map(|stamp| {
        let mut state = LeaseState::new(settings());
        state.apply(LeaseTime(stamp), &[PULSE, acquire("ann")]);
        state.next_deadline()
    });
    assert_eq!((opened, closed), (Some(LeaseTime(10_000)), Some(LeaseTime(10_200))));
}

#[test]
fn the_lease_of_a_dead_holder_expires_despite_leader_changes() {
    // The leader changes every 0.9 s. Each new leader continues from the lease time of the last
    // entry, so each change loses up to 250 ms.
    let mut state = check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob", 60_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
    ]);
    let (mut leaders, mut counted) = (0, 0);
    while state.next_token() == token(2) {
        let start = state.now().0;
        for elapsed in [0, 250, 500, 750] {
            let bob = renew(&[], &["bob"]);
            state.apply(LeaseTime(start + elapsed), &[bob]);
        }
        leaders += 1;
        counted += 900;
        assert!(leaders <= 14, "ann is dead and still holds");
    }
    assert!(counted <= 10_000 + leaders * 250, "each failover adds at most one stamp interval");
}
