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
//! macOS and Windows have fewer clocks. On each system, all processes share the clocks, and `boot`
//! counts the time in which the machine sleeps:
//!
//! | | `monotonic` | `raw` | `boot` |
//! |---|---|---|---|
//! | Linux | `MONOTONIC` | `MONOTONIC_RAW` | `BOOTTIME` |
//! | macOS | `UPTIME_RAW` | `UPTIME_RAW` | `MONOTONIC_RAW` |
//! | Windows | the performance counter | the same | the same |
//!
//! The wall-clock time is read only for tokens ([`first_token_now`], [`Clock::time_token`]), for
//! the dates in certificates, and for display. Only this crate and the benchmark read clocks.
//!
//! [`parse_duration`] is the one parser for the durations that people type.

mod duration;
mod first_token;
mod os;

use std::fmt;
use std::time::Duration;

pub use duration::parse_duration;
pub use first_token::{
    TOKENS_PER_SECOND, clocks_differ, first_token_now, time_of_first_token, wall_clock_time,
};

/// The values of all clocks at one moment. Only the difference between two readings has a meaning,
/// and only if the machine was not restarted between them. The two readings may come from different
/// processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// A clock that a time service may slew.
    pub monotonic: Duration,
    /// A clock that no time service slews.
    pub raw: Duration,
    /// Like `monotonic`, but it always counts suspended time.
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

    /// Unix time in milliseconds, for display and for [`Self::time_token`]. The default
    /// implementation starts at the epoch, so that simulations are deterministic.
    fn wall_clock_ms(&self) -> u64 {
        self.read().boot.as_millis() as u64
    }

    /// The token of the current time, to which a leader raises its cluster's next token.
    fn time_token(&self) -> u64 {
        first_token::token_of(Duration::from_millis(self.wall_clock_ms()))
    }
}

/// The machine's own clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct MachineClock;

impl Clock for MachineClock {
    fn wall_clock_ms(&self) -> u64 {
        wall_clock_time().as_millis() as u64
    }

    fn read(&self) -> Reading {
        os::read()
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
    fn a_leader_uses_the_slower_clock_and_a_holder_uses_the_faster_clock() {
        let (earlier, slewed) = (reading(0, 0, 0), reading(1_080, 1_000, 1_080));
        assert_eq!(slewed.leader_elapsed_since(&earlier), Duration::from_millis(1_000));
        assert_eq!(slewed.holder_elapsed_since(&earlier), Duration::from_millis(1_080));
        let slowed = reading(920, 1_000, 920);
        assert_eq!(slowed.leader_elapsed_since(&earlier), Duration::from_millis(920));
        assert_eq!(slowed.holder_elapsed_since(&earlier), Duration::from_secs(1));
    }

    #[test]
    fn elapsed_time_includes_a_system_suspend_for_a_holder_but_not_for_a_leader() {
        let (earlier, woken) = (reading(0, 0, 0), reading(10, 10, 60_010));
        assert_eq!(woken.leader_elapsed_since(&earlier), Duration::from_millis(10));
        assert_eq!(woken.holder_elapsed_since(&earlier), Duration::from_millis(60_010));
        let slowed = reading(9, 10, 60_009);
        assert_eq!(slowed.holder_elapsed_since(&earlier), Duration::from_millis(60_010));
    }

    #[test]
    fn elapsed_time_since_a_later_clock_reading_is_zero() {
        let (earlier, now) = (reading(5, 5, 5), reading(3, 3, 3));
        assert_eq!(now.leader_elapsed_since(&earlier), Duration::ZERO);
        assert_eq!(now.holder_elapsed_since(&earlier), Duration::ZERO);
    }
}
