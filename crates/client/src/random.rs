//! Source of random request ids and jitter.

use std::fmt::Debug;

/// A source of random bytes. Tests and simulations use seeded ones.
pub trait Random: Send + Sync + Debug + 'static {
    /// Returns 16 random bytes. No other call may return the same bytes, not even on another
    /// machine, because two claims with the same request id would count as one.
    fn draw(&self) -> [u8; 16];
}

/// The random generator of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SystemRandom;

impl Random for SystemRandom {
    /// # Panics
    /// If the operating system cannot provide random bytes, because request ids must be unique.
    fn draw(&self) -> [u8; 16] {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the operating system gives random bytes");
        bytes
    }
}

/// A random number from 0 to `below - 1`, or 0 if `below` is 0. Not perfectly uniform, but good
/// enough for jitter.
pub(crate) fn number_below(random: &dyn Random, below: u64) -> u64 {
    let bytes = random.draw();
    let low: [u8; 8] = std::array::from_fn(|at| bytes[at]);
    u64::from_le_bytes(low).checked_rem(below).unwrap_or(0)
}
