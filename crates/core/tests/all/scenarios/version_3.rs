//! The predecessor of a claim, and the deadline that a grant gives to a waiting claim.

use crate::support::script::*;
use leasehold_core::{Acquire, Batch, Command, DataVersion, EventKind, LeaseState};
use leasehold_types::LeaseTime;

fn after(predecessor: &str, who: &str) -> Command {
    Command::Acquire(Acquire { predecessor: Some(request(predecessor)), ..acquire_request(who) })
}

fn wait_with_long_ttl(who: &str) -> Command {
    let Command::Acquire(acquire) = wait(who, 60_000) else { unreachable!() };
    Command::Acquire(Acquire { ttl: ttl(60_000), ..acquire })
}

#[test]
fn a_chain_of_claims_stops_at_its_first_refusal() {
    check(&[
        (0, &[acquire("rival@b")], &["rival held #1 for 10000", "-> rival #1 until 10000"]),
        (
            0,
            &[acquire("ann@a"), after("ann", "bob@ab"), after("bob", "cy@b"), after("cy", "di@c")],
            &[
                "ann held #2 for 10000",
                "bob held #3 for 10000",
                "HELD by rival #1 for 0 and another 10000, 0 waiting",
                "PREDECESSOR_NOT_HELD",
                "-> ann #2 until 10000",
                "-> bob #3 until 10000",
            ],
        ),
        // The refusal has not used up the request id.
        (0, &[after("bob", "di@c")], &["di held #4 for 10000", "-> di #4 until 10000"]),
    ]);
}

#[test]
fn a_waiting_or_ended_predecessor_refuses_a_new_claim_but_not_a_retry() {
    check(&[
        (0, &[acquire("ann")], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &[after("ann", "bob@b")], &["bob held #2 for 10000", "-> bob #2 until 10000"]),
        (0, &[wait("cy@b", 60_000)], &["cy waits at 1 for 10000", "-> cy queued at 1"]),
        (0, &[after("cy", "di@c")], &["PREDECESSOR_NOT_HELD"]),
        (0, &[release("lock", 1)], &["released", "-> ann released"]),
        (0, &[after("ann", "di@c")], &["PREDECESSOR_NOT_HELD"]),
        (0, &[after("ann", "bob@b")], &["bob held #2 for 10000"]),
    ]);
}

#[test]
fn a_grant_gives_a_full_ttl_from_the_last_renewal_unless_a_renewal_was_missed() {
    let (old, new) = (DataVersion::V2, DataVersion::V3);
    for (version, at, expected) in
        [(new, 16_000, 61_000), (new, 16_001, 31_000), (old, 2_000, 31_000)]
    {
        let mut state = LeaseState::new(settings());
        let mut apply = |at, commands| {
            state.apply_batch(&Batch {
                version,
                at: LeaseTime(at),
                skip_to: None,
                advance_to: None,
                commands,
            })
        };
        apply(1_000, vec![wait_with_long_ttl("ann"), wait_with_long_ttl("bob")]);
        let grant = apply(at, vec![release("lock", 1)]).events.pop().expect("a grant");
        let EventKind::Granted { deadline, .. } = grant.kind else { panic!("{grant:?}") };
        assert_eq!(deadline, LeaseTime(expected), "version {version}, at {at}");
    }
}
