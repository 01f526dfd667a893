//! A clock, a connector and a source of random numbers for tests. They need no runtime.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::internal::Random;
use leasehold_clock::{Clock, Reading};
use leasehold_net::{Channel, Connecting, Connector};
use tonic::transport::Endpoint;

pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A reading in which each clock shows `ms` milliseconds.
pub fn at(ms: u64) -> Reading {
    let at = Duration::from_millis(ms);
    Reading { monotonic: at, raw: at, boot: at }
}

/// A counter as a source of random numbers. Every id is different, there is almost no jitter, and
/// each run is the same.
#[derive(Debug, Default)]
pub struct SequentialRandom(AtomicU64);

impl Random for SequentialRandom {
    fn draw(&self) -> [u8; 16] {
        u128::from(self.0.fetch_add(1, Ordering::Relaxed) + 1).to_le_bytes()
    }
}

/// A clock that stands still until the test advances it.
#[derive(Debug, Default)]
pub struct ManualClock(Mutex<Reading>);

impl ManualClock {
    pub fn advance(&self, by: Duration) {
        let mut reading = self.0.lock();
        reading.monotonic += by;
        reading.raw += by;
        reading.boot += by;
    }

    /// Simulates a suspended machine: only `boot` counts the time.
    pub fn suspend(&self, by: Duration) {
        self.0.lock().boot += by;
    }
}

impl Clock for ManualClock {
    fn read(&self) -> Reading {
        *self.0.lock()
    }
}

/// Connects every address to one in-memory service.
#[derive(Debug)]
pub struct InMemory(pub Channel);

impl Connector for InMemory {
    fn connect(&self, _: Endpoint) -> Connecting {
        Box::pin(std::future::ready(Ok(self.0.clone())))
    }

    fn connect_lazily(&self, _: Endpoint) -> Channel {
        self.0.clone()
    }
}
