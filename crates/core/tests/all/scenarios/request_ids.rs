//! One request id is one claim, even if the request arrives several times and through several
//! nodes.

use leasehold_core::{Acquire, Command, LeaseState, Settings, SettingsChange};
use leasehold_types::{Holder, LeaseTime, RequestId};

use crate::support::script::*;

#[test]
fn retries_through_different_nodes_get_the_same_claim() {
    // The call through one node failed, so the client sent the request through another node too.
    // Both calls get the same claim.
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (
            0,
            &[wait("bob", 60_000), wait("bob", 60_000)],
            &["bob waits at 1 for 10000", "bob waits at 1 for 10000", "-> bob queued at 1"],
        ),
        (1_000, &[release("lock", 1)], &["released", "-> ann released", "-> bob #2 until 10000"]),
        (2_000, &[wait("bob", 60_000)], &["bob held #2 for 8000"]),
        (2_000, &[wait("ann", 60_000)], &["ENDED released"]),
    ]);
}

#[test]
fn a_reused_request_id_is_refused_with_the_first_differing_field() {
    let ann = acquire_request("ann");
    let other = |change: fn(&mut Acquire)| {
        let mut acquire = ann.clone();
        change(&mut acquire);
        Command::Acquire(acquire)
    };
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (
            1_000,
            &[
                acquire("ann@door"),
                other(|acquire| acquire.holder = Holder::new("bob").expect("a holder")),
                other(|acquire| acquire.ttl = ttl(10_001)),
                acquire("ann"),
            ],
            &[
                "REQUEST_REUSED resource",
                "REQUEST_REUSED holder",
                "REQUEST_REUSED ttl",
                "ann held #1 for 9000",
            ],
        ),
    ]);
}

#[test]
fn a_retry_is_compared_with_the_requested_ttl_not_the_clamped_one() {
    let of = |ms| Command::Acquire(Acquire { ttl: ttl(ms), ..acquire_request("ann") });
    check(&[
        (0, &[of(1)], &["ann held #1 for 1000", "-> ann #1 until 1000"]),
        (1, &[of(1), of(1_000)], &["ann held #1 for 999", "REQUEST_REUSED ttl"]),
    ]);
}

#[test]
fn ttl_max_applies_to_new_requests_but_not_to_retries_of_granted_ones() {
    let of = |who, ms| Command::Acquire(Acquire { ttl: ttl(ms), ..acquire_request(who) });
    let mut state = check(&[
        (0, &[of("ann", 60_001)], &["TTL_TOO_LONG 60000"]),
        (0, &[of("ann", 60_000)], &["ann held #1 for 60000", "-> ann #1 until 60000"]),
    ]);
    let to = Settings { ttl_max: ttl(5_000), ..settings() };
    let lower = Command::Configure(Box::new(SettingsChange { from: settings(), to }));
    state.apply(LeaseTime(0), &[lower]);
    let again = [of("ann", 60_000), of("bob", 60_000)];
    check_from(state, &[(1, &again, &["ann held #1 for 59999", "TTL_TOO_LONG 5000"])]);
}

#[test]
fn an_acquire_that_arrives_after_its_cancel_is_refused() {
    check(&[
        (0, &[cancel("ann")], &["cancelled nothing"]),
        (1_000, &[acquire("ann")], &["ENDED cancelled"]),
        (1_000, &[cancel("ann")], &["cancelled nothing"]),
        // The second Cancel did not extend the time for which the id is remembered.
        (59_999, &[acquire("ann")], &["ENDED cancelled"]),
        (60_000, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 70000"]),
    ]);
}

#[test]
fn cancelling_an_already_granted_claim_passes_the_lease_to_the_next_waiter() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (1, &[release("lock", 1)], &["released", "-> ann released", "-> bob #2 until 10000"]),
        (1, &[wait("cy", 9_000)], &["cy waits at 1 for 10000", "-> cy queued at 1"]),
        (2, &[cancel("bob")], &["cancelled #2", "-> bob cancelled", "-> cy #3 until 10001"]),
        (3, &[renew(&[2], &["bob"])], &["NOT_HOLDER #2, ENDED cancelled"]),
    ]);
}

#[test]
fn a_refused_request_id_can_still_be_granted_until_the_client_cancels_it() {
    let refused = "HELD by ann #1 for 1000 and another 9000, 0 waiting";
    let until_release: [Step<'_>; 2] = [
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1_000, &[acquire("bob")], &[refused]),
    ];
    let release: Step<'_> = (2_000, &[release("lock", 1)], &["released", "-> ann released"]);
    let [first, second] = until_release;
    // A delayed copy of the refused Acquire can still be granted.
    let granted = &["bob held #2 for 10000", "-> bob #2 until 12000"][..];
    check(&[first, second, release, (2_000, &[acquire("bob")], granted)]);
    // To prevent this, the client cancels the id before it reports the refusal.
    let cancel: Step<'_> = (1_500, &[cancel("bob")], &["cancelled nothing"]);
    check(&[first, second, cancel, release, (2_000, &[acquire("bob")], &["ENDED cancelled"])]);
}

#[test]
fn a_renewal_reports_a_grant_whose_event_was_lost() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[wait("bob", 9_000)], &["bob waits at 1 for 10000", "-> bob queued at 1"]),
        (1, &[release("lock", 1)], &["released", "-> ann released", "-> bob #2 until 10000"]),
        (3_000, &[renew(&[], &["bob"])], &["bob held #2 for 10000"]),
    ]);
}

#[test]
fn ended_request_ids_are_retained_for_the_configured_time() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (5_000, &[release("lock", 1)], &["released", "-> ann released"]),
        (64_999, &[acquire("ann")], &["ENDED released"]),
        // The id is now forgotten, so a late copy counts as a new request. It gets a new token.
        (65_000, &[renew(&[], &["ann"])], &["ENDED expired"]),
        (65_000, &[acquire("ann")], &["ann held #2 for 10000", "-> ann #2 until 75000"]),
    ]);
}

#[test]
fn the_oldest_ended_request_id_is_evicted_at_the_limit() {
    let state = LeaseState::new(Settings { request_ids_retained_max: 2, ..settings() });
    let state = check_from(
        state,
        &[
            (0, &[cancel("ann"), cancel("bob")], &["cancelled nothing", "cancelled nothing"]),
            (500, &[cancel("cy")], &["cancelled nothing"]),
            (500, &[acquire("cy"), acquire("bob")], &["ENDED cancelled", "ENDED cancelled"]),
            (600, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10600"]),
        ],
    );
    assert_eq!(state.ended_len(), 2);
}

#[test]
fn a_late_duplicate_acquire_is_still_refused_after_a_flood_of_cancels() {
    let state = LeaseState::new(Settings { request_ids_retained_max: 4, ..settings() });
    let (ann, end) = ([acquire("ann")], release("lock", 1));
    let state = check_from(
        state,
        &[
            (0, &ann, &["ann held #1 for 10000", "-> ann #1 until 10000"]),
            (0, &[end], &["released", "-> ann released"]),
        ],
    );
    // Attacker 1 has the same address as its victim.
    for attacker in [1, 2] {
        let flood: Vec<Command> =
            (0..100).map(|number| by(attacker, cancel(&format!("x{number}")))).collect();
        let steps: [Step<'_>; 2] =
            [(1, &flood, &["cancelled nothing"; 100]), (2, &ann, &["ENDED released"])];
        assert_eq!(check_from(state.clone(), &steps).ended_len(), 4);
    }
}

#[test]
fn a_busy_caller_does_not_evict_the_request_ids_of_other_callers() {
    let mut state = LeaseState::new(Settings { request_ids_retained_max: 4, ..settings() });
    state.apply(LeaseTime(0), &[acquire("ann"), cancel("ann"), cancel("bob")]);
    for number in 0..100 {
        let busy = format!("x{number}");
        state.apply(LeaseTime(1), &[by(2, acquire(&busy)), by(2, cancel(&busy))]);
    }
    let late = [acquire("ann"), acquire("bob"), by(2, acquire("x99"))];
    check_from(state, &[(2, &late, &["ENDED cancelled"; 3])]);
}

#[test]
fn a_retry_may_come_from_another_address() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (1_000, &[by(2, acquire("ann"))], &["ann held #1 for 9000"]),
    ]);
}

#[test]
fn a_non_random_request_id_is_accepted() {
    for byte in [1, 0xff] {
        let request = RequestId::from_bytes([byte; 16]);
        let acquire = acquire_request("ann");
        let (caller, work_stopped) = (acquire.caller, false);
        let cancel = Command::Cancel {
            request,
            caller,
            work_stopped,
            connection: Default::default(),
            is_abandoned: false,
        };
        let acquire = Command::Acquire(Acquire { request, ..acquire });
        check(&[
            (0, &[acquire], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
            (0, &[cancel], &["cancelled #1", "-> ann cancelled"]),
        ]);
    }
}

#[test]
fn a_busy_connection_does_not_evict_the_request_ids_of_other_connections() {
    for connections in [1, 3, 100] {
        let mut state = LeaseState::new(Settings { request_ids_retained_max: 8, ..settings() });
        state.apply(LeaseTime(0), &[acquire("ann"), cancel("ann"), cancel("bob")]);
        let flood = (0..100).flat_map(|number| {
            let connection = leasehold_types::ConnectionTag(1 + number % connections);
            let Acquire { request, caller, .. } = acquire_request(&format!("y{number}"));
            let claim = Acquire { connection, ..acquire_request(&format!("x{number}@{number}")) };
            let cancel = Command::Cancel {
                request,
                caller,
                connection,
                work_stopped: false,
                is_abandoned: false,
            };
            [Command::Acquire(claim), cancel]
        });
        state.apply(LeaseTime(0), &flood.collect::<Vec<_>>());
        state = LeaseState::restore(&state.snapshot()).unwrap();
        assert_eq!(state.apply(LeaseTime(10_000), &[PULSE]).events.len(), 100);
        check_from(state, &[(10_000, &[acquire("ann"), acquire("bob")], &["ENDED cancelled"; 2])]);
    }
}
