//! Computes the timeout for one response from measured round trips.
//!
//! This is the estimator of RFC 6298: `timeout = smoothed + 4 * variation`, from a smoothed round
//! trip and its variation. Each unanswered attempt doubles the timeout, until a new round trip is
//! measured (Karn and Partridge, SIGCOMM 1987). Retries are measured too, because each one has its
//! own number, which the response contains. Faults are not measured, because they are returned
//! quickly even from a slow cluster.
//!
//! The shortest timeout is 200 ms, enough for an fsync and a commit. The RFC's minimum of 1 s is
//! for the coarse timers of TCP.

use std::time::Duration;

use leasehold_types::Address;

const INITIAL_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const TIMEOUT_MIN: Duration = Duration::from_millis(200);
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
const GRANULARITY: Duration = Duration::from_millis(1);
/// An estimate this old is stale, and the next sample replaces it. The RFC's averages alone would
/// remember past slowness for minutes, because a holder measures only three round trips in a ttl.
const ESTIMATE_AGE_MAX: Duration = Duration::from_secs(30);

/// Estimates the timeout for the next attempt.
#[derive(Clone, Debug, Default)]
pub struct Timeouts {
    measured: Option<Estimate>,
    /// Twice the longest timeout that has expired since the last measurement.
    doubled: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Estimate {
    smoothed: Duration,
    variation: Duration,
    last: Duration,
    began_at: Duration,
}

impl Timeouts {
    /// The timeout for the next attempt: 200 ms to 5 s, and 1 s before any round trip was measured.
    /// It is capped at a third of `left`, so that the client can still try other nodes.
    pub fn next_timeout(&self, left: Duration) -> Duration {
        let base = self
            .measured
            .map_or(INITIAL_TIMEOUT, |it| it.smoothed + GRANULARITY.max(it.variation * 4));
        base.max(self.doubled).min(left / 3).clamp(TIMEOUT_MIN, TIMEOUT_MAX)
    }

    /// Records the round trip of an attempt that got a definite response. `at` is the time since
    /// the client started.
    pub fn record_round_trip(&mut self, round_trip: Duration, at: Duration) {
        let last = round_trip.min(Duration::from_secs(3_600));
        self.measured =
            Some(match self.measured.filter(|it| at < it.began_at + ESTIMATE_AGE_MAX) {
                None => Estimate { smoothed: last, variation: last / 2, last, began_at: at },
                Some(Estimate { smoothed, variation, began_at, .. }) => Estimate {
                    variation: variation * 3 / 4 + smoothed.abs_diff(last) / 4,
                    smoothed: smoothed * 7 / 8 + last / 8,
                    last,
                    began_at,
                },
            });
        self.doubled = Duration::ZERO;
    }

    /// Records that an attempt got no response within `timeout`. Attempts that time out together
    /// double the next timeout only once.
    pub fn record_timeout(&mut self, timeout: Duration) {
        self.doubled = self.doubled.max(timeout.saturating_mul(2));
    }

    /// Describes a slow node with the measured values, for errors.
    pub fn describe(&self, address: &Address, waited: Duration) -> String {
        let last = self.measured.map(|it| format!(", and the last response took {:.1?}", it.last));
        format!("{address} has not responded for {waited:.1?}{}", last.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    impl Timeouts {
        fn current(&self) -> Duration {
            self.next_timeout(Duration::MAX)
        }
    }

    #[test]
    fn the_timeout_starts_at_one_second_and_adapts_to_the_measured_rtt() {
        let mut timeouts = Timeouts::default();
        assert_eq!(timeouts.current(), ms(1_000));
        timeouts.record_round_trip(ms(400), ms(0));
        assert_eq!(timeouts.current(), ms(400 + 4 * 200), "RFC 6298, rule 2.2");
        timeouts.record_round_trip(ms(400), ms(0));
        assert_eq!(timeouts.current(), ms(400 + 4 * 150), "RFC 6298, rule 2.3");
    }

    #[test]
    fn rtt_smoothing_uses_the_rfc_6298_weights() {
        let mut timeouts = Timeouts::default();
        timeouts.record_round_trip(ms(400), ms(0));
        timeouts.record_round_trip(ms(600), ms(0));
        assert_eq!(timeouts.current(), ms(350 + 75 + 4 * (150 + 50)));
    }

    #[test]
    fn the_timeout_recovers_within_a_minute_after_a_slowdown() {
        for slow_renewals in 1..10 {
            let mut timeouts = Timeouts::default();
            for renewal in 0..slow_renewals + 5 {
                let round_trip = if renewal < slow_renewals { ms(2_500) } else { ms(2) };
                timeouts.record_round_trip(round_trip, ms(10_000) * renewal);
            }
            assert_eq!(timeouts.current(), TIMEOUT_MIN, "after {slow_renewals} slow renewals");
        }
    }

    #[test]
    fn steady_round_trips_converge_to_the_minimum_timeout() {
        let mut timeouts = Timeouts::default();
        (0..50).for_each(|_| timeouts.record_round_trip(ms(2), ms(0)));
        assert_eq!(timeouts.current(), TIMEOUT_MIN);
    }

    #[test]
    fn a_timeout_stays_doubled_until_a_round_trip_is_measured() {
        let mut timeouts = Timeouts::default();
        (0..50).for_each(|_| timeouts.record_round_trip(ms(2), ms(0)));
        (0..10).for_each(|_| timeouts.record_timeout(TIMEOUT_MIN));
        assert_eq!(timeouts.current(), TIMEOUT_MIN * 2, "ten attempts that were sent together");
        timeouts.record_timeout(TIMEOUT_MIN * 2);
        assert_eq!(timeouts.current(), TIMEOUT_MIN * 4);
        timeouts.record_round_trip(ms(2), ms(0));
        assert_eq!(timeouts.current(), TIMEOUT_MIN);
    }

    #[test]
    fn timeout_doubling_is_capped_and_does_not_overflow() {
        let mut timeouts = Timeouts::default();
        (0..100).for_each(|_| timeouts.record_timeout(timeouts.current()));
        assert_eq!(timeouts.current(), TIMEOUT_MAX);
        timeouts.record_round_trip(Duration::MAX, ms(0));
        timeouts.record_round_trip(Duration::ZERO, ms(0));
        assert_eq!(timeouts.current(), TIMEOUT_MAX);
    }

    #[test]
    fn the_timeout_exceeds_the_rtt_on_a_slow_link() {
        let mut timeouts = Timeouts::default();
        for round_trip in [900, 1_100, 950, 1_300, 1_000] {
            timeouts.record_round_trip(ms(round_trip), ms(0));
            assert!(timeouts.current() > ms(round_trip));
        }
    }
}
