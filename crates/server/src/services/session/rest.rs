//! A backoff for reading: after it refused a request with `QUEUE_FULL`, a session reads nothing for
//! a short time.
//!
//! Refusing a request costs the node more than sending it costs the client. During the pause,
//! HTTP/2 flow control stops a client that goes on sending. Answers and pushed events continue.

use std::time::Duration;

use tokio::time::Instant;

pub(super) const SHORTEST: Duration = Duration::from_millis(5);
/// The longest pause. It is much shorter than the usual interval between renewals (a third of the
/// ttl), so a pause does not make a renewal late.
const LONGEST: Duration = Duration::from_millis(200);

/// The pause in reading. Each refusal doubles its length, and each accepted request shortens it a
/// little. So a client that has every second request refused is slowed down too.
#[derive(Debug)]
pub(super) struct Rest {
    until: Option<Instant>,
    length: Duration,
}

impl Rest {
    pub(super) const fn new() -> Self {
        Self { until: None, length: Duration::ZERO }
    }

    /// Starts a pause, after a request was refused.
    pub(super) fn begin(&mut self, now: Instant) {
        self.length = (self.length * 2).clamp(SHORTEST, LONGEST);
        self.until = Some(now + self.length);
    }

    /// Shortens the next pause, after a request was accepted.
    pub(super) fn is_not_needed(&mut self) {
        self.length = self.length.saturating_sub(SHORTEST);
    }

    /// The end of the pause. `None` if there is none.
    pub(super) const fn until(&self) -> Option<Instant> {
        self.until
    }

    pub(super) fn end(&mut self) {
        self.until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_goes_on_is_read_ever_more_slowly_and_normally_again_after_a_while() {
        let mut rest = Rest::new();
        let lengths: Vec<u128> = (0..8)
            .map(|_| {
                rest.begin(Instant::now());
                rest.length.as_millis()
            })
            .collect();
        assert_eq!(lengths, [5, 10, 20, 40, 80, 160, 200, 200]);
        rest.end();
        (0..40).for_each(|_| rest.is_not_needed());
        rest.begin(Instant::now());
        assert_eq!(rest.length, SHORTEST);
    }
}
