//! Readings of the machine's clocks, and the two ways to measure elapsed time safely.
//!
//! A leader must not count too much time, because it would end leases early. A lease holder must
//! not count too little, because it would trust an expired lease. Linux has three clocks, which
//! disagree:
//!
//! * `MONOTONIC` is slewed: time services such as NTP make it run up to 8 % faster or slower.
//! * `MONOTONIC_RAW` is not slewed, but has the oscillator's own error.
//! * `BOOTTIME` is `MONOTONIC` plus suspended time, which `std::time::Instant` does not count
//!   (rust-lang/rust#87906).
//!
//! So a [`Reading`] holds all three:
//!
//! * [`Reading::leader_elapsed_since`] takes the smaller of the first two.
//! * [`Reading::holder_elapsed_since`] takes the larger of the first two, plus the suspended time.
//!
//! On other systems all three are `std::time::Instant`, the best clock available without `unsafe`.
//! It counts suspended time on Windows, but not on macOS. So after a Mac has slept, only the fenced
//! store protects against a client that trusts an expired lease.
//!
//! The time of day is read only for the initialisation of clusters ([`first_token_now`]), for the
//! dates in certificates, and to show it to people. Only this crate and the benchmark read clocks.

mod first_token;

use std::fmt;
use std::time::Duration;

pub use first_token::{clocks_differ, first_token_now, time_of_day, time_of_first_token};

/// The values of all clocks at one moment. Only the difference between two readings has a meaning,
/// and only if the machine was not restarted between them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// `CLOCK_MONOTONIC`.
    pub monotonic: Duration,
    /// `CLOCK_MONOTONIC_RAW`.
    pub raw: Duration,
    /// `CLOCK_BOOTTIME`.
    pub boot: Duration,
}

impl Reading {
    /// Elapsed time by the slower clock, without suspended time. For a leader: if it counted too
    /// much time, it would end leases early.
    pub fn leader_elapsed_since(&self, earlier: &Self) -> Duration {
        let monotonic = self.monotonic.saturating_sub(earlier.monotonic);
        let raw = self.raw.saturating_sub(earlier.raw);
        monotonic.min(raw)
    }

    /// Elapsed time by the faster clock, plus suspended time. For a lease holder: if it counted too
    /// little time, it would trust an expired lease.
    pub fn holder_elapsed_since(&self, earlier: &Self) -> Duration {
        let monotonic = self.monotonic.saturating_sub(earlier.monotonic);
        let raw = self.raw.saturating_sub(earlier.raw);
        let boot = self.boot.saturating_sub(earlier.boot);
        let suspended = boot.saturating_sub(monotonic);
        monotonic.max(raw).saturating_add(suspended)
    }
}

/// A source of clock readings. Tests and the simulator have their own implementations.
pub trait Clock: Send + Sync + fmt::Debug + 'static {
    /// Reads all clocks now.
    fn read(&self) -> Reading;

    /// The unix time in milliseconds, only to show it to people. By default, a clock begins in
    /// 1970, so that a simulation is repeatable.
    fn time_of_day_ms(&self) -> u64 {
        self.read().boot.as_millis() as u64
    }
}

/// The machine's own clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct MachineClock;

impl Clock for MachineClock {
    fn time_of_day_ms(&self) -> u64 {
        time_of_day().as_millis() as u64
    }

    #[cfg(target_os = "linux")]
    fn read(&self) -> Reading {
        use rustix::time::{ClockId, clock_gettime};
        let read = |id| {
            let time = clock_gettime(id);
            let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
            let nanoseconds = u32::try_from(time.tv_nsec).unwrap_or(0);
            Duration::new(seconds, nanoseconds)
        };
        // BOOTTIME is read last, so that a suspension between two of these reads is counted.
        let raw = read(ClockId::MonotonicRaw);
        let monotonic = read(ClockId::Monotonic);
        let boot = read(ClockId::Boottime);
        Reading { monotonic, raw, boot }
    }

    #[cfg(not(target_os = "linux"))]
    fn read(&self) -> Reading {
        use std::sync::OnceLock;
        use std::time::Instant;
        static START: OnceLock<Instant> = OnceLock::new();
        let elapsed = START.get_or_init(Instant::now).elapsed();
        Reading { monotonic: elapsed, raw: elapsed, boot: elapsed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(monotonic: u64, raw: u64, boot: u64) -> Reading {
        Reading {
            monotonic: Duration::from_millis(monotonic),
            raw: Duration::from_millis(raw),
            boot: Duration::from_millis(boot),
        }
    }

    #[test]
    fn a_leader_counts_the_slower_clock_and_a_holder_the_faster_one() {
        let (earlier, slewed) = (reading(0, 0, 0), reading(1_080, 1_000, 1_080));
        assert_eq!(slewed.leader_elapsed_since(&earlier), Duration::from_millis(1_000));
        assert_eq!(slewed.holder_elapsed_since(&earlier), Duration::from_millis(1_080));
    }

    #[test]
    fn a_holder_counts_suspended_time_and_a_leader_does_not() {
        let (earlier, woken) = (reading(0, 0, 0), reading(10, 10, 60_010));
        assert_eq!(woken.leader_elapsed_since(&earlier), Duration::from_millis(10));
        assert_eq!(woken.holder_elapsed_since(&earlier), Duration::from_millis(60_010));
    }

    #[test]
    fn a_reading_from_the_future_has_no_elapsed_time() {
        let (earlier, now) = (reading(5, 5, 5), reading(3, 3, 3));
        assert_eq!(now.leader_elapsed_since(&earlier), Duration::ZERO);
        assert_eq!(now.holder_elapsed_since(&earlier), Duration::ZERO);
    }

    #[test]
    fn the_machine_clock_does_not_run_back() {
        let earlier = MachineClock.read();
        let later = MachineClock.read();
        assert!(later.monotonic >= earlier.monotonic && later.boot >= earlier.boot);
    }
}
