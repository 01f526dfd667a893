//! The connections of a port, and the choice of those to close when it is full.
//!
//! Each open connection has a slot. When all slots are taken, a new connection evicts those with
//! the lowest priority ([`choose_victims`]). When a caller or the port is at its memory limit, the
//! largest connections are closed.

use std::collections::BinaryHeap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use hashbrown::HashMap;
use leasehold_limits::table::PORT_BYTES;
use leasehold_limits::{Priority, choose_victims};
use leasehold_types::{Caller, Source};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::accept::buffers::{CallBuffers, MemoryUser};
use crate::accept::eviction::Eviction;
use crate::accept::memory::{CALLER_BYTES, Full, MemoryAccount, SharedBytes};
use crate::accept::unread::UnreadFrames;
use crate::accept::work::{CallerWork, Scheduler, requeue};

/// The threshold for a small connection; one idle session stays below it. Small connections and
/// callers are evicted last, because they cannot have caused the memory pressure.
const SMALL_CONNECTION_BYTES: usize = 24 << 10;
const SMALL_CALLER_BYTES: usize = PORT_BYTES.value / 32;
/// A protected connection is evicted before an unprotected one only if it uses this many times more
/// memory.
const PROTECTED_MEMORY_WEIGHT: usize = 16;
/// The memory that HTTP/2 retains per call, up to the connection's peak number of concurrent calls.
const CALL_ENTRY_BYTES: usize = 512;

#[derive(Debug)]
pub(crate) struct SlotTable {
    max: usize,
    bytes: SharedBytes,
    taken: Mutex<OccupiedSlots>,
}

#[derive(Debug, Default)]
struct OccupiedSlots {
    /// The slots of open connections, by connection number. Newer connections have larger numbers.
    slots: HashMap<u64, Arc<ConnectionSlot>>,
    callers: HashMap<Caller, Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    connections: usize,
    bytes: SharedBytes,
    work: Arc<CallerWork>,
}

/// An open connection, with one part for each concern. Its own methods are those that involve
/// several parts, or other connections.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    pub(crate) source: Source,
    port: Arc<SlotTable>,
    pub(crate) eviction: Eviction,
    pub(crate) memory: MemoryAccount,
    pub(crate) buffers: CallBuffers,
    pub(crate) scheduler: Scheduler,
    pub(crate) progress: ReadProgress,
}

/// How far the services have read a connection's requests.
#[derive(Debug, Default)]
pub(crate) struct ReadProgress {
    pub(crate) frames: UnreadFrames,
    /// Whether the body of the current HTTP/1.1 request was not read to its end.
    pub(crate) has_unread_body: AtomicBool,
}

impl SlotTable {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, bytes: SharedBytes::default(), taken: Mutex::default() })
    }

    /// Takes a slot for a new connection. If necessary, evicts the connections with the lowest
    /// priority.
    pub(crate) fn take(self: &Arc<Self>, source: Source) -> Arc<ConnectionSlot> {
        let mut taken = self.taken.lock();
        let own = taken.callers.get(&source.caller).map_or(0, |usage| usage.connections);
        let only_of = (own >= self.max.div_ceil(2)).then_some(source.caller);
        if only_of.is_some() || taken.slots.len() >= self.max {
            taken.evict_connections(only_of);
        }
        let caller = taken.callers.entry(source.caller).or_default();
        caller.connections += 1;
        let slot = Arc::new(ConnectionSlot {
            source,
            port: self.clone(),
            eviction: Eviction::new(),
            memory: MemoryAccount::new(caller.bytes.clone(), self.bytes.clone()),
            buffers: CallBuffers::default(),
            scheduler: Scheduler::new(caller.work.clone()),
            progress: ReadProgress::default(),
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
            let only_of = match asking.memory.caller_bytes() > CALLER_BYTES.value {
                true => Some(asking.source.caller),
                false if self.bytes.get() > PORT_BYTES.value => None,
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
                let is_spared = slot.eviction.is_protected()
                    || slot.memory.caller_bytes() <= SMALL_CALLER_BYTES;
                if is_spared && !victims.is_empty() {
                    break;
                }
                freed += slot.memory.bytes();
                victims.push(slot.clone());
            }
            drop(taken);
            if victims.is_empty() {
                return Err(Full(if only_of.is_some() { &CALLER_BYTES } else { &PORT_BYTES }));
            }
            for victim in victims {
                victim.eviction.close();
                victim.vacate();
            }
        }
    }
}

impl OccupiedSlots {
    fn evict_connections(&mut self, only_of: Option<Caller>) {
        let now = Instant::now();
        let slots = self.slots.iter().filter(|(_, slot)| slot.matches_caller(only_of));
        let candidates =
            slots.map(|(number, slot)| (slot.source, slot.eviction.priority(now), *number));
        for number in choose_victims(candidates.collect()) {
            let victim = self.slots[&number].clone();
            self.remove(&victim);
            victim.eviction.close();
        }
    }

    fn remove(&mut self, slot: &ConnectionSlot) {
        if self.slots.remove(&slot.source.connection).is_none() {
            return;
        }
        let usage = self.callers.get_mut(&slot.source.caller).expect("the caller had a slot");
        usage.connections -= 1;
        if usage.connections == 0 {
            self.callers.remove(&slot.source.caller);
        }
    }
}

impl ConnectionSlot {
    /// Frees the slot and the memory of a connection that has ended.
    pub(crate) fn vacate(&self) {
        self.port.taken.lock().remove(self);
        self.memory.close();
    }

    pub(crate) fn begin_call(&self, call: Arc<dyn MemoryUser>) -> usize {
        self.eviction.begin_call();
        let (number, new_entries) = self.buffers.insert(call);
        self.add_overhead(new_entries * CALL_ENTRY_BYTES);
        number
    }

    pub(crate) fn end_call(&self, number: usize) {
        self.eviction.end_call();
        self.buffers.remove(number);
    }

    /// Charges additional bytes to `call`. If they do not fit, ends the largest call or connection.
    pub(crate) fn hold(&self, call: &dyn MemoryUser, bytes: usize) -> Result<(), Full> {
        self.buffers.hold(call, bytes)?;
        self.charge(bytes).inspect_err(|_| self.buffers.release(bytes))
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.buffers.release(bytes);
        self.memory.refund(bytes);
    }

    /// Charges overhead that is freed only when the connection closes. If it does not fit, closes
    /// the largest connection, which can be this one.
    pub(crate) fn add_overhead(&self, bytes: usize) {
        if bytes > 0 && self.charge(bytes).is_err() {
            self.eviction.close();
        }
    }

    /// Charges bytes to the caller and the port. If they do not fit, closes larger connections.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), Full> {
        let fits = self.memory.add(bytes)?;
        if fits {
            return Ok(());
        }
        self.port.close_largest(self).inspect_err(|_| self.memory.refund(bytes))
    }

    /// Waits until the caller is back within its work budget. Charges `bytes` while waiting.
    pub(crate) async fn wait_for_work_budget(&self, bytes: usize) -> Result<(), Full> {
        struct ChargeGuard<'a>(&'a MemoryAccount, usize);
        impl Drop for ChargeGuard<'_> {
            fn drop(&mut self) {
                self.0.refund(self.1);
            }
        }
        let _charged = self.charge(bytes).map(|()| ChargeGuard(&self.memory, bytes))?;
        while self.scheduler.is_bursting() {
            requeue().await;
            // Fail if the connection was evicted, because its memory is no longer accounted for.
            if self.memory.is_closed() {
                return Err(Full(&PORT_BYTES));
            }
        }
        Ok(())
    }

    /// Ends the connection's turn to read. The next turn begins after other tasks have run, and
    /// after `rounds` further [rounds](Scheduler::resume_after).
    pub(crate) fn end_turn(self: &Arc<Self>, rounds: usize) {
        self.scheduler.pause();
        let slot = self.clone();
        tokio::spawn(async move {
            slot.scheduler.resume_after(rounds, slot.eviction.is_protected()).await;
            slot.eviction.wake_task();
        });
    }

    /// When memory is short, the connection with the largest rank is closed.
    fn memory_rank(&self, now: Instant) -> impl Ord + use<> {
        let bytes = self.memory.bytes();
        let is_protected = self.eviction.priority(now) == Priority::Holder;
        (
            bytes > SMALL_CONNECTION_BYTES,
            self.memory.caller_bytes() > SMALL_CALLER_BYTES,
            !is_protected && !self.eviction.is_new(now),
            if is_protected { bytes / PROTECTED_MEMORY_WEIGHT } else { bytes },
            std::cmp::Reverse(self.source.connection),
        )
    }

    fn matches_caller(&self, only: Option<Caller>) -> bool {
        only.is_none_or(|caller| caller == self.source.caller)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use tokio::task::yield_now;

    use super::*;
    use crate::accept::call::OpenCall;
    use crate::accept::eviction::{FIRST_CALL_GRACE, PROTECTION_SECONDS};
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
        let closed = slots.iter().filter(|slot| slot.eviction.is_closed());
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
        while all.iter().any(|slot| slot.scheduler.is_paused()) {
            for (slot, rounds) in all.iter().zip(&mut rounds) {
                *rounds += usize::from(slot.scheduler.is_paused());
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
                slot.scheduler.add_work(BURST_WORK + 1);
                done.send((slot.source.connection, slots.bytes.get())).unwrap();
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
        taken[0].eviction.protect();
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
        taken.iter().for_each(|slot| slot.eviction.protect());
        (9..99).for_each(|number| drop(slots.take(source(3, number))));
        assert_eq!(closed(&taken).len(), 1);
    }

    #[test]
    fn a_new_connection_gets_memory_even_if_protected_connections_use_the_whole_quota() {
        let slots = SlotTable::new(100);
        let taken = take(&slots, [(1, 1), (1, 2), (1, 3)]);
        for (slot, part) in taken.iter().zip([1, 3]) {
            slot.eviction.protect();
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
        assert!(taken.iter().all(|slot| slot.buffers.bytes() == 0));
        taken.iter().for_each(|slot| slot.vacate());
        assert_eq!(slots.bytes.get(), 0);
    }
}
