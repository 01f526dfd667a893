//! Limits, the overflow of counters, and the grace period of a cluster that replaces a lost one.

use leasehold_core::{Answer, Command, LeaseState, Settings, SettingsChange};
use leasehold_types::{LeaseTime, LockDelay};

use crate::support::script::*;

#[test]
fn a_limit_error_reports_the_per_client_setting_if_it_is_the_lower_limit() {
    let settings = Settings { claims_per_client_max: 2, waiters_per_client_max: 1, ..settings() };
    let refused = [
        "TOO_MANY_WAITERS 1 per caller of waiters_per_client_max",
        "TOO_MANY_CLAIMS 2 per caller of claims_per_client_max",
    ];
    let mut state = LeaseState::new(settings);
    state.apply(LeaseTime(0), &[acquire("ann"), acquire("bob@door"), by(2, wait("eve", 9_000))]);
    check_from(state, &[(0, &[by(2, wait("cy", 9_000)), acquire("dan@gate")], &refused)]);
}

#[test]
fn a_retry_succeeds_when_a_new_claim_would_exceed_a_limit() {
    let bounds = Settings { claims_max: 3, waiters_per_resource_max: 1, ..settings() };
    check_from(
        LeaseState::new(bounds),
        &[
            (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
            (0, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
            (0, &[by(2, wait("cy", 9_000))], &["TOO_MANY_WAITERS 1 of waiters_per_resource_max"]),
            (0, &[by(2, acquire("dan@door"))], &["dan held #2 for 10000", "-> dan #2 until 10000"]),
            (1, &[by(2, acquire("eve@gate"))], &["TOO_MANY_CLAIMS 3 of claims_max"]),
            (1, &[by(2, wait("eve", 9_000))], &["TOO_MANY_CLAIMS 3 of claims_max"]),
            (1, &[acquire("eve")], &["HELD by ann #1 for 1 and another 9999, 1 waiting"]),
            (1, &[wait("bob", 9_000)], &["bob waits at 1 for 9999"]),
            (2, &[cancel("eve"), acquire("eve@gate")], &["cancelled nothing", "ENDED cancelled"]),
        ],
    );
}

#[test]
fn one_caller_is_limited_to_half_of_claims_max_and_others_can_still_acquire() {
    let bounds = Settings { claims_max: 3, ..settings() };
    check_from(
        LeaseState::new(bounds),
        &[
            (0, &[acquire("ann@a")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
            (0, &[wait("bob@a", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
            (0, &[acquire("cy@b")], &["TOO_MANY_CLAIMS 2 per caller of claims_max"]),
            (0, &[by(2, acquire("dan@b"))], &["dan held #2 for 10000", "-> dan #2 until 10000"]),
            // Ending a claim frees its owner's quota, even if another caller cancels it.
            (1, &[by(2, cancel("bob"))], &["cancelled a waiter", "-> bob cancelled"]),
            (2, &[acquire("cy@c")], &["cy held #3 for 10000", "-> cy #3 until 10002"]),
        ],
    );
}

#[test]
fn one_caller_is_limited_to_half_of_a_wait_queue_and_others_can_still_join() {
    let bounds = Settings { waiters_per_resource_max: 4, ..settings() };
    check_from(
        LeaseState::new(bounds),
        &[
            (0, &[by(2, acquire("ann"))], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
            (0, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
            (0, &[wait("cy", 9_000)], &["cy waits at 2 for 10000", "-> cy queued at 2"]),
            (
                0,
                &[wait("dan", 9_000)],
                &["TOO_MANY_WAITERS 2 per caller of waiters_per_resource_max"],
            ),
            (0, &[by(2, wait("eve", 9_000))], &["eve waits at 3 for 10000", "-> eve queued at 3"]),
            (1, &[release("lock", 1)], &["released", "-> ann released", "-> bob #2 until 10000"]),
            // Bob has the lease now, so he no longer counts as a waiter.
            (2, &[wait("dan", 9_000)], &["dan waits at 3 for 10000", "-> dan queued at 3"]),
        ],
    );
}

#[test]
fn a_batch_that_could_overflow_a_counter_is_refused_without_side_effects() {
    let state = LeaseState::after_lost_cluster(settings(), token(u64::MAX - 17), 60_000);
    let state = check_from(
        state,
        &[
            (
                60_000,
                &[acquire("ann")],
                &[
                    "ann held #18446744073709551598 for 10000",
                    "-> ann #18446744073709551598 until 70000",
                ],
            ),
            (61_000, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        ],
    );
    let before = state.snapshot();
    let many = [acquire("cy@a"), acquire("dan@b"), PULSE, PULSE];
    let state = check_from(state, &[(62_000, &many, &["COUNTER_EXHAUSTED"; 4])]);
    let state = check_from(state, &[(u64::MAX, &[PULSE], &["COUNTER_EXHAUSTED"])]);
    assert_eq!(state.snapshot(), before);
    let renewed = "ann held #18446744073709551598 for 10000";
    check_from(state, &[(62_000, &[renew(&[u64::MAX - 17], &[])], &[renewed])]);
}

#[test]
fn a_restored_cluster_grants_nothing_during_its_grace_period() {
    let state = LeaseState::after_lost_cluster(settings(), token(78), 60_000);
    assert!(state.needs_pulses());
    check_from(
        state,
        &[
            // Tokens up to 77 count as issued, but none of them is held.
            (0, &[renew(&[1, 50], &[])], &["NOT_HOLDER #1, NOT_HOLDER #50"]),
            (
                2_000,
                &[release("lock", 77), release("lock", 78)],
                &["was not held", "TOKEN_NOT_FOUND #78"],
            ),
            (
                2_000,
                &[acquire("cy"), wait("dan", 9_000)],
                &["GRACE_PERIOD 58000", "GRACE_PERIOD 58000"],
            ),
            (59_999, &[acquire("cy")], &["GRACE_PERIOD 1"]),
            (60_000, &[acquire("cy")], &["cy held #78 for 10000", "-> cy #78 until 70000"]),
        ],
    );
}

#[test]
fn a_grace_period_can_be_shortened_but_not_lengthened_or_restarted() {
    let shorten = |remaining_ms| Command::ShortenGracePeriod { remaining_ms };
    check_from(
        LeaseState::after_lost_cluster(settings(), token(78), 60_000),
        &[
            (1_000, &[shorten(u64::MAX)], &["shortened: false, 59000 left"]),
            (2_000, &[shorten(5_000)], &["shortened: true, 5000 left"]),
            // A retry keeps the end that the first attempt has set.
            (3_000, &[shorten(5_000)], &["shortened: false, 4000 left"]),
            (6_999, &[acquire("cy")], &["GRACE_PERIOD 1"]),
            (7_000, &[shorten(5_000)], &["shortened: false, 0 left"]),
            (7_000, &[acquire("cy")], &["cy held #78 for 10000", "-> cy #78 until 17000"]),
        ],
    );
}

#[test]
fn a_state_summary_contains_the_longest_leases_and_the_next_token() {
    let state = check(&[
        (0, &[acquire("ann@a")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob@a", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (0, &[by(2, acquire("cy@b"))], &["cy held #2 for 10000", "-> cy #2 until 10000"]),
    ]);
    let summary = state.freeze().summary(2);
    assert_eq!((summary.claims, summary.next_token), (3, token(3)));
    let longest: Vec<_> = summary.longest.iter().map(|lease| lease.holder.as_str()).collect();
    assert_eq!(longest, ["ann", "bob"]);
    assert_eq!(summary.settings, settings());
}

#[test]
fn lock_delay_max_applies_to_new_claims_but_not_to_existing_ones() {
    let to = Settings { lock_delay_max: LockDelay::NONE, ..settings() };
    let lower = Command::Configure(Box::new(SettingsChange { from: settings(), to }));
    let ann = [with_lock_delay(3_600_000, acquire("ann"))];
    check(&[
        (0, &[with_lock_delay(3_600_001, acquire("ann"))], &["LOCK_DELAY_TOO_LONG 3600000"]),
        (0, &ann, &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (
            0,
            &[lower, with_lock_delay(1, wait("bob", 9))],
            &["configured: true", "LOCK_DELAY_TOO_LONG 0"],
        ),
        (0, &ann, &["ann held #1 for 10000"]),
        (10_000, &[acquire("bob")], &["IN_LOCK_DELAY 3600000", "-> ann expired"]),
    ]);
}

#[test]
fn eight_callers_cannot_exhaust_the_claim_waiter_or_byte_limits() {
    for settings in [
        Settings { claims_max: 128, ..settings() },
        Settings { waiters_per_resource_max: 128, ..settings() },
        Settings { claim_bytes_max: 1 << 15, ..settings() },
    ] {
        let mut state = LeaseState::new(settings);
        for caller in 1..=9 {
            let claim = |number| by(caller, wait(&format!("{caller}-{number}"), 9));
            let outcomes = state.apply(LeaseTime(0), &Vec::from_iter((0..100).map(claim))).outcomes;
            assert!(matches!(outcomes[0].answer, Answer::Claim(_)), "{:?}", outcomes[0]);
            assert!(matches!(outcomes[99].answer, Answer::Refused(_)));
        }
    }
}
