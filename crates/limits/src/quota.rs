//! A shared quota that a small number of callers cannot exhaust.

use std::sync::Arc;

use hashbrown::HashMap;
use leasehold_types::{Caller, Fault, share_of};
use parking_lot::Mutex;

use crate::limit::Limit;

/// 1/N of a quota is reserved for lease holders.
const RESERVE_DIVISOR: usize = 32;

/// A counting limit, of which each caller gets a [share](share_of). Requests above it fail
/// immediately. Clones share the count.
///
/// 1/32 of the quota is reserved for lease holders. The reserve has separate per-caller shares,
/// because an attacker at the holder's address may have used up the ordinary share.
#[derive(Clone, Debug)]
pub struct Quota {
    all: Limit,
    per_caller: Limit,
    ordinary: Arc<Mutex<Counts>>,
    reserve: Arc<Mutex<Counts>>,
}

/// A count for each caller, and their sum.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) total: usize,
    by_caller: HashMap<Caller, usize>,
}

impl Counts {
    pub(crate) fn of(&self, caller: Caller) -> usize {
        self.by_caller.get(&caller).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, caller: Caller, count: usize) {
        self.total += count;
        *self.by_caller.entry(caller).or_default() += count;
    }

    pub(crate) fn remove(&mut self, caller: Caller, count: usize) {
        self.total -= count;
        match self.by_caller.get_mut(&caller) {
            Some(own) if *own > count => *own -= count,
            _ => drop(self.by_caller.remove(&caller)),
        }
    }
}

impl Quota {
    /// Creates a quota. One caller is limited to `per_caller` or its share of `all`, whichever is
    /// smaller. A `per_caller` of 0 is no limit.
    pub fn new(all: Limit, per_caller: Limit) -> Self {
        let per_caller = per_caller.unlimited_if_zero();
        Self { all, per_caller, ordinary: Arc::default(), reserve: Arc::default() }
    }

    /// The limit for all callers, and how much of it is in use.
    pub fn usage(&self) -> (Limit, usize) {
        (self.all, self.ordinary.lock().total + self.reserve.lock().total)
    }

    /// Takes a permit for `count` items. `is_holder`: whether the client is known to have a live
    /// claim.
    ///
    /// # Errors
    /// [`Fault::QueueFull`].
    pub fn take(
        &self,
        caller: Caller,
        is_holder: bool,
        count: usize,
    ) -> Result<QuotaPermit, Fault> {
        let (mut ordinary, mut reserve) = (self.ordinary.lock(), self.reserve.lock());
        if ordinary.of(caller) + reserve.of(caller) + count > self.per_caller.value {
            return Err(self.per_caller.exceeded());
        }
        let add = |counts: &mut Counts, max: usize, room: usize| {
            let share = share_of(max as u64, counts.total as u64) as usize;
            if counts.total + count > room {
                return Err(self.all.exceeded());
            }
            if counts.of(caller) + count > share {
                return Err(self.all.share().with(share).exceeded());
            }
            counts.add(caller, count);
            Ok(())
        };
        let (max, reserved) = (self.all.value, self.all.value / RESERVE_DIVISOR);
        let counts = match add(&mut ordinary, max, max - reserved) {
            Ok(()) => &self.ordinary,
            Err(_) if is_holder && add(&mut reserve, reserved, reserved).is_ok() => &self.reserve,
            Err(full) => return Err(full),
        };
        Ok(QuotaPermit { counts: counts.clone(), caller, count })
    }

    /// Takes one permit even above the limit. Another limit must bound these permits.
    pub fn overdraw(&self, caller: Caller) -> QuotaPermit {
        self.ordinary.lock().add(caller, 1);
        QuotaPermit { counts: self.ordinary.clone(), caller, count: 1 }
    }
}

/// Counts towards a [`Quota`] until it is dropped.
#[derive(Debug)]
pub struct QuotaPermit {
    counts: Arc<Mutex<Counts>>,
    caller: Caller,
    count: usize,
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        self.counts.lock().remove(self.caller, self.count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{STREAMS_PER_CLIENT, WATCHES};

    #[test]
    fn a_caller_is_limited_to_half_of_the_quota_or_to_a_lower_per_client_limit() {
        let all = WATCHES.with(6);
        let smaller = STREAMS_PER_CLIENT.with(2);
        for (per_caller, own) in [(STREAMS_PER_CLIENT, all.share()), (smaller, smaller)] {
            let quota = Quota::new(all, per_caller);
            let take = |caller| quota.take(Caller::from_number(caller as u64), false, 1);
            let mut permits: Vec<_> = (0..own.value).map(|_| take(1).expect("free")).collect();
            assert_eq!(take(1).expect_err("its own limit"), own.exceeded());
            permits.extend((own.value..6).map(|other| take(other).expect("free")));
            assert_eq!(take(9).expect_err("full"), all.exceeded());
            permits.drain(..2);
            assert!(take(1).is_ok());
            permits.clear();
            assert!(quota.ordinary.lock().by_caller.is_empty(), "callers are forgotten");
        }
    }

    #[test]
    fn a_dropped_permit_returns_all_its_items_to_the_share_or_to_the_reserve() {
        let quota = Quota::new(WATCHES.with(1_000), STREAMS_PER_CLIENT);
        let take = |is_holder| quota.take(Caller::from_number(1), is_holder, 3).ok();
        let mut ordinary: Vec<_> = std::iter::from_fn(|| take(false)).collect();
        let mut reserved: Vec<_> = std::iter::from_fn(|| take(true)).collect();
        reserved.pop();
        assert!(take(false).is_none() && take(true).is_some());
        ordinary.pop();
        assert_eq!(quota.usage().1, 3 * (ordinary.len() + reserved.len()));
    }

    #[test]
    fn eight_callers_cannot_exhaust_the_quota_and_lease_holders_have_a_reserve() {
        let quota = Quota::new(WATCHES.with(1_000), STREAMS_PER_CLIENT);
        let take = |caller, is_holder| quota.take(Caller::from_number(caller), is_holder, 1).ok();
        let all_of = |caller| std::iter::from_fn(move || take(caller, false));
        let mut permits: Vec<_> = (0..8).flat_map(all_of).collect();
        assert!(take(8, false).is_some());
        permits.extend((8..100).flat_map(all_of));
        assert!(take(100, false).is_none());
        assert!(take(0, true).is_some() && take(100, true).is_some());
    }
}
