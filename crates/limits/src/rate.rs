//! A per-caller rate limit.

use std::time::Duration;

use hashbrown::HashMap;
use leasehold_types::{Caller, Fault};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limit::Limit;

/// Limits each caller's requests per second. 0 means unlimited.
#[derive(Debug)]
pub struct Rate {
    limit: Limit,
    window: Mutex<Window>,
}

#[derive(Debug, Default)]
struct Window {
    end: Option<Instant>,
    by_caller: HashMap<Caller, usize>,
}

impl Rate {
    /// Creates a rate limiter.
    pub fn new(limit: Limit) -> Self {
        Self { limit, window: Mutex::default() }
    }

    /// Counts a request. Calls `now` only if there is a limit.
    ///
    /// # Errors
    /// [`Fault::TooManyRequests`].
    pub fn count(&self, caller: Caller, now: impl FnOnce() -> Instant) -> Result<(), Fault> {
        if self.limit.value == 0 {
            return Ok(());
        }
        let (now, mut window) = (now(), self.window.lock());
        if window.end.is_none_or(|end| now >= end) {
            window.end = Some(now + Duration::from_secs(1));
            window.by_caller.clear();
        }
        let own = window.by_caller.entry(caller).or_default();
        *own += 1;
        if *own > self.limit.value {
            return Err(Fault::TooManyRequests { reached: self.limit.reached() });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::REQUESTS_PER_SECOND_PER_CLIENT;

    #[test]
    fn the_rate_limit_applies_per_client_and_per_second() {
        let (start, limit) = (Instant::now(), REQUESTS_PER_SECOND_PER_CLIENT.with(2));
        let count = |rate: &Rate, caller, ms| {
            rate.count(Caller::from_number(caller), || start + Duration::from_millis(ms))
        };
        let (rate, unlimited) = (Rate::new(limit), Rate::new(limit.with(0)));
        let refused = Err(Fault::TooManyRequests { reached: limit.reached() });
        assert!((0..2).all(|_| count(&rate, 1, 0).is_ok()));
        assert_eq!(count(&rate, 1, 0), refused);
        assert_eq!(count(&rate, 2, 0), Ok(()));
        assert_eq!(count(&rate, 1, 999), refused);
        assert_eq!(count(&rate, 1, 1_000), Ok(()));
        assert!((0..9).all(|_| count(&unlimited, 1, 0).is_ok()));
    }
}
