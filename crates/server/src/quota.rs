//! Limits that one client cannot exhaust: of things at one time, and of requests within a second.

use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use leasehold_raft::Instant;
use leasehold_types::{Caller, Fault};
use parking_lot::Mutex;

/// A counting limit: at most `limit` permits at one time, and at most half of them for one client
/// ([`Caller`]). Above the limit, [`Self::take`] fails immediately.
#[derive(Clone, Debug)]
pub(crate) struct Quota {
    limit: usize,
    own_limit: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    total: usize,
    by_caller: HashMap<Caller, usize>,
}

impl Quota {
    /// `per_client` is the limit for one client, if it is less than half.
    pub(crate) fn new(limit: usize, per_client: usize) -> Self {
        Self { limit, own_limit: limit.div_ceil(2).min(per_client), taken: Arc::default() }
    }

    /// Takes a permit. Dropping the permit gives it back.
    ///
    /// # Errors
    /// [`Fault::QueueFull`] with the limit that was reached.
    pub(crate) fn take(&self, caller: Caller) -> Result<Permit, Fault> {
        let mut taken = self.taken.lock();
        let full = |limit: usize| Err(Fault::QueueFull { limit: limit as u64 });
        if taken.total >= self.limit {
            return full(self.limit);
        }
        let own = taken.by_caller.entry(caller).or_default();
        if *own >= self.own_limit {
            return full(self.own_limit);
        }
        *own += 1;
        taken.total += 1;
        Ok(Permit { quota: self.clone(), caller })
    }
}

#[derive(Debug)]
pub(crate) struct Permit {
    quota: Quota,
    caller: Caller,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.quota.taken.lock();
        taken.total -= 1;
        let left = taken.by_caller.get_mut(&self.caller).map(|own| {
            *own -= 1;
            *own
        });
        if left == Some(0) {
            taken.by_caller.remove(&self.caller);
        }
    }
}

/// A limit of the requests that one client may make within a second.
#[derive(Clone, Debug)]
pub(crate) struct Rate<I> {
    /// 0: no limit.
    limit: u64,
    counts: Arc<Mutex<Counts<I>>>,
}

#[derive(Debug)]
struct Counts<I> {
    /// When the present second began, and the requests since then.
    second: Option<I>,
    by_caller: HashMap<Caller, u64>,
}

impl<I: Instant> Rate<I> {
    pub(crate) fn new(limit: usize) -> Self {
        let counts = Counts { second: None, by_caller: HashMap::new() };
        Self { limit: limit as u64, counts: Arc::new(Mutex::new(counts)) }
    }

    /// Counts a request.
    ///
    /// # Errors
    /// [`Fault::TooManyRequests`].
    pub(crate) fn count(&self, caller: Caller, now: I) -> Result<(), Fault> {
        if self.limit == 0 {
            return Ok(());
        }
        let mut counts = self.counts.lock();
        if counts.second.is_none_or(|began| now >= began + Duration::from_secs(1)) {
            counts.second = Some(now);
            counts.by_caller.clear();
        }
        let own = counts.by_caller.entry(caller).or_default();
        *own += 1;
        match *own <= self.limit {
            true => Ok(()),
            false => Err(Fault::TooManyRequests { limit: self.limit }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(number: u64) -> Caller {
        Caller::from_number(number)
    }

    #[test]
    fn one_caller_takes_half_and_leaves_the_rest_to_others() {
        let quota = Quota::new(4, 9);
        let own = [quota.take(caller(1)).expect("free"), quota.take(caller(1)).expect("free")];
        assert_eq!(quota.take(caller(1)).expect_err("half"), Fault::QueueFull { limit: 2 });
        let _other = [quota.take(caller(2)).expect("free"), quota.take(caller(3)).expect("free")];
        assert_eq!(quota.take(caller(4)).expect_err("full"), Fault::QueueFull { limit: 4 });
        drop(own);
        assert!(quota.take(caller(1)).is_ok());
    }

    #[test]
    fn each_client_has_its_requests_in_each_second() {
        let now = std::time::Instant::now();
        let rate = Rate::new(2);
        let refused = Err(Fault::TooManyRequests { limit: 2 });
        assert!((0..2).all(|_| rate.count(caller(1), now).is_ok()));
        assert_eq!(rate.count(caller(1), now), refused);
        assert_eq!(rate.count(caller(2), now), Ok(()));
        assert_eq!(rate.count(caller(1), now + Duration::from_millis(999)), refused);
        assert_eq!(rate.count(caller(1), now + Duration::from_secs(1)), Ok(()));
        assert!((0..9).all(|_| Rate::new(0).count(caller(1), now).is_ok()));
    }

    #[test]
    fn a_caller_without_places_is_forgotten() {
        let quota = Quota::new(1, 9);
        drop(quota.take(caller(1)).expect("free"));
        assert!(quota.taken.lock().by_caller.is_empty());
    }
}
