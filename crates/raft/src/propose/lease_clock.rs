//! Computes lease time on the leader, from clock readings that the caller passes in.
//!
//! Lease time is a replicated counter of milliseconds that advances only while a leader runs. When
//! a node applies the first entry of a new term, it records the lease time and its own clock
//! reading as an [`Anchor`]. The new leader continues from this anchor. It never adds more time
//! than has really passed, apart from the drift of its clock. So lease time never advances faster
//! than real time, and never goes back.

use std::time::Duration;

use leasehold_clock::Reading;
use leasehold_types::LeaseTime;

use crate::config::timing::IDLE_MAX;
use crate::state_machine::progress::Anchor;

/// The maximum time that one iteration of the proposer's loop adds to lease time. The rest of a
/// longer pause is dropped, because a leader that was frozen must not expire leases whose renewals
/// still wait in its sockets.
const ADVANCE_MAX: Duration = Duration::from_secs(1);
// The proposer's longest sleep must be well below `ADVANCE_MAX`, or an idle leader would lose lease
// time.
const _: () = assert!(IDLE_MAX.as_millis() * 4 <= ADVANCE_MAX.as_millis());

/// The leader's lease clock. Each term has its own.
#[derive(Clone, Debug)]
pub(crate) struct LeaseClock {
    term: u64,
    /// Lease time in nanoseconds. Only timestamps are rounded down to milliseconds, so that no
    /// fraction is lost.
    now: u128,
    last_reading: Reading,
}

const NANOS_PER_MS: u128 = 1_000_000;

impl LeaseClock {
    pub(crate) fn from_anchor(anchor: Anchor) -> Self {
        Self { term: anchor.term, now: nanos(anchor.at), last_reading: anchor.clock }
    }

    /// The only term in which timestamps of this clock are valid.
    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    /// Adds the time since the last call, but at most one second. `applied` is the lease time of
    /// the state machine. If the clock is still behind it, the clock is set to `applied`.
    pub(crate) fn advance(&mut self, clock: Reading, applied: LeaseTime) {
        let passed = clock.leader_elapsed_since(&self.last_reading).min(ADVANCE_MAX);
        self.now = (self.now + passed.as_nanos()).max(nanos(applied));
        // If the machine's clock goes back, no time is added until it has passed its old value
        // again.
        self.last_reading.monotonic = self.last_reading.monotonic.max(clock.monotonic);
        self.last_reading.raw = self.last_reading.raw.max(clock.raw);
    }

    /// Lease time at the last call of [`Self::advance`], in whole milliseconds.
    pub(crate) fn stamp(&self) -> LeaseTime {
        LeaseTime(u64::try_from(self.now / NANOS_PER_MS).unwrap_or(u64::MAX))
    }

    /// The time until the timestamp reaches `deadline`. Zero if `deadline` is already reached.
    pub(crate) fn until(&self, deadline: LeaseTime) -> Duration {
        let nanos = nanos(deadline).saturating_sub(self.now);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

fn nanos(at: LeaseTime) -> u128 {
    u128::from(at.0) * NANOS_PER_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_micros(micros: u64) -> Reading {
        let passed = Duration::from_micros(micros);
        Reading { monotonic: passed, raw: passed, boot: passed }
    }

    fn clock_at(at: u64) -> LeaseClock {
        LeaseClock::from_anchor(Anchor { term: 7, at: LeaseTime(at), clock: at_micros(0) })
    }

    const NOTHING: LeaseTime = LeaseTime(0);

    #[test]
    fn a_new_leader_resumes_from_the_applied_lease_time() {
        let mut clock = clock_at(5_000);
        assert_eq!((clock.term(), clock.stamp()), (7, LeaseTime(5_000)));
        clock.advance(at_micros(20_000), NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(5_020));
    }

    #[test]
    fn the_lease_clock_accumulates_fractions_of_a_millisecond() {
        let mut clock = clock_at(0);
        for step in 1..=1_000 {
            clock.advance(at_micros(step * 900), NOTHING);
        }
        assert_eq!(clock.stamp(), LeaseTime(900));
    }

    #[test]
    fn the_lease_clock_advances_by_at_most_one_second_per_update() {
        let mut clock = clock_at(0);
        clock.advance(at_micros(60_000_000), NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(1_000));
        clock.advance(at_micros(60_010_000), NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(1_010));
    }

    #[test]
    fn lease_time_follows_the_slower_of_the_monotonic_and_raw_clocks() {
        let mut clock = clock_at(0);
        let ms = Duration::from_millis;
        clock.advance(Reading { monotonic: ms(108), raw: ms(100), boot: ms(108) }, NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(100));
        clock.advance(Reading { monotonic: ms(200), raw: ms(200), boot: ms(200) }, NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(192));
    }

    #[test]
    fn time_is_not_counted_twice_after_the_clock_jumps_back() {
        let mut clock = clock_at(100);
        clock.advance(at_micros(50_000), NOTHING);
        clock.advance(at_micros(10_000), NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(150));
        clock.advance(at_micros(49_000), NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(150));
        clock.advance(at_micros(60_000), NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(160));
    }

    #[test]
    fn the_applied_lease_time_raises_the_clock_but_never_lowers_it() {
        let mut clock = clock_at(100);
        clock.advance(at_micros(1_000), LeaseTime(900));
        assert_eq!(clock.stamp(), LeaseTime(900));
        clock.advance(at_micros(2_500), LeaseTime(300));
        assert_eq!(clock.stamp(), LeaseTime(901));
    }

    #[test]
    fn the_time_until_a_deadline_is_zero_only_when_the_timestamp_reaches_the_deadline() {
        let mut clock = clock_at(10);
        clock.advance(at_micros(999), NOTHING);
        assert_eq!(clock.until(LeaseTime(11)), Duration::from_micros(1));
        assert!(clock.stamp() < LeaseTime(11));
        clock.advance(at_micros(1_000), NOTHING);
        assert_eq!(clock.until(LeaseTime(11)), Duration::ZERO);
        assert_eq!(clock.stamp(), LeaseTime(11));
    }

    #[test]
    fn lease_time_saturates_at_u64_max() {
        let mut clock = clock_at(u64::MAX);
        clock.advance(at_micros(900_000), NOTHING);
        assert_eq!(clock.stamp(), LeaseTime(u64::MAX));
    }
}
