//! The limits of a port: how many connections it keeps open, and how much memory they use.
//!
//! Each open connection has a slot. When all slots are taken, a new connection evicts those with
//! the lowest priority ([`choose_victims`]). A connection is *protected* for some time after a
//! request for a live claim ([`crate::CallInfo::protect_connection`]).
//!
//! A connection's memory has two parts. *Held* bytes are unfinished requests and unread responses.
//! *Overhead* is open calls and buffers that never shrink. If the held bytes exceed the
//! connection's limit, only the largest call is aborted, so that a slow watch does not break
//! renewals. Both parts count towards the per-caller and per-port limits. Exceeding those limits
//! closes a large connection.

use std::collections::BinaryHeap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use hashbrown::HashMap;
use leasehold_limits::table::{BURST_ITEMS, CONNECTION_BYTES, PORT_BYTES};
use leasehold_limits::{Limit, Priority, choose_victims};
use leasehold_types::{Caller, Source};
use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::accept::work::{CallerWork, FreeItems, HTTP1_CALL_WORK, requeue};

/// How long a client may pause within a message, or leave its responses unread.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// While a connection's unread responses exceed this size, the server delays its large responses.
const UNREAD_BYTES_MAX: usize = 4 << 20;

/// After this many refused calls, the peer port closes a connection, unless an earlier call was
/// accepted.
const REFUSALS_MAX: usize = 8;

/// How long a connection is protected from eviction. A holder with a long ttl may be evicted
/// between renewals, but has enough time to reconnect.
const PROTECTION_SECONDS: u64 = 30;

/// The threshold for a small connection; one idle session stays below it. Small connections and
/// callers are evicted last, because they cannot have caused the memory pressure.
const SMALL_CONNECTION_BYTES: usize = 24 << 10;
const SMALL_CALLER_BYTES: usize = PORT_BYTES.value / 32;
/// A protected connection is evicted before an unprotected one only if it uses this many times more
/// memory.
const PROTECTED_MEMORY_WEIGHT: usize = 16;
/// The memory that HTTP/2 retains per call, up to the connection's peak number of concurrent calls.
const CALL_ENTRY_BYTES: usize = 512;

/// How long a new connection counts as busy, so that it has time to start its first call.
const FIRST_CALL_GRACE: Duration = Duration::from_secs(1);

/// The sentinel byte count of a connection that was closed to free memory.
const EVICTED: usize = usize::MAX;

/// A memory limit was reached. Nothing was evicted, because the requester itself uses the most
/// memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full(pub(crate) &'static Limit);

/// The error for a call that was aborted because it used the most memory on its connection.
pub(crate) const ENDED: Full = Full(&CONNECTION_BYTES);
const CALLER_BYTES: Limit = PORT_BYTES.share();

/// A call that uses memory and can be aborted to free it.
pub(crate) trait MemoryUser: std::fmt::Debug + Send + Sync {
    fn bytes(&self) -> usize;
    /// The part of [`Self::bytes`] that belongs to unread responses.
    fn unread(&self) -> usize;
    fn is_ended(&self) -> bool;
    fn end(&self);
}

#[derive(Debug)]
pub(crate) struct SlotTable {
    max: usize,
    bytes: AtomicUsize,
    taken: Mutex<OccupiedSlots>,
}

#[derive(Debug, Default)]
struct OccupiedSlots {
    /// The slots of open connections, by connection number. Newer connections have larger numbers.
    slots: HashMap<u64, Arc<ConnectionSlot>>,
    callers: HashMap<Caller, Arc<Usage>>,
}

#[derive(Debug, Default)]
struct Usage {
    connections: AtomicUsize,
    bytes: AtomicUsize,
    work: Arc<CallerWork>,
}

/// An open connection and its resource usage.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    pub(crate) source: Source,
    port: Arc<SlotTable>,
    caller: Arc<Usage>,
    since: Instant,
    /// The held bytes and the overhead of this connection, or [`EVICTED`].
    bytes: AtomicUsize,
    held: AtomicUsize,
    /// The bytes that the services have read from HTTP/2, counted as in [`super::frames`].
    pub(crate) consumed: AtomicUsize,
    /// The part of `held` that belongs to unread responses.
    unread: AtomicUsize,
    /// Notified when the client reads while its unread responses exceed [`UNREAD_BYTES_MAX`].
    has_been_read: Notify,
    /// Held by the one call that waits for `has_been_read`, while others queue for this lock.
    first_to_answer: tokio::sync::Mutex<()>,
    /// The age of the connection at which its protection ends, in seconds.
    protected_until: AtomicU64,
    pub(crate) free_items: FreeItems,
    /// Whether the body of the current HTTP/1.1 request was not read to its end.
    pub(crate) has_unread_body: AtomicBool,
    pub(crate) is_closed: AtomicBool,
    /// The task that reads from and writes to the connection.
    task: AtomicWaker,
    calls: Mutex<Slab<Arc<dyn MemoryUser>>>,
    calls_open: AtomicUsize,
    /// True after the connection's turn to read, until all tasks that were ready at that moment
    /// have run.
    has_read: AtomicBool,
    /// Number of calls that were refused before the first accepted call.
    refusals: AtomicUsize,
}

impl SlotTable {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        let (bytes, taken) = (AtomicUsize::new(0), Mutex::default());
        Arc::new(Self { max, bytes, taken })
    }

    /// Takes a slot for a new connection. If necessary, evicts the connections with the lowest
    /// priority.
    pub(crate) fn take(self: &Arc<Self>, source: Source) -> Arc<ConnectionSlot> {
        let mut taken = self.taken.lock();
        let own = taken.callers.get(&source.caller).map_or(0, |usage| usage.connections());
        let only_of = (own >= self.max.div_ceil(2)).then_some(source.caller);
        if only_of.is_some() || taken.slots.len() >= self.max {
            taken.evict_connections(only_of);
        }
        let caller = taken.callers.entry(source.caller).or_default().clone();
        caller.connections.fetch_add(1, Ordering::Relaxed);
        let slot = Arc::new(ConnectionSlot {
            source,
            port: self.clone(),
            caller,
            since: Instant::now(),
            bytes: AtomicUsize::new(0),
            unread: AtomicUsize::new(0),
            has_been_read: Notify::new(),
            first_to_answer: tokio::sync::Mutex::default(),
            held: AtomicUsize::new(0),
            consumed: AtomicUsize::new(0),
            protected_until: AtomicU64::new(0),
            free_items: FreeItems::new(),
            has_unread_body: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            task: AtomicWaker::new(),
            calls: Mutex::default(),
            calls_open: AtomicUsize::new(0),
            has_read: AtomicBool::new(false),
            refusals: AtomicUsize::new(0),
        });
        taken.slots.insert(source.connection, slot.clone());
        slot
    }

    /// Closes the largest connections until the caller of `asking` and the port are within their
    /// limits. Returns `Full` if `asking` itself is the largest connection.
    ///
    /// Frees 1/64 of the port's memory limit at a time, because each search for victims scans all
    /// connections.
    fn close_largest(&self, asking: &ConnectionSlot) -> Result<(), Full> {
        loop {
            let only_of = match asking.caller.bytes() > CALLER_BYTES.value {
                true => Some(asking.source.caller),
                false if self.bytes.load(Ordering::Relaxed) > PORT_BYTES.value => None,
                false => return Ok(()),
            };
            let taken = self.taken.lock();
            let now = Instant::now();
            let own = asking.memory_rank(now);
            let slots = taken
                .slots
                .values()
                .filter(|it| it.matches_caller(only_of) && it.source != asking.source);
            let ranked = slots.map(|slot| (slot.memory_rank(now), slot.source.connection));
            let mut larger: BinaryHeap<_> = ranked.filter(|(rank, _)| *rank > own).collect();
            let (mut victims, mut freed) = (Vec::new(), 0);
            while freed < PORT_BYTES.value / 64
                && let Some(slot) = larger.pop().map(|(_, number)| &taken.slots[&number])
            {
                // Evict as few connections as possible from holders and from callers with low
                // memory usage.
                let is_spared = slot.is_protected() || slot.caller.bytes() <= SMALL_CALLER_BYTES;
                if is_spared && !victims.is_empty() {
                    break;
                }
                freed += slot.charged();
                victims.push(slot.clone());
            }
            drop(taken);
            if victims.is_empty() {
                return Err(Full(if only_of.is_some() { &CALLER_BYTES } else { &PORT_BYTES }));
            }
            for victim in victims {
                victim.close();
                victim.vacate();
            }
        }
    }
}

impl OccupiedSlots {
    fn evict_connections(&mut self, only_of: Option<Caller>) {
        let now = Instant::now();
        let slots = self.slots.iter().filter(|(_, slot)| slot.matches_caller(only_of));
        let candidates = slots.map(|(number, slot)| (slot.source, slot.priority(now), *number));
        for number in choose_victims(candidates.collect()) {
            let victim = self.slots[&number].clone();
            self.remove(&victim);
            victim.close();
        }
    }

    fn remove(&mut self, slot: &ConnectionSlot) {
        if self.slots.remove(&slot.source.connection).is_none() {
            return;
        }
        if slot.caller.connections.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.callers.remove(&slot.source.caller);
        }
    }
}

impl Usage {
    fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl ConnectionSlot {
    /// Protects the connection for [`PROTECTION_SECONDS`].
    pub(crate) fn protect(&self) {
        let until = self.since.elapsed().as_secs() + PROTECTION_SECONDS;
        self.protected_until.store(until, Ordering::Relaxed);
    }

    /// Protects a peer's connection permanently, because a peer call can last for days.
    pub(crate) fn protect_forever(&self) {
        self.protected_until.store(u64::MAX, Ordering::Relaxed);
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.priority(Instant::now()) == Priority::Holder
    }

    fn priority(&self, now: Instant) -> Priority {
        match now - self.since {
            age if age.as_secs() < self.protected_until.load(Ordering::Relaxed) => Priority::Holder,
            age if age < FIRST_CALL_GRACE || self.has_calls() => Priority::Busy,
            _ => Priority::Idle,
        }
    }

    /// When memory is short, the connection with the largest rank is closed.
    fn memory_rank(&self, now: Instant) -> impl Ord + use<> {
        let (bytes, is_protected) = (self.charged(), self.priority(now) == Priority::Holder);
        (
            bytes > SMALL_CONNECTION_BYTES,
            self.caller.bytes() > SMALL_CALLER_BYTES,
            !is_protected && now - self.since >= FIRST_CALL_GRACE,
            if is_protected { bytes / PROTECTED_MEMORY_WEIGHT } else { bytes },
            std::cmp::Reverse(self.source.connection),
        )
    }

    /// The CPU accounting shared by all connections of this caller.
    pub(crate) fn work(&self) -> &Arc<CallerWork> {
        &self.caller.work
    }

    /// Waits until the caller is back within its work budget. Charges `bytes` while waiting.
    pub(crate) async fn wait_for_work_budget(&self, bytes: usize) -> Result<(), Full> {
        struct ChargeGuard<'a>(&'a ConnectionSlot, usize);
        impl Drop for ChargeGuard<'_> {
            fn drop(&mut self) {
                self.0.refund(self.1);
            }
        }
        let _charged = self.charge(bytes).map(|()| ChargeGuard(self, bytes))?;
        while self.work().is_bursting() {
            requeue().await;
            // Fail if the connection was evicted, because its memory is no longer accounted for.
            self.change_bytes(|now| now).ok_or(Full(&PORT_BYTES))?;
        }
        Ok(())
    }

    /// Throttles an HTTP/1.1 call and charges its CPU cost. As in HTTP/2, four calls per second are
    /// exempt from throttling.
    pub(crate) async fn begin_http1_call(&self) {
        if self.work().is_bursting() && !self.free_items.take(BURST_ITEMS.value / 4) {
            while self.work().is_bursting() {
                requeue().await;
            }
        }
        self.work().add(HTTP1_CALL_WORK);
    }

    /// Ends the connection's turn to read. The next turn begins after other tasks have run, and
    /// after `rounds` further [rounds](CallerWork::wait_rounds).
    pub(crate) fn end_turn(self: &Arc<Self>, rounds: usize) {
        self.has_read.store(true, Ordering::Relaxed);
        let slot = self.clone();
        tokio::spawn(async move {
            slot.work().wait_rounds(rounds, slot.is_protected()).await;
            slot.has_read.store(false, Ordering::Release);
            slot.task.wake();
        });
    }

    pub(crate) fn has_read(&self) -> bool {
        self.has_read.load(Ordering::Acquire)
    }

    pub(crate) fn refuse(&self) {
        if !self.is_protected() && self.refusals.fetch_add(1, Ordering::Relaxed) + 1 >= REFUSALS_MAX
        {
            self.close();
        }
    }

    pub(crate) fn has_calls(&self) -> bool {
        self.calls_open.load(Ordering::Relaxed) > 0
    }

    fn matches_caller(&self, only: Option<Caller>) -> bool {
        only.is_none_or(|caller| caller == self.source.caller)
    }

    /// The bytes buffered for this connection's requests and responses.
    pub(crate) fn bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// The total memory charged to this connection: buffered bytes plus overhead.
    pub(crate) fn charged(&self) -> usize {
        Some(self.bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes != EVICTED).unwrap_or(0)
    }

    /// Changes the byte count and returns the old one. `None` if the connection was evicted.
    fn change_bytes(&self, change: impl Fn(usize) -> usize) -> Option<usize> {
        let unless_evicted = |now| (now != EVICTED).then(|| change(now));
        self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, unless_evicted).ok()
    }

    /// Closes the connection: its next read or write fails.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Whether the connection must close. If not, registers the task's waker.
    pub(crate) fn poll_closed(&self, context: &Context<'_>) -> bool {
        self.task.register(context.waker());
        self.is_closed.load(Ordering::Acquire)
    }

    pub(crate) fn is_vacated(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) == EVICTED
    }

    pub(crate) fn vacate(&self) {
        self.port.taken.lock().remove(self);
        // The bytes of a closed connection no longer count, because its tasks free them as soon as
        // they run.
        self.release_shared(self.change_bytes(|_| EVICTED).unwrap_or(0));
    }

    pub(crate) fn begin(&self, call: Arc<dyn MemoryUser>) -> usize {
        self.calls_open.fetch_add(1, Ordering::Relaxed);
        let mut calls = self.calls.lock();
        let (before, number) = (calls.capacity(), calls.insert(call));
        let new_entries = calls.capacity() - before;
        drop(calls);
        self.add_overhead(new_entries * CALL_ENTRY_BYTES);
        number
    }

    pub(crate) fn end(&self, number: usize) {
        self.calls_open.fetch_sub(1, Ordering::Relaxed);
        let call = self.calls.lock().remove(number);
        drop(call);
    }

    /// Charges additional bytes to `call`. If they do not fit, ends the largest call or connection.
    pub(crate) fn hold(&self, call: &dyn MemoryUser, bytes: usize) -> Result<(), Full> {
        let room = match self.held.fetch_add(bytes, Ordering::Relaxed) + bytes {
            held if held > CONNECTION_BYTES.value => self.end_largest(call.bytes() + bytes),
            _ => Ok(()),
        };
        room.and_then(|()| self.charge(bytes)).inspect_err(|_| {
            self.held.fetch_sub(bytes, Ordering::Relaxed);
        })
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
        self.refund(bytes);
    }

    /// Charges overhead that is freed only when the connection closes. If it does not fit, closes
    /// the largest connection, which can be this one.
    pub(crate) fn add_overhead(&self, bytes: usize) {
        if bytes > 0 && self.charge(bytes).is_err() {
            self.close();
        }
    }

    /// Charges bytes to the caller and the port. If they do not fit, closes larger connections.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), Full> {
        self.change_bytes(|now| now + bytes).ok_or(Full(&PORT_BYTES))?;
        let caller = self.caller.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let port = self.port.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if caller <= CALLER_BYTES.value && port <= PORT_BYTES.value {
            return Ok(());
        }
        self.port.close_largest(self).inspect_err(|_| self.refund(bytes))
    }

    pub(crate) fn refund(&self, bytes: usize) {
        if self.change_bytes(|now| now - bytes).is_some() {
            self.release_shared(bytes);
        }
    }

    fn release_shared(&self, bytes: usize) {
        self.caller.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.port.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(crate) fn add_unread(&self, bytes: usize) {
        self.unread.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts bytes that the client has read, or that were dropped.
    pub(crate) fn remove_unread(&self, bytes: usize) {
        if self.unread.fetch_sub(bytes, Ordering::Relaxed) > UNREAD_BYTES_MAX {
            self.has_been_read.notify_waiters();
        }
    }

    pub(crate) fn exceeds_unread_limit(&self) -> bool {
        self.unread.load(Ordering::Relaxed) > UNREAD_BYTES_MAX
    }

    /// Waits until the client has read enough. After each [`STALL_TIMEOUT`] without reading, ends
    /// the call with the most unread bytes.
    pub(crate) async fn wait_until_read(&self) {
        let _first = self.first_to_answer.lock().await;
        loop {
            let read = self.has_been_read.notified();
            if !self.exceeds_unread_limit() {
                return;
            }
            if timeout(STALL_TIMEOUT, read).await.is_err()
                && let Some(unread) = self.largest_call(|call| call.unread())
            {
                unread.end();
            }
        }
    }

    fn largest_call(&self, size: impl Fn(&dyn MemoryUser) -> usize) -> Option<Arc<dyn MemoryUser>> {
        let calls = self.calls.lock();
        let open = calls.iter().map(|(_, call)| call).filter(|call| !call.is_ended());
        open.max_by_key(|call| size(&***call)).cloned()
    }

    /// Ends the largest calls until the connection is within its limit. Returns `Full` if no call
    /// holds more than `asking` bytes.
    fn end_largest(&self, asking: usize) -> Result<(), Full> {
        while self.bytes() > CONNECTION_BYTES.value {
            match self.largest_call(|call| call.bytes()).filter(|largest| largest.bytes() > asking)
            {
                Some(largest) => largest.end(),
                None => return Err(ENDED),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::task::yield_now;

    use super::*;
    use crate::accept::call::OpenCall;
    use crate::accept::work::BURST_WORK;

    pub(crate) fn source(caller: u64, connection: u64) -> Source {
        Source { caller: Caller::from_number(caller), connection }
    }

    fn take<const N: usize>(
        slots: &Arc<SlotTable>,
        taken: [(u64, u64); N],
    ) -> [Arc<ConnectionSlot>; N] {
        taken.map(|(caller, connection)| slots.take(source(caller, connection)))
    }

    fn closed(slots: &[Arc<ConnectionSlot>]) -> Vec<u64> {
        let closed = slots.iter().filter(|slot| slot.is_closed.load(Ordering::Relaxed));
        closed.map(|slot| slot.source.connection).collect()
    }

    #[test]
    fn a_full_table_evicts_the_oldest_connection_from_the_caller_with_the_most_connections() {
        let slots = SlotTable::new(6);
        let taken = take(&slots, [(1, 1), (2, 2), (3, 3), (2, 4), (2, 5), (3, 6)]);
        take(&slots, [(4, 7)]);
        assert_eq!(closed(&taken), [2]);
    }

    #[test]
    fn a_caller_at_half_of_the_connection_limit_evicts_its_own_connections() {
        let slots = SlotTable::new(6);
        let taken = take(&slots, [(2, 1), (1, 2), (1, 3), (1, 4), (1, 5), (1, 6)]);
        assert_eq!(closed(&taken), [2, 3]);
        assert_eq!(slots.taken.lock().slots.len(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_evicted_before_active_or_new_connections() {
        let slots = SlotTable::new(6);
        let taken = take(&slots, [(1, 1), (1, 2)]);
        let _call = OpenCall::new(&taken[0]);
        tokio::time::advance(FIRST_CALL_GRACE).await;
        let young = take(&slots, [(1, 3), (1, 4)]);
        assert_eq!((closed(&taken), closed(&young)), (vec![2], vec![]));
        take(&slots, [(1, 5)]);
        assert_eq!((closed(&taken), closed(&young)), (vec![1, 2], vec![]));
    }

    #[tokio::test]
    async fn connections_are_throttled_longer_when_their_ip_starts_more_calls() {
        let slots = SlotTable::new(6);
        let [busy, neighbour, other] = take(&slots, [(1, 1), (1, 2), (2, 3)]);
        let all = [&busy, &neighbour, &other];
        all.iter().zip([10, 10, 0]).for_each(|(slot, rounds)| slot.end_turn(rounds));
        let mut rounds = [0; 3];
        while all.iter().any(|slot| slot.has_read()) {
            for (slot, rounds) in all.iter().zip(&mut rounds) {
                *rounds += usize::from(slot.has_read());
            }
            yield_now().await;
        }
        assert!(rounds[0] >= 10 && rounds[1] >= 20 && rounds[2] <= 2, "{rounds:?}");
    }

    #[tokio::test]
    async fn a_burst_from_one_ip_is_served_in_order_and_does_not_delay_other_ips() {
        let slots = SlotTable::new(100);
        let (done, mut order) = tokio::sync::mpsc::unbounded_channel();
        for slot in take(&slots, [(1, 1), (1, 2), (1, 3), (1, 4), (2, 5)]) {
            let (done, slots) = (done.clone(), slots.clone());
            tokio::spawn(async move {
                slot.wait_for_work_budget(1_000).await.expect("room");
                slot.work().add(BURST_WORK + 1);
                done.send((slot.source.connection, slots.bytes.load(Ordering::Relaxed))).unwrap();
            });
        }
        for expected in [(1, 0), (5, 3_000), (2, 2_000), (3, 1_000), (4, 0)] {
            assert_eq!(order.recv().await, Some(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_protected_connection_is_skipped_for_eviction_until_its_protection_expires() {
        let slots = SlotTable::new(4);
        let taken = take(&slots, [(1, 1), (1, 2)]);
        taken[0].protect();
        take(&slots, [(1, 3), (1, 4)]);
        assert_eq!(closed(&taken), [2]);
        tokio::time::advance(Duration::from_secs(PROTECTION_SECONDS)).await;
        take(&slots, [(1, 5)]);
        assert_eq!(closed(&taken), [1, 2]);
    }

    #[test]
    fn a_connection_flood_evicts_only_an_eighth_of_the_protected_connections() {
        let slots = SlotTable::new(8);
        let taken = take(&slots, [1, 2, 3, 4, 5, 6, 7, 8].map(|number| (number % 2, number)));
        taken.iter().for_each(|slot| slot.protect());
        (9..99).for_each(|number| drop(slots.take(source(3, number))));
        assert_eq!(closed(&taken).len(), 1);
    }

    #[test]
    fn a_new_connection_gets_memory_even_if_protected_connections_use_the_whole_quota() {
        let slots = SlotTable::new(100);
        let taken = take(&slots, [(1, 1), (1, 2), (1, 3)]);
        for (slot, part) in taken.iter().zip([1, 3]) {
            slot.protect();
            slot.add_overhead(CALLER_BYTES.value / 4 * part);
        }
        assert_eq!((taken[2].charge(20_000), closed(&taken)), (Ok(()), vec![2]));
    }

    #[test]
    fn the_connection_with_the_most_memory_is_closed_when_its_caller_exceeds_the_quota() {
        let slots = SlotTable::new(100);
        let taken: Vec<_> = (1..=6).map(|number| slots.take(source(1, number))).collect();
        let calls: Vec<_> = taken.iter().map(OpenCall::new).collect();
        let held: Vec<_> = calls[..5]
            .iter()
            .zip([20, 32, 30, 20, 25])
            .map(|(call, mib)| call.charge_response(mib << 20).expect("room"))
            .collect();
        let honest = calls[5].charge_response(2 << 20);
        assert!(honest.is_ok() && closed(&taken) == [2], "{:?}", closed(&taken));
        drop((held, honest));
        assert!(taken.iter().all(|slot| slot.bytes() == 0));
        taken.iter().for_each(|slot| slot.vacate());
        assert_eq!(slots.bytes.load(Ordering::Relaxed), 0);
    }
}
