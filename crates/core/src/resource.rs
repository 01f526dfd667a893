//! The claims of one resource: its leases, its queue and its lock-delays.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use leasehold_types::{Caller, LeaseKind, LeaseTime, Revision};

use crate::claim::{Claim, Phase};
use crate::index::{CallerCounts, ClaimSlab, Handle, Queue, Slots};

/// The sort key of a claim in its resource: the end of its lock-delay (0 if none), then its age.
pub(crate) type Position = (LeaseTime, Revision);

/// A resource with live claims. An idle resource has no entry and costs nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resource {
    /// The lease that was granted first, which has the smallest token.
    pub(crate) lease: Option<Handle>,
    /// Boxed, because most resources have one exclusive lease and no waiters.
    contention: Option<Box<Contention>>,
}

#[derive(Clone, Debug, Default)]
struct Contention {
    queue: Queue,
    waiting_by_caller: CallerCounts,
    /// `None` if the resource is free or has an exclusive lease.
    holders: Option<Box<Holders>>,
}

/// The leases and lock-delays of a resource that is shared, has slots, or is in lock-delay.
#[derive(Clone, Debug, Default)]
struct Holders {
    /// All leases except the oldest, keyed by age.
    leases: BTreeMap<Revision, Handle>,
    /// The lock-delays, keyed by end time and then by age.
    in_lock_delay: BTreeMap<(LeaseTime, Revision), Handle>,
    /// The slots of the leases and of the claims in their lock-delay.
    slots: Slots,
    /// The claim in each taken slot.
    by_slot: BTreeMap<u32, Handle>,
}

impl Resource {
    pub(crate) fn waiting(&self) -> usize {
        self.contention.as_ref().map_or(0, |contention| contention.queue.len())
    }

    pub(crate) fn waiting_of(&self, caller: Caller) -> u64 {
        self.contention.as_ref().map_or(0, |contention| contention.waiting_by_caller.count(caller))
    }

    pub(crate) fn waiters(&self) -> impl Iterator<Item = (Revision, Handle)> {
        self.contention.iter().flat_map(|contention| contention.queue.iter())
    }

    pub(crate) fn first_connected_waiter(&self) -> Option<Handle> {
        self.contention.as_ref()?.queue.first_connected()
    }

    pub(crate) fn set_connected(&mut self, age: Revision, is_connected: bool) {
        if let Some(contention) = &mut self.contention {
            contention.queue.set_connected(age, is_connected);
        }
    }

    /// Position of a waiting claim in the queue; 1 is next.
    pub(crate) fn position(&self, age: Revision) -> Option<u64> {
        self.contention.as_ref()?.queue.position(age)
    }

    fn holders(&self) -> Option<&Holders> {
        self.contention.as_ref()?.holders.as_deref()
    }

    /// All leases, the oldest first.
    pub(crate) fn leases(&self) -> impl Iterator<Item = Handle> {
        let others = self.holders().into_iter().flat_map(|holders| holders.leases.values());
        self.lease.into_iter().chain(others.copied())
    }

    pub(crate) fn leases_len(&self) -> usize {
        usize::from(self.lease.is_some()) + self.holders().map_or(0, |holders| holders.leases.len())
    }

    /// The claims in lock-delay, in the order in which they end.
    pub(crate) fn in_lock_delay(&self) -> impl DoubleEndedIterator<Item = Handle> {
        self.holders().into_iter().flat_map(|holders| holders.in_lock_delay.values().copied())
    }

    /// The claims from this position on. Leases and waiters are merged by age. So a grant moves a
    /// claim to a later position, and paging cannot miss it.
    pub(crate) fn claims_from<'a>(
        &'a self,
        start: Position,
        slab: &'a ClaimSlab,
    ) -> impl Iterator<Item = Handle> {
        let age = if start.0 == LeaseTime(0) { start.1 } else { Revision(u64::MAX) };
        let oldest = self.lease.map(|handle| (slab.get(handle).age, handle));
        let others = self.holders().into_iter().flat_map(move |it| it.leases.range(age..));
        let leases = oldest.into_iter().chain(others.map(|(age, handle)| (*age, *handle)));
        let mut leases = leases.filter(move |it| it.0 >= age).peekable();
        let mut waiters = self.contention.iter().flat_map(move |it| it.queue.since(age)).peekable();
        let live = core::iter::from_fn(move || {
            let is_older = |lease: &(Revision, _)| waiters.peek().is_none_or(|it| lease.0 < it.0);
            leases.next_if(is_older).or_else(|| waiters.next())
        });
        let delays = self.holders().into_iter().flat_map(move |it| it.in_lock_delay.range(start..));
        live.map(|it| it.1).chain(delays.map(|it| *it.1))
    }

    /// Number of leases and of claims in their lock-delay.
    pub(crate) fn occupant_count(&self) -> usize {
        self.leases_len() + self.holders().map_or(0, |holders| holders.in_lock_delay.len())
    }

    /// The oldest lease, or else the lock-delay that ends first.
    pub(crate) fn oldest(&self) -> Option<Handle> {
        self.lease.or_else(|| self.in_lock_delay().next())
    }

    /// Whether the resource has an exclusive lease.
    pub(crate) fn is_held_exclusively(&self) -> bool {
        self.lease.is_some() && self.holders().is_none()
    }

    pub(crate) fn lowest_free_slot(&self) -> u32 {
        self.holders().map_or(0, |holders| holders.slots.lowest_free())
    }

    /// The lease or the lock-delay in a slot.
    pub(crate) fn in_slot(&self, slot: u32) -> Option<Handle> {
        self.holders()?.by_slot.get(&slot).copied()
    }

    /// The taken slots in ascending order, each with its claim.
    pub(crate) fn by_slot(&self) -> impl Iterator<Item = (&u32, &Handle)> {
        self.holders().into_iter().flat_map(|holders| &holders.by_slot)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.lease.is_none() && self.contention.is_none()
    }

    /// Whether the stored number of waiting claims is right for each caller. `callers` has one item
    /// for each waiting claim.
    pub(crate) fn waiter_counts_match(&self, callers: impl Iterator<Item = Caller>) -> bool {
        let caller_counts =
            self.contention.as_ref().map(|contention| &contention.waiting_by_caller);
        caller_counts.is_none_or(|caller_counts| *caller_counts == callers.collect())
    }

    /// Whether the slot indexes match `taken`.
    pub(crate) fn slot_indexes_match(&self, taken: &BTreeMap<u32, Handle>) -> bool {
        let mut slots = Slots::default();
        taken.keys().for_each(|slot| slots.take(*slot));
        self.holders().map_or_else(Slots::default, |holders| holders.slots.clone()) == slots
            && self.by_slot().eq(taken)
    }

    /// Adds a claim to the queue, the leases or the lock-delays, depending on its phase. It must be
    /// the newest claim there.
    #[inline(always)]
    pub(crate) fn add(&mut self, claim: &Claim, handle: Handle) {
        let age = claim.age;
        match claim.phase {
            Phase::Waiting { is_disconnected, .. } => {
                self.join(age, handle, claim.caller, !is_disconnected);
            }
            Phase::Held { .. } if claim.kind() == LeaseKind::Exclusive => self.lease = Some(handle),
            Phase::Held { .. } if self.lease.is_some() => {
                self.register_holder(claim, handle).leases.insert(age, handle);
            }
            Phase::Held { .. } => {
                self.register_holder(claim, handle);
                self.lease = Some(handle);
            }
            Phase::InLockDelay { .. } => {
                self.register_holder(claim, handle)
                    .in_lock_delay
                    .insert((claim.due(), age), handle);
            }
        }
    }

    fn register_holder(&mut self, claim: &Claim, handle: Handle) -> &mut Holders {
        let holders = self.contention.get_or_insert_default().holders.get_or_insert_default();
        if let Some(slot) = claim.slot() {
            holders.slots.take(slot);
            holders.by_slot.insert(slot, handle);
        }
        holders
    }

    /// Removes a claim from the queue, the leases or the lock-delays, depending on its phase.
    #[inline(always)]
    pub(crate) fn remove(&mut self, claim: &Claim, handle: Handle) {
        if let Phase::Waiting { .. } = claim.phase {
            return self.leave(claim.age, claim.caller);
        }
        let holders = self.contention.as_mut().and_then(|contention| contention.holders.as_mut());
        let Some(holders) = holders else {
            self.lease = None;
            return;
        };
        if self.lease == Some(handle) {
            self.lease = holders.leases.pop_first().map(|(_, next)| next);
        } else if claim.is_in_lock_delay() {
            holders.in_lock_delay.remove(&(claim.due(), claim.age));
        } else {
            holders.leases.remove(&claim.age);
        }
        if let Some(slot) = claim.slot() {
            holders.slots.free(slot);
            holders.by_slot.remove(&slot);
        }
        if self.lease.is_none() && holders.in_lock_delay.is_empty() {
            self.shrink(|contention| contention.holders = None);
        }
    }

    pub(crate) fn join(
        &mut self,
        age: Revision,
        handle: Handle,
        caller: Caller,
        is_connected: bool,
    ) {
        let contention = self.contention.get_or_insert_default();
        contention.queue.push(age, handle, is_connected);
        contention.waiting_by_caller.add(caller);
    }

    pub(crate) fn leave(&mut self, age: Revision, caller: Caller) {
        self.shrink(|contention| {
            contention.queue.remove(age);
            contention.waiting_by_caller.remove(caller);
        });
    }

    fn shrink(&mut self, remove: impl FnOnce(&mut Contention)) {
        if let Some(contention) = &mut self.contention {
            remove(contention);
            if contention.queue.is_empty() && contention.holders.is_none() {
                self.contention = None;
            }
        }
    }
}
