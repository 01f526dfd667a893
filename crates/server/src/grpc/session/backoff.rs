//! Read backoff: a session briefly stops reading after it refuses a request with `QUEUE_FULL`.
//!
//! Refusing a request costs the node more than sending it costs the client. During the pause,
//! HTTP/2 flow control stops a client that keeps sending. Responses and pushed events continue.

use std::time::Duration;

use tokio::time::Instant;

pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// The longest pause. It is much shorter than the usual interval between renewals (a third of the
/// ttl), so a pause does not make a renewal late.
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// The pause in reading. Each refusal doubles its length, and each accepted request shortens it a
/// little. So a client is throttled even if only half of its requests are refused.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// The end of the pause. `None` if there is none.
    pub(super) until: Option<Instant>,
    length: Duration,
}

impl Backoff {
    pub(super) fn on_refusal(&mut self, now: Instant) {
        self.length = (self.length * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.until = Some(now + self.length);
    }

    pub(super) fn on_success(&mut self) {
        self.length = self.length.saturating_sub(BACKOFF_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_on_refusals_up_to_a_limit_and_shrinks_on_success() {
        let (mut backoff, now) = (Backoff::default(), Instant::now());
        let mut pause_after = |successes| {
            (0..successes).for_each(|_| backoff.on_success());
            backoff.on_refusal(now);
            (backoff.until.expect("a pause") - now).as_millis()
        };
        let pauses = [0, 0, 1, 0, 0, 0, 0, 0, 40].map(&mut pause_after);
        assert_eq!(pauses, [5, 10, 10, 20, 40, 80, 160, 200, 5]);
    }
}
