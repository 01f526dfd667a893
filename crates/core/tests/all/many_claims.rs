//! Large numbers of claims: expiry has no rate limit, and a release wakes only one waiter.

use crate::support::script::{PULSE, acquire, release, settings, slot_of, token, wait, with_kind};
use leasehold_core::{Command, EventKind, LeaseState, Settings};
use leasehold_types::{EndReason, LeaseTime};

fn state_with_large_limits() -> LeaseState {
    let bounds = Settings { claims_max: 200_000, waiters_per_resource_max: 20_000, ..settings() };
    LeaseState::new(bounds)
}

/// Applies the commands in batches of 1,000.
fn apply_all(state: &mut LeaseState, at: u64, commands: impl Iterator<Item = Command>) {
    let commands: Vec<_> = commands.collect();
    for batch in commands.chunks(1_000) {
        state.apply(LeaseTime(at), batch);
    }
}

#[test]
fn a_hundred_thousand_leases_expire_in_consecutive_batches() {
    // Other systems limited the rate of expiries, so leases ended minutes late (etcd#8097,
    // etcd#9360, etcd#12105). Or they ended all leases in one step, which blocked all other
    // requests. Here each entry ends a limited number of claims, and the next entry may follow
    // immediately.
    let mut state = state_with_large_limits();
    apply_all(&mut state, 0, (0..100_000).map(|n| acquire(&format!("h{n}@r{n}"))));
    assert_eq!((state.claims_len(), state.next_token()), (100_000, token(100_001)));
    let early = state.apply(LeaseTime(9_999), &[PULSE]);
    assert_eq!(early.events, []);
    let expired =
        |kind: &EventKind| matches!(kind, EventKind::Ended { why: EndReason::Expired, .. });
    let most = state.settings().ends_per_entry as usize;
    let mut left = 100_000;
    while left > 0 {
        assert_eq!(
            state.next_deadline(),
            Some(LeaseTime(10_000)),
            "the next entry may come at once"
        );
        let late = state.apply(LeaseTime(10_000), &[PULSE]);
        let ends = late.events.iter().filter(|event| expired(&event.kind)).count();
        assert_eq!(ends, most.min(left));
        left -= ends;
        // Checks the state once with more than 2^16 claims, and once with more than 2^16 remembered
        // ids.
        if [most, 300 * most].contains(&(100_000 - left)) {
            state = LeaseState::restore(&state.snapshot()).unwrap();
            assert_eq!((state.claims_len(), state.ended_len()), (left, 100_000 - left));
        }
    }
    assert_eq!((state.claims_len(), state.next_deadline()), (0, None));
}

#[test]
fn a_release_wakes_one_of_ten_thousand_waiters() {
    let mut state = state_with_large_limits();
    state.apply(LeaseTime(0), &[acquire("holder")]);
    apply_all(&mut state, 0, (0..10_000).map(|n| wait(&format!("w{n}"), 60_000)));
    for n in 0..10_000 {
        let actual = state.apply(LeaseTime(1), &[release("lock", n + 1)]).events;
        assert_eq!(actual.len(), 2, "{actual:?}");
        assert!(matches!(actual[0].kind, EventKind::Ended { why: EndReason::Released, .. }));
        assert!(matches!(actual[1].kind, EventKind::Granted { .. }), "{actual:?}");
        assert_eq!(actual[1].holder.as_str(), format!("w{n}"), "first come, first served");
    }
    assert_eq!(state.claims_len(), 1);
}

#[test]
fn a_truncated_slot_map_never_reports_a_held_slot_as_free() {
    let mut state = state_with_large_limits();
    apply_all(&mut state, 0, (0..5).map(|n| with_kind(slot_of(7), acquire(&format!("w{n}")))));
    state.apply(LeaseTime(0), &[release("lock", 2)]);
    let mut budget = 6;
    for expected in [(4, 7, vec![1, 5, 6]), (2, 3, vec![1]), (0, 0, vec![])] {
        let map = state.slot_map("lock", &mut budget).expect("it has slots");
        assert_eq!((map.holders.len(), map.complete_below, map.unowned().collect()), expected);
    }
}
