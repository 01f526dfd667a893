//! The limits of a port: how many connections it keeps open, and how much memory they use.
//!
//! Each open connection has a slot. When all are taken, the least valuable connection is closed
//! for a new one. Otherwise, a thousand idle connections could keep everybody else out. A
//! connection that is *protected* ([`crate::CallInfo::protect_connection`]) is closed only
//! for a caller that has less than half as many connections.
//!
//! A connection uses memory for its unfinished requests and unread answers: the bytes *held* for
//! it. Above the limit of one connection, the call that uses the most memory is ended, so that a
//! slow watch does not cost the client its renewals. Above the limit of a caller or the
//! port, the connection with the most bytes is closed.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use hashbrown::HashMap;
use leasehold_limits::Limit;
use leasehold_limits::table::{CONNECTION_BYTES, PORT_BYTES};
use leasehold_types::{Caller, Source};
use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

/// How long a client may pause within a message, or leave its answers unread.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(5);

/// While the unread answers of a connection take more bytes than this, the server creates no
/// further large answer for it.
const UNREAD_BYTES_MAX: usize = 4 << 20;

/// After this many refused calls, a port for members closes a connection, unless an earlier call
/// was accepted.
const REFUSALS_MAX: usize = 8;

/// How many calls a caller may start before other tasks run.
const CALLS_PER_ROUND: usize = 32;

/// How long a new connection counts as busy, so that it has time to start its first call.
const YOUTH: Duration = Duration::from_secs(1);

/// Replaces the byte count of a connection that was closed to free memory.
const EVICTED: usize = usize::MAX;

/// The bytes do not fit. No other call or connection holds more, so none is ended to make room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full(pub(crate) &'static Limit);

/// The error of a call that was ended, because it held the most bytes of its connection.
pub(crate) const ENDED: Full = Full(&CONNECTION_BYTES);
const CALLER_BYTES: Limit = PORT_BYTES.share();

/// A call that holds bytes and can be ended.
pub(crate) trait MemoryUser: std::fmt::Debug + Send + Sync {
    fn bytes(&self) -> usize;
    /// The part of [`Self::bytes`] that belongs to unread answers.
    fn unread(&self) -> usize;
    fn is_ended(&self) -> bool;
    fn end(&self);
}

#[derive(Debug)]
pub(crate) struct SlotTable {
    max: usize,
    bytes: AtomicUsize,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    /// The slots of open connections, by connection number. Newer connections have larger numbers.
    slots: HashMap<u64, Arc<ConnectionSlot>>,
    callers: HashMap<Caller, Arc<Usage>>,
}

#[derive(Debug, Default)]
struct Usage {
    connections: AtomicUsize,
    bytes: AtomicUsize,
    /// Held by the one connection that waits for the calls it started, while others queue for this
    /// lock.
    pays_for_calls: tokio::sync::Mutex<()>,
}

/// An open connection, and what counts towards its limits.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    pub(crate) source: Source,
    port: Arc<SlotTable>,
    caller: Arc<Usage>,
    since: Instant,
    /// The bytes held for this connection, or [`EVICTED`].
    bytes: AtomicUsize,
    /// The part of `bytes` that belongs to unread answers.
    unread: AtomicUsize,
    /// Notified when the client has read something while more than [`UNREAD_BYTES_MAX`] were
    /// unread.
    has_been_read: Notify,
    /// Held by the one call that waits for `has_been_read`, while others queue for this lock.
    first_to_answer: tokio::sync::Mutex<()>,
    is_protected: AtomicBool,
    is_closed: AtomicBool,
    /// The task that reads from and writes to the connection.
    task: AtomicWaker,
    calls: Mutex<Slab<Arc<dyn MemoryUser>>>,
    calls_open: AtomicUsize,
    /// True after the connection's turn to read, until all tasks that were ready at that moment
    /// have run.
    has_read: AtomicBool,
    /// All calls since the connection was accepted, including those that have ended.
    calls_begun: AtomicUsize,
    /// The part of `calls_begun` for which [`Self::end_turn`] has let other tasks run.
    calls_paid: AtomicUsize,
    /// Calls that were refused before any was accepted.
    refusals: AtomicUsize,
}

impl SlotTable {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        let (bytes, taken) = (AtomicUsize::new(0), Mutex::default());
        Arc::new(Self { max, bytes, taken })
    }

    /// Takes a slot for a new connection. If necessary, closes the least valuable connection.
    /// Returns `None` if no connection may be closed for this caller.
    pub(crate) fn take(self: &Arc<Self>, source: Source) -> Option<Arc<ConnectionSlot>> {
        let mut taken = self.taken.lock();
        let own = taken.callers.get(&source.caller).map_or(0, |usage| usage.connections());
        let only_of = (own >= self.max.div_ceil(2)).then_some(source.caller);
        if only_of.is_some() || taken.slots.len() >= self.max {
            let spare = || taken.newest_of_largest(own).filter(|_| only_of.is_none());
            let least = taken.worth_least(only_of).or_else(spare)?;
            taken.remove(&least);
            least.close();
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
            is_protected: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            task: AtomicWaker::new(),
            calls: Mutex::default(),
            calls_open: AtomicUsize::new(0),
            has_read: AtomicBool::new(false),
            calls_begun: AtomicUsize::new(0),
            calls_paid: AtomicUsize::new(0),
            refusals: AtomicUsize::new(0),
        });
        taken.slots.insert(source.connection, slot.clone());
        Some(slot)
    }

    /// Closes the largest connections until the caller of `asking` and the port are within
    /// their limits. `Full` if `asking` itself is the largest connection.
    fn close_largest(&self, asking: &ConnectionSlot) -> Result<(), Full> {
        loop {
            let only_of = match asking.caller.bytes.load(Ordering::Relaxed) > CALLER_BYTES.value {
                true => Some(asking.source.caller),
                false if self.bytes.load(Ordering::Relaxed) > PORT_BYTES.value => None,
                false => return Ok(()),
            };
            let mut taken = self.taken.lock();
            let slots = taken.slots.values().filter(|slot| slot.is_of(only_of));
            let rank =
                |slot: &&Arc<ConnectionSlot>| (!slot.is_protected(), slot.bytes(), slot.source);
            let largest = slots.max_by_key(rank).cloned();
            let Some(largest) = largest.filter(|largest| largest.source != asking.source) else {
                return Err(Full(if only_of.is_some() { &CALLER_BYTES } else { &PORT_BYTES }));
            };
            taken.remove(&largest);
            drop(taken);
            largest.close();
            // The bytes of a closed connection no longer count, because its tasks free them as soon
            // as they run.
            largest.release_shared(largest.change_bytes(|_| EVICTED).unwrap_or(0));
        }
    }
}

impl Taken {
    /// The least valuable connection: one that is not protected, of the caller with
    /// the most connections. Idle connections are closed before busy ones, and old ones before new
    /// ones.
    fn worth_least(&self, only_of: Option<Caller>) -> Option<Arc<ConnectionSlot>> {
        let now = Instant::now();
        let slots = self.slots.values();
        let unprotected = slots.filter(|slot| slot.is_of(only_of) && !slot.is_protected());
        let least = unprotected.max_by_key(|slot| {
            (slot.caller.connections(), !slot.is_busy(now), Reverse(slot.source.connection))
        });
        least.cloned()
    }

    /// The connection to close when all are protected: the newest one of the client
    /// address with the most connections. Returns `None` unless that address has more than twice as
    /// many as the newcomer's address would have. So two addresses cannot keep all others out.
    /// `own` is the number of connections that the newcomer's address has already.
    fn newest_of_largest(&self, own: usize) -> Option<Arc<ConnectionSlot>> {
        let newest =
            |slot: &&Arc<ConnectionSlot>| (slot.caller.connections(), slot.source.connection);
        let slot = self.slots.values().max_by_key(newest)?;
        (slot.caller.connections() > 2 * (own + 1)).then(|| slot.clone())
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
}

impl ConnectionSlot {
    /// Protects the connection. A full port closes the other connections first.
    pub(crate) fn protect(&self) {
        if !self.is_protected() {
            self.is_protected.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.is_protected.load(Ordering::Relaxed)
    }

    /// Ends the connection's turn to read. The next turn begins after other tasks have run.
    ///
    /// They run once more for each [`CALLS_PER_ROUND`] calls that connections of this client
    /// address started. Otherwise a flood of small calls would fill the queue of ready tasks, and
    /// new clients would wait for seconds.
    pub(crate) fn end_turn(self: &Arc<Self>) {
        self.has_read.store(true, Ordering::Relaxed);
        let slot = self.clone();
        tokio::spawn(async move {
            let unpaid = slot.calls_begun() - slot.calls_paid.load(Ordering::Relaxed);
            let rounds = unpaid / CALLS_PER_ROUND;
            if rounds > 0 {
                let _alone = slot.caller.pays_for_calls.lock().await;
                for _ in 0..rounds {
                    yield_now().await;
                }
                slot.calls_paid.fetch_add(rounds * CALLS_PER_ROUND, Ordering::Relaxed);
            }
            slot.has_read.store(false, Ordering::Release);
            slot.task.wake();
        });
    }

    pub(crate) fn has_read(&self) -> bool {
        self.has_read.load(Ordering::Acquire)
    }

    pub(crate) fn calls_begun(&self) -> usize {
        self.calls_begun.load(Ordering::Relaxed)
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

    fn is_busy(&self, now: Instant) -> bool {
        self.has_calls() || now - self.since < YOUTH
    }

    fn is_of(&self, only: Option<Caller>) -> bool {
        only.is_none_or(|caller| caller == self.source.caller)
    }

    pub(crate) fn bytes(&self) -> usize {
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

    /// Whether the connection must end. If not yet, the task of `context` is woken when it must.
    pub(crate) fn poll_closed(&self, context: &Context<'_>) -> bool {
        self.task.register(context.waker());
        self.is_closed.load(Ordering::Acquire)
    }

    pub(crate) fn vacate(&self) {
        self.port.taken.lock().remove(self);
    }

    pub(crate) fn begin(&self, call: Arc<dyn MemoryUser>) -> usize {
        self.calls_begun.fetch_add(1, Ordering::Relaxed);
        self.calls_open.fetch_add(1, Ordering::Relaxed);
        self.calls.lock().insert(call)
    }

    pub(crate) fn end(&self, number: usize) {
        self.calls_open.fetch_sub(1, Ordering::Relaxed);
        let call = self.calls.lock().remove(number);
        drop(call);
    }

    /// Counts further bytes of `call`. If they do not fit, ends the largest call or connection.
    pub(crate) fn hold(&self, call: &dyn MemoryUser, bytes: usize) -> Result<(), Full> {
        let own = self.change_bytes(|now| now + bytes).ok_or(Full(&PORT_BYTES))? + bytes;
        let caller = self.caller.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let port = self.port.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let mut room = Ok(());
        if own > CONNECTION_BYTES.value {
            room = self.end_largest(call.bytes() + bytes);
        }
        if room.is_ok() && (caller > CALLER_BYTES.value || port > PORT_BYTES.value) {
            room = self.port.close_largest(self);
        }
        if room.is_err() {
            self.release(bytes);
        }
        room
    }

    pub(crate) fn release(&self, bytes: usize) {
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

    pub(crate) fn has_much_unread(&self) -> bool {
        self.unread.load(Ordering::Relaxed) > UNREAD_BYTES_MAX
    }

    /// Waits until the client has read enough. After each [`SILENCE_MAX`] without reading, ends the
    /// call with the most unread bytes.
    pub(crate) async fn until_read(&self) {
        let _first = self.first_to_answer.lock().await;
        loop {
            let read = self.has_been_read.notified();
            if !self.has_much_unread() {
                return;
            }
            if timeout(SILENCE_MAX, read).await.is_err()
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

    /// Ends the largest calls until the connection is within its limit. `Full` if no call holds
    /// more than `asking` bytes.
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
    use super::*;
    use crate::accept::call::OpenCall;

    pub(crate) fn source(caller: u64, connection: u64) -> Source {
        Source { caller: Caller::from_number(caller), connection }
    }

    fn take<const N: usize>(
        slots: &Arc<SlotTable>,
        taken: [(u64, u64); N],
    ) -> [Arc<ConnectionSlot>; N] {
        taken.map(|(caller, connection)| {
            slots.take(source(caller, connection)).expect("there is a slot")
        })
    }

    fn closed(slots: &[Arc<ConnectionSlot>]) -> Vec<u64> {
        let closed = slots.iter().filter(|slot| slot.is_closed.load(Ordering::Relaxed));
        closed.map(|slot| slot.source.connection).collect()
    }

    #[test]
    fn a_newcomer_gets_the_slot_of_the_oldest_connection_of_the_largest_caller() {
        let slots = SlotTable::new(6);
        let taken = take(&slots, [(1, 1), (2, 2), (3, 3), (2, 4), (2, 5), (3, 6)]);
        take(&slots, [(4, 7)]);
        assert_eq!(closed(&taken), [2]);
    }

    #[test]
    fn one_caller_has_half_of_the_slots_and_replaces_its_own_connections() {
        let slots = SlotTable::new(6);
        let taken = take(&slots, [(2, 1), (1, 2), (1, 3), (1, 4), (1, 5), (1, 6)]);
        assert_eq!(closed(&taken), [2, 3]);
        assert_eq!(slots.taken.lock().slots.len(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_an_open_call_and_a_new_one_are_ended_after_the_idle_ones() {
        let slots = SlotTable::new(6);
        let taken = take(&slots, [(1, 1), (1, 2)]);
        let _call = OpenCall::new(&taken[0]);
        tokio::time::advance(YOUTH).await;
        let young = take(&slots, [(1, 3), (1, 4)]);
        assert_eq!((closed(&taken), closed(&young)), (vec![2], vec![]));
        take(&slots, [(1, 5)]);
        assert_eq!((closed(&taken), closed(&young)), (vec![1, 2], vec![]));
    }

    #[tokio::test]
    async fn the_more_calls_an_address_starts_the_longer_its_connections_wait() {
        let slots = SlotTable::new(6);
        let [busy, neighbour, other] = take(&slots, [(1, 1), (1, 2), (2, 3)]);
        let _calls = [&busy, &neighbour, &other].map(|slot| {
            let calls = if slot.source == other.source { 1 } else { 10 * CALLS_PER_ROUND };
            (0..calls).map(|_| OpenCall::new(slot)).collect::<Vec<_>>()
        });
        let all = [&busy, &neighbour, &other];
        all.iter().for_each(|slot| slot.end_turn());
        let mut rounds = [0; 3];
        while all.iter().any(|slot| slot.has_read()) {
            for (slot, rounds) in all.iter().zip(&mut rounds) {
                *rounds += usize::from(slot.has_read());
            }
            yield_now().await;
        }
        assert!(rounds[0] >= 10 && rounds[1] >= 20 && rounds[2] <= 2, "{rounds:?}");
    }

    #[test]
    fn a_connection_that_is_protected_keeps_its_slot_and_the_newcomer_is_refused() {
        let slots = SlotTable::new(2);
        let taken = take(&slots, [(1, 1), (2, 2)]);
        taken[0].protect();
        taken[1].protect();
        assert!(slots.take(source(3, 3)).is_none());
        assert!(slots.take(source(1, 4)).is_none());
        assert_eq!(closed(&taken), []);
        taken[0].vacate();
        assert!(slots.take(source(3, 5)).is_some());
    }

    #[test]
    fn two_callers_do_not_keep_everybody_else_out_with_protected_connections() {
        let slots = SlotTable::new(8);
        let taken = take(&slots, [1, 2, 3, 4, 5, 6, 7, 8].map(|number| (number % 2, number)));
        taken.iter().for_each(|slot| slot.protect());
        take(&slots, [(3, 9)])[0].protect();
        assert_eq!(closed(&taken).len(), 1, "the largest caller gives one up");
        assert!(slots.take(source(3, 10)).is_none(), "4 and 3 are not twice as many as 2");
    }

    #[test]
    fn the_connection_with_the_most_bytes_is_closed_when_its_caller_has_its_half() {
        let slots = SlotTable::new(100);
        let taken: Vec<_> =
            (1..=6).map(|number| slots.take(source(1, number)).expect("a slot")).collect();
        let calls: Vec<_> = taken.iter().map(OpenCall::new).collect();
        let held: Vec<_> = calls[..5]
            .iter()
            .zip([20, 32, 30, 20, 25])
            .map(|(call, mib)| call.hold_answer(mib << 20).expect("room"))
            .collect();
        let honest = calls[5].hold_answer(2 << 20);
        assert!(honest.is_ok() && closed(&taken) == [2], "{:?}", closed(&taken));
        drop((held, honest));
        assert_eq!(slots.bytes.load(Ordering::Relaxed), 0);
    }
}
