//! Exponential backoff with jitter.

use std::time::Duration;

use crate::random::{Random, number_below};

const PAUSE_FIRST: Duration = Duration::from_millis(20);
pub(crate) const PAUSE_LONGEST: Duration = Duration::from_secs(1);

/// Each pause between retries is twice as long as the one before, from 20 ms up to `longest`. A
/// random part of up to one half is then taken off, so that clients that failed at the same time do
/// not retry at the same time.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    longest: Duration,
    due: Duration,
}

impl Backoff {
    pub(crate) const fn up_to(longest: Duration) -> Self {
        Self { longest, due: PAUSE_FIRST }
    }

    pub(crate) fn pause(&mut self, random: &dyn Random) -> Duration {
        let half = self.due / 2;
        let spread = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        let pause = half + Duration::from_nanos(number_below(random, spread));
        self.due = (self.due * 2).min(self.longest);
        pause
    }

    /// Shortens the next pause to `longest`, but not below the first one.
    pub(crate) fn shorten_to(&mut self, longest: Duration) {
        self.due = self.due.min(longest.max(PAUSE_FIRST));
    }

    /// Records a success: the next pause is the first one again.
    pub(crate) fn reset(&mut self) {
        self.due = PAUSE_FIRST;
    }

    /// Whether nothing has failed since the last success.
    pub(crate) const fn is_reset(&self) -> bool {
        self.due.as_nanos() == PAUSE_FIRST.as_nanos()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_millis(100);

    /// Returns the same bytes on every call.
    #[derive(Debug)]
    struct Drawn([u8; 16]);

    impl Random for Drawn {
        fn draw(&self) -> [u8; 16] {
            self.0
        }
    }

    #[test]
    fn pauses_double_up_to_the_longest_and_are_drawn_from_their_upper_half() {
        let mut least = Backoff::up_to(LONGEST);
        let pauses = [10, 20, 40, 50, 50].map(Duration::from_millis);
        assert_eq!(pauses.map(|_| least.pause(&Drawn([0; 16]))), pauses);
        for byte in 0..=u8::MAX {
            let mut drawn = Backoff::up_to(LONGEST);
            for least in pauses {
                let pause = drawn.pause(&Drawn([byte; 16]));
                assert!((least..2 * least).contains(&pause), "{byte}: {pause:?} of {least:?}");
            }
        }
    }

    #[test]
    fn a_shortened_pause_is_no_shorter_than_the_first() {
        let mut backoff = Backoff::up_to(PAUSE_LONGEST);
        for (longest, least) in [(100, 50), (0, 10)] {
            (0..9).for_each(|_| _ = backoff.pause(&Drawn([0; 16])));
            backoff.shorten_to(Duration::from_millis(longest));
            assert_eq!(backoff.pause(&Drawn([0; 16])), Duration::from_millis(least));
        }
    }

    #[test]
    fn clients_that_failed_together_do_not_return_together() {
        let pause = |byte| Backoff::up_to(LONGEST).pause(&Drawn([byte; 16]));
        assert_ne!(pause(1), pause(2));
    }

    #[test]
    fn after_a_success_the_next_pause_is_a_first_one() {
        let mut backoff = Backoff::up_to(LONGEST);
        assert!(backoff.is_reset());
        let first = backoff.pause(&Drawn([0; 16]));
        assert!(!backoff.is_reset() && backoff.pause(&Drawn([0; 16])) > first);
        backoff.reset();
        assert!(backoff.is_reset());
        assert_eq!(backoff.pause(&Drawn([0; 16])), first);
    }
}
