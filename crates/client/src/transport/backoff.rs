//! Exponential backoff with jitter.

use std::time::Duration;

use crate::random::{Random, number_below};

const INITIAL_DELAY: Duration = Duration::from_millis(20);
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(1);

/// Exponential backoff from 20 ms up to `longest`. Jitter shortens each delay by up to half, so
/// that clients do not retry in lockstep.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    longest: Duration,
    due: Duration,
}

impl Backoff {
    pub(crate) const fn up_to(longest: Duration) -> Self {
        Self { longest, due: INITIAL_DELAY }
    }

    pub(crate) fn pause(&mut self, random: &dyn Random) -> Duration {
        let half = self.due / 2;
        let spread = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        let pause = half + Duration::from_nanos(number_below(random, spread));
        self.due = (self.due * 2).min(self.longest);
        pause
    }

    /// Caps the next delay at `longest`, but not below the initial delay.
    pub(crate) fn shorten_to(&mut self, longest: Duration) {
        self.due = self.due.min(longest.max(INITIAL_DELAY));
    }

    /// Resets the backoff to its initial delay.
    pub(crate) fn reset(&mut self) {
        self.due = INITIAL_DELAY;
    }

    /// Whether nothing has failed since the last success.
    pub(crate) const fn is_reset(&self) -> bool {
        self.due.as_nanos() == INITIAL_DELAY.as_nanos()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_millis(100);

    /// Returns the same bytes on every call.
    #[derive(Debug)]
    struct FixedRandom([u8; 16]);

    impl Random for FixedRandom {
        fn draw(&self) -> [u8; 16] {
            self.0
        }
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum_with_at_most_50_percent_jitter() {
        let mut least = Backoff::up_to(LONGEST);
        let pauses = [10, 20, 40, 50, 50].map(Duration::from_millis);
        assert_eq!(pauses.map(|_| least.pause(&FixedRandom([0; 16]))), pauses);
        for byte in 0..=u8::MAX {
            let mut drawn = Backoff::up_to(LONGEST);
            for least in pauses {
                let pause = drawn.pause(&FixedRandom([byte; 16]));
                assert!((least..2 * least).contains(&pause), "{byte}: {pause:?} of {least:?}");
            }
        }
    }

    #[test]
    fn a_capped_delay_is_at_least_the_initial_delay() {
        let mut backoff = Backoff::up_to(MAX_DELAY);
        for (longest, least) in [(100, 50), (0, 10)] {
            (0..9).for_each(|_| _ = backoff.pause(&FixedRandom([0; 16])));
            backoff.shorten_to(Duration::from_millis(longest));
            assert_eq!(backoff.pause(&FixedRandom([0; 16])), Duration::from_millis(least));
        }
    }

    #[test]
    fn jitter_spreads_out_simultaneous_retries() {
        let pause = |byte| Backoff::up_to(LONGEST).pause(&FixedRandom([byte; 16]));
        assert_ne!(pause(1), pause(2));
    }

    #[test]
    fn a_success_resets_the_backoff() {
        let mut backoff = Backoff::up_to(LONGEST);
        assert!(backoff.is_reset());
        let first = backoff.pause(&FixedRandom([0; 16]));
        assert!(!backoff.is_reset() && backoff.pause(&FixedRandom([0; 16])) > first);
        backoff.reset();
        assert!(backoff.is_reset());
        assert_eq!(backoff.pause(&FixedRandom([0; 16])), first);
    }
}
