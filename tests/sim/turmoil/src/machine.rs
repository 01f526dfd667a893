//! The clock and the random numbers of a simulated host.

use std::time::Duration;

use leasehold_client::internal::Random;
use leasehold_clock::{Clock, Reading};
use parking_lot::Mutex;

/// A clock that runs fast or slow at a fixed rate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostClock {
    /// Parts per billion by which the clock is fast. Negative if it is slow.
    pub(crate) drift: i32,
    /// What the clock shows at the start of the simulation.
    pub(crate) offset: Duration,
}

impl HostClock {
    /// Creates a random clock. Its drift is at most half of the allowed difference between two
    /// clocks.
    pub(crate) fn draw(random: &mut fastrand::Rng) -> Self {
        let offset = Duration::from_millis(random.u64(0..1_000_000_000));
        Self { drift: random.i32(-500_000..=500_000), offset }
    }
}

impl Clock for HostClock {
    fn read(&self) -> Reading {
        // Outside a running host there is no simulated time, and nothing depends on the reading.
        let time = turmoil::sim_elapsed().unwrap_or_default();
        let wrong = time / 1_000 * self.drift.unsigned_abs() / 1_000_000;
        let time = self.offset + if self.drift < 0 { time - wrong } else { time + wrong };
        Reading { monotonic: time, raw: time, boot: time }
    }
}

/// Random numbers from a seed.
#[derive(Debug)]
pub(crate) struct SeededRandom(Mutex<fastrand::Rng>);

impl SeededRandom {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Mutex::new(fastrand::Rng::with_seed(seed)))
    }
}

impl Random for SeededRandom {
    fn draw(&self) -> [u8; 16] {
        self.0.lock().u128(..).to_le_bytes()
    }
}
