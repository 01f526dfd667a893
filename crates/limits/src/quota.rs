//! A counting limit that one caller cannot exhaust.

use std::sync::Arc;

use hashbrown::HashMap;
use leasehold_types::{Caller, Fault};
use parking_lot::Mutex;

use crate::limit::Limit;

/// A counting limit, of which one caller gets at most half. Requests above it fail immediately.
/// Clones share the count.
#[derive(Clone, Debug)]
pub struct Quota {
    all: Limit,
    own: Limit,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    total: usize,
    by_caller: HashMap<Caller, usize>,
}

impl Quota {
    /// `per_caller` is the limit for one caller, if it is less than half of `all`.
    pub fn new(all: Limit, per_caller: Limit) -> Self {
        let own = if per_caller.value < all.share().value { per_caller } else { all.share() };
        Self { all, own, taken: Arc::default() }
    }

    /// Takes a permit.
    ///
    /// # Errors
    /// [`Fault::QueueFull`].
    pub fn take(&self, caller: Caller) -> Result<QuotaPermit, Fault> {
        let mut taken = self.taken.lock();
        if taken.total >= self.all.value {
            return Err(self.all.exceeded());
        }
        let own = taken.by_caller.entry(caller).or_default();
        if *own >= self.own.value {
            return Err(self.own.exceeded());
        }
        *own += 1;
        taken.total += 1;
        Ok(QuotaPermit { taken: self.taken.clone(), caller })
    }
}

/// Counts towards a [`Quota`] until it is dropped.
#[derive(Debug)]
pub struct QuotaPermit {
    taken: Arc<Mutex<Taken>>,
    caller: Caller,
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.total -= 1;
        match taken.by_caller.get_mut(&self.caller) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(taken.by_caller.remove(&self.caller)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{SESSIONS, STREAMS_PER_CLIENT};

    #[test]
    fn one_caller_takes_half_or_its_own_limit_and_leaves_the_rest_to_others() {
        let all = SESSIONS.with(6);
        let smaller = STREAMS_PER_CLIENT.with(2);
        for (per_caller, own) in [(STREAMS_PER_CLIENT, all.share()), (smaller, smaller)] {
            let quota = Quota::new(all, per_caller);
            let take = |caller| quota.take(Caller::from_number(caller as u64));
            let mut permits: Vec<_> = (0..own.value).map(|_| take(1).expect("free")).collect();
            assert_eq!(take(1).expect_err("its own limit"), own.exceeded());
            permits.extend((own.value..6).map(|other| take(other).expect("free")));
            assert_eq!(take(9).expect_err("full"), all.exceeded());
            permits.remove(0);
            assert!(take(1).is_ok());
            permits.clear();
            assert!(quota.taken.lock().by_caller.is_empty(), "callers are forgotten");
        }
    }
}
