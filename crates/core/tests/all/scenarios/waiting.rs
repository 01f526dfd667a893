//! The queue of a resource: its order, and the deadlines and wait limits of its claims.

use leasehold_core::{Acquire, Command, LeaseState, Settings};

use crate::support::script::*;

#[test]
fn waiters_are_granted_in_order_of_arrival() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (2, &[wait("cy", 9_000)], &["cy waits at 2 for 10000", "-> cy queued at 2"]),
        (3, &[wait("dan", 9_000)], &["dan waits at 3 for 10000", "-> dan queued at 3"]),
        (4, &[cancel("cy")], &["cancelled a waiter", "-> cy cancelled"]),
        (5, &[renew(&[], &["dan"])], &["dan waits at 2 for 10000"]),
        (6, &[release("lock", 1)], &["released", "-> ann released", "-> bob #2 until 10001"]),
        (7, &[release("lock", 2)], &["released", "-> bob released", "-> dan #3 until 10005"]),
    ]);
}

#[test]
fn a_disconnected_waiter_is_skipped_and_keeps_its_position() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (0, &[wait("cy", 9_000)], &["cy waits at 2 for 10000", "-> cy queued at 2"]),
        (0, &[wait("dan", 9_000)], &["dan waits at 3 for 10000", "-> dan queued at 3"]),
        (1, &[disconnect("bob")], &["disconnected: true", "-> bob disconnected"]),
        (2, &[release("lock", 1)], &["released", "-> ann released", "-> cy #2 until 10000"]),
        // A grant is never taken back.
        (3, &[disconnect("cy")], &["disconnected: false"]),
        (4, &[renew(&[], &["bob"])], &["bob waits at 1 for 10000", "-> bob reconnected"]),
        (5, &[disconnect("dan")], &["disconnected: true", "-> dan disconnected"]),
        (6, &[release("lock", 2)], &["released", "-> cy released", "-> bob #3 until 10004"]),
        // A try-lock skips the disconnected waiter too.
        (7, &[release("lock", 3)], &["released", "-> bob released"]),
        (8, &[acquire("eve")], &["eve held #4 for 10000", "-> eve #4 until 10008"]),
        (9, &[release("lock", 4)], &["released", "-> eve released"]),
        (
            10,
            &[wait("dan", 9_000)],
            &["dan held #5 for 9990", "-> dan reconnected", "-> dan #5 until 10000"],
        ),
    ]);
}

#[test]
fn granting_a_waiting_claim_does_not_change_its_deadline() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (2_000, &[wait("bob", 60_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (9_000, &[release("lock", 1)], &["released", "-> ann released", "-> bob #2 until 12000"]),
        (9_500, &[acquire("bob")], &["bob held #2 for 2500"]),
        (12_000, &[PULSE], &["pulsed", "-> bob expired"]),
    ]);
}

#[test]
fn an_unrenewed_waiter_expires_without_getting_the_lease() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob", 60_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (5_000, &[renew(&[1], &[])], &["ann held #1 for 10000"]),
        (10_000, &[release("lock", 1)], &["released", "-> bob expired", "-> ann released"]),
    ]);
}

#[test]
fn the_ttl_of_a_waiting_claim_is_capped() {
    let of = |who| with_ttl(who, 60_000);
    check(&[
        (0, &[of("ann")], &["ann held #1 for 60000", "-> ann #1 until 60000"]),
        (0, &[of("bob")], &["bob waits at 1 for 30000", "-> bob queued at 1"]),
        (0, &[of("cy")], &["cy waits at 2 for 30000", "-> cy queued at 2"]),
        (20_000, &[renew(&[], &["cy"])], &["cy waits at 2 for 30000"]),
        // Bob has not renewed his claim.
        (30_000, &[PULSE], &["pulsed", "-> bob expired"]),
        // Cy has missed a renewal, so the grant does not change the deadline. The first renewal then
        // sets it to a full ttl from now.
        (40_000, &[release("lock", 1)], &["released", "-> ann released", "-> cy #2 until 50000"]),
        (45_000, &[renew(&[2], &[])], &["cy held #2 for 60000"]),
    ]);
}

/// An Acquire that waits up to a minute, with a ttl of `ms` milliseconds.
fn with_ttl(who: &str, ms: u64) -> Command {
    let Command::Acquire(acquire) = wait(who, 60_000) else { unreachable!() };
    Command::Acquire(Acquire { ttl: ttl(ms), ..acquire })
}

#[test]
fn overdue_claims_expire_before_any_grant() {
    // Ann's lease is due at 5000 and bob's claim at 6000. Lease time jumps to 10000, so cy gets the
    // lease.
    check(&[
        (0, &[with_ttl("ann", 5_000)], &["ann held #1 for 5000", "-> ann #1 until 5000"]),
        (0, &[with_ttl("bob", 6_000)], &["bob waits at 1 for 6000", "-> bob queued at 1"]),
        (0, &[with_ttl("cy", 20_000)], &["cy waits at 2 for 20000", "-> cy queued at 2"]),
        (10_000, &[PULSE], &["pulsed", "-> ann expired", "-> bob expired", "-> cy #2 until 20000"]),
    ]);
}

/// A state with a limit of one overdue claim per entry.
fn state_with_one_expiry_per_entry() -> LeaseState {
    LeaseState::new(Settings { ends_per_entry: 1, ..settings() })
}

#[test]
fn an_overdue_waiter_is_not_granted_even_after_the_expiry_batch_limit_is_reached() {
    let steps: &[Step<'_>] = &[
        (0, &[with_ttl("ann", 5_000)], &["ann held #1 for 5000", "-> ann #1 until 5000"]),
        (0, &[with_ttl("bob", 6_000)], &["bob waits at 1 for 6000", "-> bob queued at 1"]),
        (0, &[with_ttl("cy", 20_000)], &["cy waits at 2 for 20000", "-> cy queued at 2"]),
        // Bob's claim is due exactly now. It ends in spite of the limit, because an overdue claim
        // must not get the lease.
        (6_000, &[PULSE], &["pulsed", "-> ann expired", "-> bob expired", "-> cy #2 until 20000"]),
    ];
    check_from(state_with_one_expiry_per_entry(), steps);
}

#[test]
fn a_command_first_expires_the_overdue_claims_that_it_affects() {
    let steps: &[Step<'_>] = &[
        (0, &[acquire("ann@a")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[acquire("bob@b")], &["bob held #2 for 10000", "-> bob #2 until 10000"]),
        (0, &[acquire("cy@c")], &["cy held #3 for 10000", "-> cy #3 until 10000"]),
        (10_000, &[PULSE], &["pulsed", "-> ann expired"]),
        (
            10_000,
            &[acquire("dan@c")],
            &["dan held #4 for 10000", "-> bob expired", "-> cy expired", "-> dan #4 until 20000"],
        ),
    ];
    check_from(state_with_one_expiry_per_entry(), steps);
}

#[test]
fn claims_expire_in_order_of_deadline_and_then_age() {
    let of = |who: &str, ms| Command::Acquire(Acquire { ttl: ttl(ms), ..acquire_request(who) });
    let queue = |who: &str| wait(who, 60_000);
    check(&[
        (0, &[of("ann@z", 5_000)], &["ann held #1 for 5000", "-> ann #1 until 5000"]),
        (0, &[of("bob@a", 5_000)], &["bob held #2 for 5000", "-> bob #2 until 5000"]),
        (0, &[of("cy@m", 4_000)], &["cy held #3 for 4000", "-> cy #3 until 4000"]),
        (
            0,
            &[queue("dan@a"), queue("eve@m"), queue("fay@z")],
            &[
                "dan waits at 1 for 10000",
                "eve waits at 1 for 10000",
                "fay waits at 1 for 10000",
                "-> dan queued at 1",
                "-> eve queued at 1",
                "-> fay queued at 1",
            ],
        ),
        (
            5_000,
            &[PULSE],
            &[
                "pulsed",
                "-> cy expired",
                "-> ann expired",
                "-> bob expired",
                "-> eve #4 until 10000",
                "-> fay #5 until 10000",
                "-> dan #6 until 10000",
            ],
        ),
    ]);
}

#[test]
fn the_wait_timeout_uses_lease_time_and_is_not_extended_by_renewals() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1_000, &[wait("bob", 3_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (3_999, &[renew(&[1], &["bob"])], &["ann held #1 for 10000, bob waits at 1 for 10000"]),
        // A renewal extends the deadline of a claim, but not its wait.
        (4_000, &[renew(&[], &["bob"])], &["bob waits at 1 for 10000", "-> bob wait over"]),
        (4_001, &[renew(&[], &["bob"])], &["ENDED wait over"]),
        (4_001, &[wait("bob", 3_000)], &["ENDED wait over"]),
    ]);
}

#[test]
fn a_retried_acquire_can_extend_the_wait_limit_but_not_the_ttl() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1_000, &[wait("bob", 3_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (
            2_000,
            &[wait("bob", 3_000), wait("bob", 1), acquire("bob")],
            &["bob waits at 1 for 9000"; 3],
        ),
        (3_000, &[wait("bob", 5_000)], &["bob waits at 1 for 8000"]),
        (5_999, &[PULSE], &["pulsed"]),
        (6_000, &[PULSE], &["pulsed", "-> bob wait over"]),
    ]);
}

#[test]
fn a_wait_timeout_takes_precedence_over_a_simultaneous_expiry() {
    check(&[
        (
            0,
            &[acquire("ann"), renew(&[1], &[])],
            &["ann held #1 for 10000", "NOT_HOLDER #1", "-> ann #1 until 10000"],
        ),
        (0, &[wait("bob", 10_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (0, &[wait("cy", 10_001)], &["cy waits at 2 for 10000", "-> cy queued at 2"]),
        (20_000, &[PULSE], &["pulsed", "-> ann expired", "-> bob wait over", "-> cy expired"]),
    ]);
}
