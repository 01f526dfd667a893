//! The recent failures of a worker's work, and the two backoffs that follow from them.

use std::collections::HashMap;
use std::time::Duration;

use leasehold_types::FencingToken;
use tokio::time::Instant;

/// How long a failed shard waits for its restart.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A shard counts as working once it has run for this long after a failure.
const PROBATION: Duration = Duration::from_secs(30);
/// How long a worker announces its capacity after repeated failures.
const LIMIT_MIN: Duration = Duration::from_secs(30);
const LIMIT_MAX: Duration = Duration::from_secs(300);
/// How long failures are remembered after the last one, and after the limit. It is long, because
/// work can take minutes to fail.
const RETENTION: Duration = Duration::from_secs(600);

/// A series of failures without a long pause between them.
#[derive(Debug)]
pub(super) struct Failures {
    first: Instant,
    last: Instant,
    /// The length of the last limit.
    limit: Duration,
    limited_until: Instant,
    /// The length and the end of each slot's last backoff.
    backoffs: HashMap<u32, (Duration, Instant)>,
}

impl Failures {
    pub(super) fn new(now: Instant) -> Self {
        let (limit, backoffs) = Default::default();
        Self { first: now, last: now, limit, limited_until: now, backoffs }
    }

    pub(super) fn are_forgotten(&self, now: Instant) -> bool {
        now >= self.last.max(self.limited_until) + RETENTION
    }

    /// Records the failure of work that began at `started`, and returns the shard's backoff.
    ///
    /// Only work that began after the first failure starts a limit. So a short outage of the
    /// storage moves no shard, although it ends the work on all.
    pub(super) fn record(
        &mut self,
        slot: u32,
        token: FencingToken,
        started: Instant,
        now: Instant,
    ) -> Duration {
        self.last = now;
        let last = self.backoffs.get(&slot).filter(|(_, end)| now < *end + PROBATION);
        // The jitter keeps failing workers from passing a shard to each other in lockstep.
        let longest = BACKOFF_MAX - Duration::from_secs(token.get() % 11);
        let backoff = last.map_or(BACKOFF_MIN, |(last, _)| (*last * 2).min(longest));
        self.backoffs.insert(slot, (backoff, now + backoff));
        if started > self.first {
            if now >= self.limited_until {
                self.limit = (self.limit * 2).clamp(LIMIT_MIN, LIMIT_MAX);
                self.limited_until = now + self.limit;
            }
            // The others must still be in the queue when the shard becomes free.
            self.limited_until = self.limited_until.max(now + backoff + BACKOFF_MIN);
        }
        backoff
    }

    /// Until when the worker must announce its capacity.
    pub(super) const fn limited_until(&self) -> Instant {
        self.limited_until
    }

    /// From when a shard counts as working, if its work began at `started`.
    pub(super) fn works_from(&self, started: Instant) -> Instant {
        if started > self.first { started + PROBATION } else { started }
    }
}
