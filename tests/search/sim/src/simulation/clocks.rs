//! The simulated clocks of one machine, with drift, slew and suspension.
//!
//! `MONOTONIC` and `RAW` each run at their own rate. While a machine is suspended, both stand
//! still, and only `BOOTTIME` continues. While a virtual machine is frozen from outside, all three
//! stand still. NTP slews `MONOTONIC` by up to 8 %. The wall clock has only a fixed error.

use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::{Clock, Reading};
use parking_lot::Mutex;

use super::process::true_time;

/// Parts per million by which a clock is fast. Negative if it is slow.
pub(crate) type Ppm = i64;

/// The Unix time at the start of each run.
const WALL_START: Duration = Duration::from_secs(1_800_000_000);

/// The clocks of one machine. Clones share one state.
#[derive(Clone, Debug)]
pub(crate) struct MachineClocks {
    state: Arc<Mutex<State>>,
    /// By how much the wall clock is ahead. `None` if it stands still, which is a planted bug.
    wall_ahead: Option<Duration>,
}

#[derive(Debug)]
struct State {
    at: Duration,
    monotonic: Counter,
    raw: Counter,
    boot_ahead: Duration,
    suspended: bool,
    frozen: bool,
    /// Whether `BOOTTIME` counts the time of a suspension. False only if a bug is planted.
    counts_sleep: bool,
}

#[derive(Debug)]
struct Counter {
    nanos: u128,
    rate: Ppm,
}

impl Counter {
    fn run(&mut self, passed: Duration) {
        let scaled = passed.as_nanos() as i128 * i128::from(1_000_000 + self.rate) / 1_000_000;
        self.nanos += u128::try_from(scaled).unwrap_or(0);
    }

    fn reading(&self) -> Duration {
        Duration::from_nanos(u64::try_from(self.nanos).unwrap_or(u64::MAX))
    }
}

impl MachineClocks {
    /// Creates clocks that show `start` now, and run at these rates.
    pub(crate) fn new(start: Duration, monotonic: Ppm, raw: Ppm, counts_sleep: bool) -> Self {
        let counter = |rate| Counter { nanos: start.as_nanos(), rate };
        let state = State {
            at: true_time(),
            monotonic: counter(monotonic),
            raw: counter(raw),
            boot_ahead: Duration::ZERO,
            suspended: false,
            frozen: false,
            counts_sleep,
        };
        Self { state: Arc::new(Mutex::new(state)), wall_ahead: Some(Duration::ZERO) }
    }

    /// Sets the wall clock ahead, or stops it with `None`.
    pub(crate) fn with_wall_ahead(self, wall_ahead: Option<Duration>) -> Self {
        Self { wall_ahead, ..self }
    }

    /// Changes the rate of `MONOTONIC`.
    pub(crate) fn slew(&self, rate: Ppm) {
        self.change(|state| state.monotonic.rate = rate);
    }

    /// Suspends the machine, or wakes it up.
    pub(crate) fn suspend(&self, suspended: bool) {
        self.change(|state| state.suspended = suspended);
    }

    /// Freezes or resumes the virtual machine, as a hypervisor does. All its clocks stop while it
    /// is frozen.
    pub(crate) fn freeze(&self, frozen: bool) {
        self.change(|state| state.frozen = frozen);
    }

    fn change(&self, change: impl FnOnce(&mut State)) -> Reading {
        let mut state = self.state.lock();
        state.catch_up();
        change(&mut state);
        let monotonic = state.monotonic.reading();
        Reading { monotonic, raw: state.raw.reading(), boot: monotonic + state.boot_ahead }
    }
}

impl State {
    fn catch_up(&mut self) {
        let now = true_time();
        let passed = now.saturating_sub(self.at);
        self.at = now;
        match (self.frozen, self.suspended) {
            (true, _) => {}
            (false, true) if !self.counts_sleep => {}
            (false, true) => self.boot_ahead += passed,
            (false, false) => {
                self.monotonic.run(passed);
                self.raw.run(passed);
            }
        }
    }
}

impl Clock for MachineClocks {
    fn read(&self) -> Reading {
        self.change(|_| {})
    }

    fn wall_clock_ms(&self) -> u64 {
        let passed = self.wall_ahead.map_or(Duration::ZERO, |ahead| true_time() + ahead);
        (WALL_START + passed).as_millis() as u64
    }
}
