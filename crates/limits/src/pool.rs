//! A counting limit that evicts existing permits instead of refusing new ones.
//!
//! A holder needs a connection and a session before it can show that it has a lease. So the server
//! must admit every new connection and session, and evict older ones.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hashbrown::HashMap;
use leasehold_types::{Caller, Fault, Source};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::limit::Limit;
use crate::quota::Counts;

/// The eviction priority of a connection or session. The lowest priority is evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Not in use.
    Idle,
    /// In use, but not known to have a live claim.
    Busy,
    /// Known to have a live claim.
    Holder,
}

/// Holders are evicted only if fewer than 1/N of the candidates are non-holders.
const HEADROOM_DIVISOR: usize = 8;
/// Each eviction removes 1/N of the candidates, so that the amortized cost is constant.
const EVICTION_DIVISOR: usize = 64;

/// Chooses what to evict when a limit is reached: at least one of the candidates, if there is any.
///
/// Holders are spared unless they make up more than 7/8 of the candidates. The rest is headroom, so
/// that a new client is not evicted before its first renewal. Victims come first from the caller
/// with the most candidates, then from that caller's connection with the most candidates, then from
/// the oldest connection.
pub fn choose_victims(mut candidates: Vec<(Source, Priority, u64)>) -> impl Iterator<Item = u64> {
    let all = candidates.len();
    let others = candidates.iter().filter(|(_, priority, _)| *priority != Priority::Holder).count();
    let of_holders = others * HEADROOM_DIVISOR < all;
    candidates.retain(|(_, priority, _)| (*priority == Priority::Holder) == of_holders);
    candidates.sort_unstable_by_key(|(source, _, key)| (*source, Reverse(*key)));
    // Rank each candidate by how many candidates its connection and its caller would keep after its
    // eviction. This spreads evictions over callers of similar size.
    let mut ranked = Vec::with_capacity(candidates.len());
    for of_caller in candidates.chunk_by(|a, b| a.0.caller == b.0.caller) {
        let connections = of_caller.chunk_by(|a, b| a.0 == b.0);
        let mut own: Vec<_> = connections.flat_map(|own| own.iter().enumerate()).collect();
        own.sort_unstable_by_key(|(kept, (source, priority, _))| {
            (*kept, Reverse((*priority, source.connection)))
        });
        ranked.extend(own.iter().enumerate().map(|(kept, (_, it))| (Reverse(kept), it.1, it.2)));
    }
    ranked.sort_unstable();
    ranked.into_iter().take(all.div_ceil(EVICTION_DIVISOR)).map(|(_, _, key)| key)
}

/// A counting limit, of which one caller gets at most half. At the limit, a new permit replaces
/// older ones: see [`choose_victims`].
#[derive(Debug)]
pub struct Pool {
    all: Limit,
    per_caller: Limit,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    entries: HashMap<u64, Entry>,
    counts: Counts,
    last_key: u64,
}

#[derive(Debug)]
struct Entry {
    source: Source,
    is_holder: Arc<AtomicBool>,
    evict: oneshot::Sender<Fault>,
}

impl State {
    fn remove(&mut self, key: u64) -> Option<Entry> {
        self.entries.remove(&key).inspect(|entry| self.counts.remove(entry.source.caller, 1))
    }

    fn evict(&mut self, only_of: Option<Caller>, limit: Limit) {
        let candidates =
            self.entries.iter().filter_map(|(key, Entry { source, is_holder, .. })| {
                let is_holder = is_holder.load(Ordering::Relaxed);
                let priority = if is_holder { Priority::Holder } else { Priority::Busy };
                only_of.is_none_or(|it| it == source.caller).then_some((*source, priority, *key))
            });
        for victim in choose_victims(candidates.collect()).filter_map(|key| self.remove(key)) {
            // Fails only if the permit is being dropped.
            let _ = victim.evict.send(limit.exceeded());
        }
    }
}

impl Pool {
    /// Creates a pool. One caller is limited to `per_caller` or half of `all`, whichever is
    /// smaller. A `per_caller` of 0 is no limit.
    pub fn new(all: Limit, per_caller: Limit) -> Self {
        let per_caller = per_caller.unlimited_if_zero();
        let per_caller = std::cmp::min_by_key(all.share(), per_caller, |limit| limit.value);
        Self { all, per_caller, state: Arc::default() }
    }

    /// The limit for all callers, and how much of it is in use.
    pub fn usage(&self) -> (Limit, usize) {
        (self.all, self.state.lock().counts.total)
    }

    /// Takes a permit.
    pub fn take(&self, source: Source) -> PoolPermit {
        let mut state = self.state.lock();
        if state.counts.of(source.caller) >= self.per_caller.value {
            state.evict(Some(source.caller), self.per_caller);
        } else if state.counts.total >= self.all.value {
            state.evict(None, self.all);
        }
        state.counts.add(source.caller, 1);
        state.last_key += 1;
        let (key, is_holder) = (state.last_key, Arc::<AtomicBool>::default());
        let (evict, evicted) = oneshot::channel();
        state.entries.insert(key, Entry { source, is_holder: is_holder.clone(), evict });
        PoolPermit { state: self.state.clone(), key, is_holder, evicted }
    }
}

/// Counts towards a [`Pool`] until it is dropped or evicted.
#[derive(Debug)]
pub struct PoolPermit {
    state: Arc<Mutex<State>>,
    key: u64,
    is_holder: Arc<AtomicBool>,
    /// Receives the error for the client when the permit is evicted.
    pub evicted: oneshot::Receiver<Fault>,
}

impl PoolPermit {
    /// Records whether the permit's owner has a live claim.
    pub fn set_holder(&self, is_holder: bool) {
        self.is_holder.store(is_holder, Ordering::Relaxed);
    }
}

impl Drop for PoolPermit {
    fn drop(&mut self) {
        self.state.lock().remove(self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{SESSIONS, STREAMS_PER_CLIENT};

    fn source(caller: u64, connection: u64) -> Source {
        Source { caller: Caller::from_number(caller), connection }
    }

    /// Attackers have one to eight addresses, including the honest client's address. They use few
    /// or many connections, with or without leases.
    #[test]
    fn a_new_session_in_a_flooded_pool_is_not_evicted_before_it_can_renew() {
        for (callers, connections) in [(1, 1), (1, u64::MAX), (2, 50), (8, 8), (8, u64::MAX)] {
            for have_leases in [false, true] {
                let pool = Pool::new(SESSIONS.with(1_000), STREAMS_PER_CLIENT);
                let take = |number| pool.take(source(number % callers, number % connections));
                let mut permits: Vec<_> =
                    (0..2_000).map(take).inspect(|it| it.set_holder(have_leases)).collect();
                let mut honest = pool.take(source(0, 2_000));
                permits.extend((2_001..2_050).map(take));
                assert!(honest.evicted.try_recv().is_err(), "{callers}, {connections}");
                honest.set_holder(true);
                permits.extend((2_050..5_000).map(take));
                assert!(honest.evicted.try_recv().is_err(), "{callers}, {connections}");
                permits.retain_mut(|permit| permit.evicted.try_recv().is_err());
                assert!(permits.len() < if callers == 1 { 500 } else { 1_000 });
                drop((permits, honest));
                assert_eq!(pool.state.lock().counts.total, 0);
            }
        }
    }

    #[test]
    fn a_caller_at_its_limit_evicts_its_own_sessions_and_a_new_caller_evicts_others() {
        let pool = Pool::new(SESSIONS.with(4), STREAMS_PER_CLIENT);
        let mut permits = [1, 1, 2, 2].map(|caller| pool.take(source(caller, caller)));
        let mut newly_evicted = || permits.each_mut().map(|it| it.evicted.try_recv().is_ok());
        let _third = pool.take(source(2, 2));
        assert_eq!(newly_evicted(), [false, false, true, false]);
        let _first = pool.take(source(3, 3));
        assert_eq!(newly_evicted(), [true, false, false, false]);
    }

    #[test]
    fn a_flooding_connection_evicts_only_its_own_sessions() {
        for flooder in [source(1, 2), source(2, 2)] {
            let pool = Pool::new(SESSIONS.with(10), STREAMS_PER_CLIENT);
            let mut idle = pool.take(source(1, 1));
            let mut flood: Vec<_> = (0..100).map(|_| pool.take(flooder)).collect();
            assert!(idle.evicted.try_recv().is_err());
            assert_eq!(flood[0].evicted.try_recv(), Ok(SESSIONS.with(10).share().exceeded()));
        }
    }
}
