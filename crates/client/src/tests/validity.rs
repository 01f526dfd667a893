//! Tests invariant C1: a client trusts its lease only while the cluster keeps it.

use std::time::Duration;

use crate::internal::Moment;
use crate::internal::{Validity, valid_until_from_response};
use crate::{LeaseState, LostReason};
use leasehold_clock::Reading;
use leasehold_types::GrantProof;
use proptest::prelude::*;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn at(ms: u64) -> Reading {
    let at = Duration::from_millis(ms);
    Reading { monotonic: at, raw: at, boot: at }
}

#[test]
fn validity_counts_from_before_the_attempt_was_sent() {
    let bound = valid_until_from_response(at(1_000), ms(10_000));
    assert_eq!(bound.remaining(&at(1_000)), Duration::from_nanos(9_978_019_980));
    assert_eq!(bound.remaining(&at(4_000)), Duration::from_nanos(6_978_019_980));
    assert!(bound.has_come(&at(11_000)));
}

#[test]
fn a_validity_within_the_rounding_margin_is_already_expired() {
    for valid_for in [0, 1, 2] {
        assert!(valid_until_from_response(at(0), ms(valid_for)).has_come(&at(0)), "{valid_for} ms");
    }
    assert!(!valid_until_from_response(at(0), ms(3)).has_come(&at(0)));
}

#[test]
fn the_maximum_validity_in_a_response_does_not_overflow() {
    let bound = valid_until_from_response(at(0), Duration::MAX);
    assert!(bound.remaining(&at(0)) > ms(u64::from(u32::MAX)));
}

#[test]
fn the_latest_deadline_wins_in_any_response_order() {
    let ttl = ms(10_000);
    let early = Validity::proven(at(0), ms(10_000), ttl);
    let late = Validity::proven(at(3_000), ms(10_000), ttl);
    let now = at(3_500);
    let mut validity = early;
    assert!(validity.extend_to(late, &now));
    assert!(!validity.extend_to(early, &now), "an older answer changes nothing");
    assert_eq!(validity, late);
}

#[test]
fn the_proof_is_kept_when_an_older_response_has_a_later_deadline() {
    let proof = Some(GrantProof::from_bytes([7; GrantProof::BYTES]));
    let waiting = Validity::proven(at(0), ms(10_000), ms(10_000));
    let held = Validity::proven(at(0), ms(9_000), ms(10_000)).with_proof(proof);
    for (mut first, second) in [(waiting, held), (held, waiting)] {
        first.extend_to(second, &at(100));
        assert_eq!(first, waiting.with_proof(proof));
    }
}

#[test]
fn a_retried_acquire_is_valid_only_for_the_remaining_time() {
    // The response to the Acquire at 0 s was lost. The retry at 3 s finds 7 of the 10 s left.
    let validity = Validity::proven(at(3_000), ms(7_000), ms(10_000));
    assert!(validity.bound().has_come(&at(10_000)));
    assert!(!validity.bound().has_come(&at(9_900)));
    assert!(validity.renew_at().remaining(&at(3_000)) < ms(400), "and it is renewed early");
}

#[test]
fn a_lease_is_held_then_uncertain_then_lost_as_time_passes() {
    let mut validity = Validity::proven(at(0), ms(9_000), ms(9_000));
    let state = |validity: &Validity, now| validity.state(&at(now));
    assert!(matches!(state(&validity, 0), LeaseState::Held { .. }));
    assert!(matches!(state(&validity, 4_400), LeaseState::Held { .. }));
    assert!(matches!(state(&validity, 4_500), LeaseState::Uncertain { .. }), "overdue");
    let lost = LeaseState::Lost { reason: LostReason::ValidityExpired };
    assert_eq!(state(&validity, 9_000), lost);
    validity.mark_uncertain();
    assert!(matches!(state(&validity, 0), LeaseState::Uncertain { .. }), "unanswered");
}

#[test]
fn a_lease_stays_uncertain_until_its_validity_is_extended() {
    let ttl = ms(9_000);
    let mut validity = Validity::proven(at(3_000), ttl, ttl);
    validity.mark_uncertain();
    validity.extend_to(Validity::proven(at(2_000), ttl, ttl), &at(4_000));
    assert!(validity.is_uncertain());
    validity.extend_to(Validity::proven(at(3_500), ttl, ttl), &at(4_000));
    assert!(!validity.is_uncertain());
}

#[test]
fn a_response_with_the_same_deadline_changes_nothing() {
    let proof = Validity::proven(at(0), ms(9_000), ms(9_000));
    let mut validity = proof;
    validity.mark_uncertain();
    assert!(!validity.extend_to(proof, &at(100)));
    assert!(validity.is_uncertain());
}

#[test]
fn time_in_suspend_reduces_the_remaining_validity() {
    let bound = valid_until_from_response(at(0), ms(30_000));
    let woken = Reading { monotonic: ms(10), raw: ms(10), boot: ms(60_010) };
    assert!(bound.has_come(&woken));
}

/// The clocks of a client after `real_ns`. The oscillator has a rate error of `rate_ppm`. NTP slews
/// `monotonic` by `slew_ppm`. The machine was suspended for `suspended_ns`.
fn holder_clock(real_ns: u64, rate_ppm: i64, slew_ppm: i64, suspended_ns: u64) -> Reading {
    let awake = real_ns - suspended_ns.min(real_ns);
    let scaled = |ns: u64, ppm: i64| {
        let parts = u128::try_from(1_000_000 + ppm).unwrap();
        u64::try_from(u128::from(ns) * parts / 1_000_000).unwrap()
    };
    let monotonic = scaled(awake, slew_ppm);
    // The same oscillator also measures the suspended time.
    let boot = monotonic + scaled(suspended_ns.min(real_ns), rate_ppm);
    Reading {
        monotonic: Duration::from_nanos(monotonic),
        raw: Duration::from_nanos(scaled(awake, rate_ppm)),
        boot: Duration::from_nanos(boot),
    }
}

/// Lease time in milliseconds after `real_ns`, if the leader's clock has a rate error of
/// `rate_ppm`.
fn lease_time(real_ns: u64, rate_ppm: i64) -> u64 {
    let parts = u128::try_from(1_000_000 + rate_ppm).unwrap();
    u64::try_from(u128::from(real_ns) * parts / 1_000_000 / 1_000_000).unwrap()
}

/// How long after `sent_ns` the client trusts its lease, found by binary search.
fn trusted_for_ns(sent_ns: u64, valid_for_ms: u64, holder_ppm: i64) -> u64 {
    let clock = |ns| holder_clock(ns, holder_ppm, holder_ppm, 0);
    let bound = valid_until_from_response(clock(sent_ns), ms(valid_for_ms));
    let (mut trusted, mut over) = (0, 2_000_000 * valid_for_ms + 2);
    while over - trusted > 1 {
        let middle = trusted + (over - trusted) / 2;
        match bound.has_come(&clock(sent_ns + middle)) {
            true => over = middle,
            false => trusted = middle,
        }
    }
    trusted
}

#[test]
fn with_maximum_clock_drift_a_holder_stops_before_its_lease_ends() {
    let rates = [-1_000, 0, 1_000];
    for valid_for_ms in [3, 10, 1_000, 3_003, 60_000, 86_400_000] {
        for (holder_ppm, leader_ppm) in rates.iter().flat_map(|a| rates.map(|b| (*a, b))) {
            for sent_ns in [0, 999_999, 123_456_789, 86_400_000_000_001] {
                // The worst case: the request was applied immediately, and the client acts at the
                // last trusted moment.
                let deadline = lease_time(sent_ns, leader_ppm) + valid_for_ms;
                let last = sent_ns + trusted_for_ns(sent_ns, valid_for_ms, holder_ppm);
                let then = lease_time(last, leader_ppm);
                let clocks = format!("{valid_for_ms} ms, {holder_ppm} and {leader_ppm} ppm");
                assert!(then < deadline, "{clocks}: trusted at {then}, over at {deadline}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20_000, ..ProptestConfig::default() })]

    /// While the client trusts its lease, the cluster has not ended it. This holds for all delays,
    /// clock rates, slewing and suspensions.
    #[test]
    fn client_side_validity_never_exceeds_server_side_validity(
        sent_ns in 0_u64..5_000_000_000,
        on_the_way_ns in 0_u64..3_000_000_000,
        left_ms in 0_u64..100_000,
        look_permille in 0_u64..1_100,
        holder_ppm in -1_000_i64..=1_000,
        leader_ppm in -1_000_i64..=1_000,
        slew_ppm in -80_000_i64..=80_000,
        suspended_permille in 0_u64..1_000,
    ) {
        let applied_ns = sent_ns + on_the_way_ns;
        let applied = lease_time(applied_ns, leader_ppm);
        let deadline = applied + left_ms;
        let valid_for_ms = deadline - applied;
        let looked_ns = applied_ns + valid_for_ms * 1_000 * look_permille;
        // The machine was suspended at some time after it sent the request.
        let suspended_ns = (looked_ns - sent_ns) / 1_000 * suspended_permille;
        let sent = holder_clock(sent_ns, holder_ppm, slew_ppm, 0);
        let looked = {
            let now = holder_clock(looked_ns - sent_ns, holder_ppm, slew_ppm, suspended_ns);
            Reading {
                monotonic: sent.monotonic + now.monotonic,
                raw: sent.raw + now.raw,
                boot: sent.boot + now.boot,
            }
        };
        let trusts = !valid_until_from_response(sent, ms(valid_for_ms)).has_come(&looked);
        let live = lease_time(looked_ns, leader_ppm) < deadline;
        prop_assert!(!trusts || live);
    }

    /// The safety margin is small: if the response comes immediately, it is at most 0.2 % and 3 ms.
    #[test]
    fn the_safety_margin_is_small(valid_for_ms in 10_u64..1_000_000) {
        let almost = valid_for_ms - valid_for_ms / 500 - 3;
        prop_assert!(!valid_until_from_response(at(0), ms(valid_for_ms)).has_come(&at(almost)));
    }

    #[test]
    fn a_deadline_is_reached_exactly_on_time(after in 0_u64..10_000, now in 0_u64..20_000) {
        let moment = Moment::new(at(0), ms(after));
        prop_assert_eq!(moment.has_come(&at(now)), now >= after);
    }
}
