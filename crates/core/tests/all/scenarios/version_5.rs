//! The advance, with which the tokens follow the clock.

use crate::support::script::*;
use leasehold_core::{Batch, DataVersion, LeaseState};
use leasehold_types::{LeaseTime, Revision};

/// The token of a time in the year 2027.
const TIME: u64 = 1_800_000_000 << 20;

fn starting_at(first_token: u64) -> LeaseState {
    LeaseState::after_lost_cluster(settings(), token(first_token), 0)
}

fn advance(at: u64, to: u64) -> Batch {
    Batch {
        version: DataVersion::V5,
        at: LeaseTime(at),
        skip_to: None,
        advance_to: Some(token(to)),
        commands: vec![PULSE],
    }
}

#[test]
fn an_advance_applies_before_an_expiry_grants_to_a_waiter_and_skips_no_revision() {
    let mut state = starting_at(TIME);
    state.apply(LeaseTime(0), &[acquire("ann")]);
    state.apply(LeaseTime(5_000), &[wait("bob", 30_000)]);
    let before = state.revision();
    let applied = state.apply_batch(&advance(10_000, TIME + 500));
    let (lease, _) = state.lease_by_token(token(TIME + 500)).expect("the waiter's lease");
    assert_eq!(lease.request, request("bob"));
    assert_eq!(applied.skipped_revisions, None);
    assert_eq!(applied.events[0].revision, Revision(before.0 + 1));
}

#[test]
fn an_advance_is_ignored_backwards_above_2_to_the_53_and_without_the_clock() {
    for (first, to, next) in [
        (TIME, TIME - 1, TIME),
        (TIME, 1 << 53, 1 << 53),
        (TIME, (1 << 53) + 1, TIME),
        (1, TIME, 1),
    ] {
        let mut state = starting_at(first);
        state.apply_batch(&advance(0, to));
        assert_eq!((state.next_token(), state.revision()), (token(next), Revision(first)));
    }
}

#[test]
fn a_skip_raises_the_revision_even_if_an_advance_has_passed_its_token() {
    let mut state = starting_at(TIME);
    state.apply_batch(&advance(0, TIME + 900));
    let skip = Batch { skip_to: Some(token(TIME + 500)), advance_to: None, ..advance(0, TIME) };
    let applied = state.apply_batch(&skip);
    assert_eq!(applied.skipped_revisions, Some(Revision(TIME + 1)..Revision(TIME + 499)));
    assert_eq!(state.next_token(), token(TIME + 900));
}
