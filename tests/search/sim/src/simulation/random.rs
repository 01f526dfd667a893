//! Random numbers from the seed.

use leasehold_client::internal::Random;
use parking_lot::Mutex;

use super::fingerprint::digest;

/// Creates the random generator for one purpose. Separate streams keep a change in one component
/// from shifting the random numbers of the others.
pub(crate) fn stream(seed: u64, purpose: &str) -> fastrand::Rng {
    fastrand::Rng::with_seed(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ digest(purpose.as_bytes()))
}

/// A client's source of request ids and jitter.
#[derive(Debug)]
pub(crate) struct SeededRandom(Mutex<fastrand::Rng>);

impl SeededRandom {
    pub(crate) fn new(random: fastrand::Rng) -> Self {
        Self(Mutex::new(random))
    }
}

impl Random for SeededRandom {
    fn draw(&self) -> [u8; 16] {
        self.0.lock().u128(..).to_le_bytes()
    }
}

/// A planted bug: random numbers repeat several times, and so do request ids.
#[derive(Debug, Default)]
pub(crate) struct RepeatingRandom(Mutex<u32>);

impl Random for RepeatingRandom {
    fn draw(&self) -> [u8; 16] {
        let mut drawn = self.0.lock();
        *drawn += 1;
        u128::from(*drawn / 8).to_le_bytes()
    }
}
