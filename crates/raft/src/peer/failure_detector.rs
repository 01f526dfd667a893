//! Failure detectors that count only the time in which this node ran.
//!
//! A paused node receives nothing, although its peers may be healthy. So each tick adds at most one
//! heartbeat interval to the time since last contact, even if more time has passed. For example, a
//! follower that was paused for a second has time to receive a heartbeat, and starts no election.

use std::time::Duration;

use openraft_rt::Instant;
use parking_lot::Mutex;

/// Measures the time since the last contact with another node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastContactTimer<I> {
    lasted: Duration,
    counted_until: I,
}

impl<I: Instant> LastContactTimer<I> {
    /// Starts the timer, with `now` as the time of the last contact.
    pub(crate) fn since(now: I) -> Self {
        Self { lasted: Duration::ZERO, counted_until: now }
    }

    /// Adds the time since the last tick, but at most `tick_max`.
    pub(crate) fn tick(&mut self, now: I, tick_max: Duration) {
        *self = Self { lasted: self.elapsed(now, tick_max), counted_until: now };
    }

    pub(crate) fn elapsed(&self, now: I, tick_max: Duration) -> Duration {
        self.lasted + now.saturating_duration_since(self.counted_until).min(tick_max)
    }
}

/// A follower's failure detector for its leader. Needed because openraft keeps reporting a leader
/// that has been unresponsive for a long time.
#[derive(Debug)]
pub(crate) struct LeaderDetector<I> {
    silence: Mutex<Option<LastContactTimer<I>>>,
    tick: Duration,
}

impl<I: Instant> LeaderDetector<I> {
    pub(crate) fn new(tick: Duration) -> Self {
        Self { silence: Mutex::new(None), tick }
    }

    /// Records that a message from the leader has arrived.
    pub(crate) fn record_contact(&self, now: I) {
        *self.silence.lock() = Some(LastContactTimer::since(now));
    }

    /// Whether the leader is considered alive.
    pub(crate) fn trusts(&self) -> bool {
        self.silence.lock().is_some()
    }

    /// Suspects the leader until its next message arrives.
    pub(crate) fn suspect(&self) {
        *self.silence.lock() = None;
    }

    /// Suspects the leader once the time since the last contact reaches `timeout`.
    pub(crate) fn tick(&self, now: I, timeout: Duration) {
        self.silence.lock().take_if(|silence| {
            silence.tick(now, self.tick);
            silence.lasted >= timeout
        });
    }
}
