//! Shared leases, slots, lock-delays and notes.

use crate::support::script::*;
use leasehold_core::{Answer, Command, LeaseState, Settings};
use leasehold_types::LeaseKind::{Exclusive, Shared};
use leasehold_types::LeaseTime;

#[test]
fn readers_share_one_token_and_a_writer_has_a_larger_one() {
    check(&[
        (
            0,
            &[with_kind(Shared, acquire("ann"))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (
            5,
            &[with_kind(Shared, acquire("bob"))],
            &["bob held #1 for 10000", "-> bob #1 until 10005"],
        ),
        (6, &[acquire("cy")], &["HELD by ann #1 for 6 and another 9994, 0 waiting"]),
        (7, &[wait("cy", 60_000)], &["cy waits at 1 for 10000", "-> cy queued at 1"]),
        (8, &[cancel("ann")], &["cancelled #1", "-> ann cancelled"]),
        (9, &[cancel("bob")], &["cancelled #1", "-> bob cancelled", "-> cy #2 until 10007"]),
    ]);
}

#[test]
fn a_reader_that_comes_after_a_waiting_writer_does_not_overtake_it() {
    check(&[
        (
            0,
            &[with_kind(Shared, acquire("ann"))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (1, &[wait("cy", 60_000)], &["cy waits at 1 for 10000", "-> cy queued at 1"]),
        (
            2,
            &[with_kind(Shared, acquire("bob"))],
            &["HELD by ann #1 for 2 and another 9998, 1 waiting"],
        ),
        (
            3,
            &[with_kind(Shared, wait("bob", 60_000)), with_kind(Shared, wait("eve", 60_000))],
            &[
                "bob waits at 2 for 10000",
                "eve waits at 3 for 10000",
                "-> bob queued at 2",
                "-> eve queued at 3",
            ],
        ),
        // The writer gives up, so all readers behind it are granted.
        (
            4,
            &[cancel("cy")],
            &[
                "cancelled a waiter",
                "-> cy cancelled",
                "-> bob #1 until 10003",
                "-> eve #1 until 10003",
            ],
        ),
    ]);
}

#[test]
fn a_reader_gets_a_new_token_after_all_earlier_readers_have_released() {
    check(&[
        (
            0,
            &[with_kind(Shared, acquire("ann"))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (1, &[cancel("ann")], &["cancelled #1", "-> ann cancelled"]),
        (
            2,
            &[with_kind(Shared, acquire("bob"))],
            &["bob held #2 for 10000", "-> bob #2 until 10002"],
        ),
    ]);
}

#[test]
fn a_shared_token_works_only_for_a_forced_release_of_all_readers() {
    check(&[
        (
            0,
            &[with_kind(Shared, acquire("ann"))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (
            0,
            &[with_kind(Shared, acquire("bob"))],
            &["bob held #1 for 10000", "-> bob #1 until 10000"],
        ),
        (1, &[renew(&[1], &["bob"])], &["SHARED_TOKEN #1, bob held #1 for 10000"]),
        (2, &[release("lock", 1)], &["SHARED_TOKEN #1"]),
        (
            3,
            &[cancel("ann"), release("lock", 1)],
            &["cancelled #1", "SHARED_TOKEN #1", "-> ann cancelled"],
        ),
        (4, &[with_kind(Shared, acquire("cy"))], &["cy held #1 for 10000", "-> cy #1 until 10004"]),
        (5, &[force("lock", 1)], &["released", "-> bob forced", "-> cy forced"]),
        (6, &[force("lock", 1)], &["was not held"]),
    ]);
}

fn reader(who: &str) -> Command {
    with_lock_delay(1_000, with_kind(Shared, acquire(who)))
}

/// A state with more readers than one forced release can end.
fn large_group() -> LeaseState {
    let mut state = LeaseState::new(Settings::default());
    let readers: Vec<_> = (0..5_000).map(|number| reader(&format!("r{number}"))).collect();
    state.apply(LeaseTime(0), &readers);
    state
}

/// Applies the first step of a forced release. Returns the number of its events, and the next step.
fn first_step(state: &mut LeaseState, release: &Command) -> (usize, Command) {
    let applied = state.apply(LeaseTime(1), std::slice::from_ref(release));
    let Answer::ReleasedPart { up_to } = applied.outcomes[0].answer else {
        panic!("{:?}", applied.outcomes)
    };
    (applied.events.len(), continue_forced_release(release, up_to))
}

#[test]
fn a_forced_release_ends_readers_in_batches_before_the_writer_gets_the_lease() {
    let mut state = large_group();
    state.apply(LeaseTime(0), &[wait("cy", 60_000)]);
    let (ended, rest) = first_step(&mut state, &force("lock", 1));
    assert_eq!((ended, state.apply(LeaseTime(1), &[rest]).events.len()), (4_096, 904));
    let (granted, rest) = first_step(&mut state, &stopped(force("lock", 1)));
    assert_eq!(granted, 0);
    check_from(
        state,
        &[
            (3, &[rest], &["released", "-> cy #2 until 10000"]),
            (4, &[stopped(force("lock", 1))], &["was not held"]),
        ],
    );
}

#[test]
fn a_reader_that_joins_during_a_forced_release_keeps_its_lease_and_its_lock_delay() {
    for between in [vec![reader("new")], vec![reader("new"), cancel("new")]] {
        let mut state = large_group();
        let (_, rest) = first_step(&mut state, &stopped(force("lock", 1)));
        state.apply(LeaseTime(2), &between);
        let applied = state.apply(LeaseTime(3), &[rest, acquire("writer")]);
        assert_eq!(applied.outcomes[0].answer, Answer::Released { was_held: true });
        assert!(matches!(applied.outcomes[1].answer, Answer::Refused(_)), "after {between:?}");
        assert_eq!(applied.events.len(), 904);
    }
}

#[test]
fn a_semaphore_grants_the_lowest_free_slot_and_queues_claims_when_full() {
    let slot = |who| with_kind(slot_of(3), wait(who, 60_000));
    check(&[
        (
            0,
            &[slot("ann"), slot("bob"), slot("cy"), slot("dan")],
            &[
                "ann held #1 on slot 0 for 10000",
                "bob held #2 on slot 1 for 10000",
                "cy held #3 on slot 2 for 10000",
                "dan waits at 1 for 10000",
                "-> ann #1 until 10000",
                "-> bob #2 until 10000",
                "-> cy #3 until 10000",
                "-> dan queued at 1",
            ],
        ),
        (1, &[release("lock", 2)], &["released", "-> bob released", "-> dan #4 until 10000"]),
        (1, &[renew(&[4], &[])], &["dan held #4 on slot 1 for 10000"]),
        (2, &[release("lock", 1)], &["released", "-> ann released"]),
        (2, &[slot("eve")], &["eve held #5 on slot 0 for 10000", "-> eve #5 until 10002"]),
    ]);
}

#[test]
fn a_claim_with_a_lower_slot_count_waits_for_a_free_slot_in_its_range() {
    check(&[
        (
            0,
            &[with_kind(slot_of(3), acquire("ann")), with_kind(slot_of(3), acquire("bob"))],
            &[
                "ann held #1 on slot 0 for 10000",
                "bob held #2 on slot 1 for 10000",
                "-> ann #1 until 10000",
                "-> bob #2 until 10000",
            ],
        ),
        (
            0,
            &[
                with_kind(slot_of(2), wait("cy", 60_000)),
                with_kind(slot_of(3), wait("dan", 60_000)),
            ],
            &[
                "cy waits at 1 for 10000",
                "dan waits at 2 for 10000",
                "-> cy queued at 1",
                "-> dan queued at 2",
            ],
        ),
        (
            1,
            &[release("lock", 1)],
            &["released", "-> ann released", "-> cy #3 until 10000", "-> dan #4 until 10000"],
        ),
        (
            1,
            &[renew(&[3, 4], &[])],
            &["cy held #3 on slot 0 for 10000, dan held #4 on slot 2 for 10000"],
        ),
    ]);
}

#[test]
fn a_resource_cannot_be_used_as_a_semaphore_and_a_lock_at_the_same_time() {
    check(&[
        (
            0,
            &[with_lock_delay(5_000, with_kind(slot_of(1), acquire("ann")))],
            &["ann held #1 on slot 0 for 10000", "-> ann #1 until 10000"],
        ),
        (
            1,
            &[wait("bob", 60_000), with_kind(Shared, acquire("bob"))],
            &["KIND_MISMATCH slots: true"; 2],
        ),
        (2, &[release("lock", 1)], &["released", "-> ann released"]),
        (3, &[wait("bob", 60_000)], &["KIND_MISMATCH slots: true"]),
        (
            5_002,
            &[acquire("bob"), with_kind(slot_of(9), wait("ann2", 60_000))],
            &["bob held #2 for 10000", "KIND_MISMATCH slots: false", "-> bob #2 until 15002"],
        ),
    ]);
}

#[test]
fn the_lock_delay_applies_unless_the_release_sets_work_stopped() {
    let lease = |who| with_lock_delay(5_000, acquire(who));
    check(&[
        (0, &[lease("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1, &[stopped(release("lock", 1))], &["released", "-> ann released"]),
        (1, &[lease("bob")], &["bob held #2 for 10000", "-> bob #2 until 10001"]),
        // A release without `work_stopped` starts the lock-delay. Client libraries send it for a
        // lost lease, whose work may still be running.
        (2, &[release("lock", 2)], &["released", "-> bob released"]),
        (3, &[lease("cy")], &["IN_LOCK_DELAY 4999"]),
        (3, &[wait("cy", 60_000)], &["cy waits at 1 for 10000", "-> cy queued at 1"]),
        (5_001, &[PULSE], &["pulsed"]),
        (5_002, &[PULSE], &["pulsed", "-> cy #3 until 10003"]),
        (5_003, &[cancel("cy")], &["cancelled #3", "-> cy cancelled"]),
        (6_000, &[lease("dan")], &["dan held #4 for 10000", "-> dan #4 until 16000"]),
        (16_000, &[PULSE], &["pulsed", "-> dan expired"]),
        (20_999, &[acquire("eve")], &["IN_LOCK_DELAY 1"]),
        (21_000, &[lease("eve")], &["eve held #5 for 10000", "-> eve #5 until 31000"]),
        (21_001, &[force("lock", 5)], &["released", "-> eve forced"]),
        (21_002, &[acquire("ann2")], &["IN_LOCK_DELAY 4999"]),
    ]);
}

#[test]
fn hold_at_least_starts_at_the_grant_and_never_shortens_the_lock_delay() {
    let job = |who| with_hold_at_least(30_000, acquire(who));
    check(&[
        (0, &[with_hold_at_least(3_600_001, acquire("ann"))], &["LOCK_DELAY_TOO_LONG 3600000"]),
        (0, &[job("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1, &[stopped(release("lock", 1))], &["released", "-> ann released"]),
        (1, &[job("bob")], &["bob held #2 for 10000", "-> bob #2 until 10001"]),
        (500, &[release("lock", 2)], &["released", "-> bob released"]),
        (30_000, &[job("cy")], &["IN_LOCK_DELAY 1"]),
        (30_001, &[job("cy")], &["cy held #3 for 10000", "-> cy #3 until 40001"]),
        (40_001, &[job("dan")], &["IN_LOCK_DELAY 20000", "-> cy expired"]),
        (
            70_000,
            &[with_lock_delay(25_000, job("dan"))],
            &["dan held #4 for 10000", "-> dan #4 until 80000"],
        ),
        (79_000, &[release("lock", 4)], &["released", "-> dan released"]),
        (79_000, &[job("eve")], &["IN_LOCK_DELAY 25000"]),
    ]);
}

#[test]
fn next_deadline_returns_the_lock_delay_end_after_an_early_cancel() {
    let state = check(&[
        (
            0,
            &[with_lock_delay(7, acquire("ann"))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (1, &[cancel("ann")], &["cancelled #1", "-> ann cancelled"]),
    ]);
    assert_eq!(state.next_deadline().map(|due| due.0), Some(8));
    assert_eq!(state.get("lock").expect("it is closed").lock_delay_ends_in_ms, Some(7));
}

#[test]
fn a_slot_in_lock_delay_is_skipped() {
    let slot = |who| with_lock_delay(5_000, with_kind(slot_of(2), acquire(who)));
    check(&[
        (0, &[slot("ann")], &["ann held #1 on slot 0 for 10000", "-> ann #1 until 10000"]),
        (1, &[release("lock", 1)], &["released", "-> ann released"]),
        (2, &[slot("bob")], &["bob held #2 on slot 1 for 10000", "-> bob #2 until 10002"]),
        (3, &[slot("cy")], &["HELD by bob #2 for 1 and another 9999, 0 waiting"]),
        (5_001, &[slot("cy")], &["cy held #3 on slot 0 for 10000", "-> cy #3 until 15001"]),
    ]);
}

#[test]
fn the_lock_delay_of_a_reader_blocks_only_writers() {
    check(&[
        (
            0,
            &[with_lock_delay(5_000, with_kind(Shared, acquire("ann")))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (1, &[cancel("ann")], &["cancelled #1", "-> ann cancelled"]),
        (2, &[acquire("cy")], &["IN_LOCK_DELAY 4999"]),
        (
            3,
            &[with_kind(Shared, acquire("bob"))],
            &["bob held #2 for 10000", "-> bob #2 until 10003"],
        ),
        (4, &[cancel("bob")], &["cancelled #2", "-> bob cancelled"]),
        (5, &[acquire("cy")], &["IN_LOCK_DELAY 4996"]),
        (5_001, &[acquire("cy")], &["cy held #3 for 10000", "-> cy #3 until 15001"]),
    ]);
}

#[test]
fn a_retry_may_change_the_note_but_not_the_kind_or_lock_delay() {
    check(&[
        (
            0,
            &[with_note("a", with_lock_delay(9, with_kind(Shared, acquire("ann"))))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (1, &[with_lock_delay(9, with_kind(Exclusive, acquire("ann")))], &["REQUEST_REUSED kind"]),
        (1, &[with_kind(Shared, acquire("ann"))], &["REQUEST_REUSED lock_delay"]),
        (
            1,
            &[with_note("b", with_lock_delay(9, with_kind(Shared, acquire("ann"))))],
            &["ann held #1 for 9999"],
        ),
    ]);
}

#[test]
fn set_note_replaces_the_note_and_emits_an_event_only_on_change() {
    let state = check(&[
        (
            0,
            &[with_note("10.0.0.7", acquire("ann"))],
            &["ann held #1 for 10000", "-> ann #1 until 10000"],
        ),
        (1, &[set_note("ann", "10.0.0.8")], &["ann held #1 for 9999", "-> ann says \"10.0.0.8\""]),
        // Nothing has changed, so there is no event.
        (2, &[set_note("ann", "10.0.0.8")], &["ann held #1 for 9998"]),
        (3, &[set_note("bob", "me")], &["ENDED expired"]),
    ]);
    let lease = state.get("lock").and_then(|view| view.lease).expect("it is held");
    assert_eq!(lease.note.as_str(), "10.0.0.8");
}

#[test]
fn a_delayed_note_update_does_not_overwrite_a_newer_note() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[set_note_numbered("ann", "", 2)], &["ann held #1 for 10000"]),
        // An update without a sequence number does not reset the sequence.
        (0, &[set_note_numbered("ann", "", 0)], &["ann held #1 for 10000"]),
        (0, &[set_note_numbered("ann", "old", 1)], &["ann held #1 for 10000"]),
        (
            0,
            &[set_note_numbered("ann", "new", 3)],
            &["ann held #1 for 10000", "-> ann says \"new\""],
        ),
    ]);
}

#[test]
fn lease_durations_in_a_backup_summary_include_the_lock_delay() {
    let mut state = leasehold_core::LeaseState::new(settings());
    let mut slow = acquire_request("bob@other");
    slow.terms.lock_delay = leasehold_types::LockDelay::from_ms(5_000).expect("a lock-delay");
    state.apply(
        leasehold_types::LeaseTime(0),
        &[acquire("ann"), leasehold_core::Command::Acquire(slow)],
    );
    assert_eq!(state.freeze().summary(1).longest[0].lasts_ms, 15_000);
}

#[test]
fn notes_count_towards_claim_bytes_max_and_one_caller_may_use_half_of_the_limit() {
    // Room for ten claims with a note, and for all but one byte of the next.
    const HALF: u64 = 10 * (2 + 32 + 1_024) + 64;
    let x = &"x".repeat(65 - 32 - "annlock".len());
    let settings = leasehold_core::Settings { claim_bytes_max: 2 * HALF, ..settings() };
    let mut state = leasehold_core::LeaseState::new(settings);
    let text = "x".repeat(1_024);
    let claims: Vec<_> =
        (0..10).map(|number| with_note(&text, acquire(&format!("{number}@{number}")))).collect();
    let batch = |commands| leasehold_core::Batch {
        version: leasehold_core::DataVersion::NEWEST,
        at: leasehold_types::LeaseTime(0),
        skip_to: None,
        advance_to: None,
        commands,
    };
    let applied = state.apply_batch(&batch(claims));
    assert!(
        applied
            .outcomes
            .iter()
            .all(|outcome| { matches!(outcome.answer, leasehold_core::Answer::Claim(_)) })
    );
    let refused = format!("TOO_MANY_NOTES {HALF} per caller of claim_bytes_max");
    let refused = refused.as_str();
    check_from(
        state,
        &[
            (1, &[with_note(x, acquire("ann"))], &[refused]),
            (1, &[acquire("ann")], &["ann held #11 for 10000", "-> ann #11 until 10001"]),
            (1, &[set_note("ann", x)], &[refused]),
            // A note of the same length needs no extra quota, and a shorter note frees quota.
            (
                1,
                &[set_note("7", &"y".repeat(1_023))],
                &["7 held #8 for 9999", &format!("-> 7 says {:?}", "y".repeat(1_023))],
            ),
            (1, &[set_note("ann", x)], &["ann held #11 for 10000", &format!("-> ann says {x:?}")]),
            (
                1,
                &[by(2, with_note(x, acquire("bob@door")))],
                &["bob held #12 for 10000", "-> bob #12 until 10001"],
            ),
        ],
    );
}

#[test]
fn querying_a_resource_returns_all_readers_and_waiters() {
    let state = check(&[
        (
            0,
            &[
                with_kind(Shared, acquire("ann")),
                with_kind(Shared, acquire("bob")),
                with_kind(Shared, acquire("cy")),
            ],
            &[
                "ann held #1 for 10000",
                "bob held #1 for 10000",
                "cy held #1 for 10000",
                "-> ann #1 until 10000",
                "-> bob #1 until 10000",
                "-> cy #1 until 10000",
            ],
        ),
        (1, &[wait("dan", 60_000)], &["dan waits at 1 for 10000", "-> dan queued at 1"]),
        (2, &[cancel("ann")], &["cancelled #1", "-> ann cancelled"]),
    ]);
    let view = state.get("lock").expect("it is held");
    assert_eq!((view.holders, view.queue_length), (2, 1));
    let crowd = state.resource_claims("lock", 10);
    let others: Vec<_> = crowd.others.iter().map(|lease| lease.claim.holder.as_str()).collect();
    let waiting: Vec<_> = crowd.waiting.iter().map(|(claim, ..)| claim.holder.as_str()).collect();
    assert_eq!((others, waiting), (vec!["cy"], vec!["dan"]));
}

#[test]
fn an_exclusive_acquire_does_not_expire_all_overdue_readers_in_one_log_entry() {
    let settings = leasehold_core::Settings { ends_per_entry: 2, ..settings() };
    let mut state = leasehold_core::LeaseState::new(settings);
    let readers = (0..20).map(|number| {
        let mut reader = acquire_request(&number.to_string());
        reader.terms.kind = leasehold_types::LeaseKind::Shared;
        leasehold_core::Command::Acquire(reader)
    });
    state.apply(leasehold_types::LeaseTime(0), &readers.collect::<Vec<_>>());
    assert_eq!(state.apply(leasehold_types::LeaseTime(10_000), &[acquire("ann")]).events.len(), 3);
}
