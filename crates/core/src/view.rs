//! Read access to the state.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Bound;

use leasehold_types::{
    Caller, ClaimAnswer, FencingToken, LeaseInLockDelay, LeaseKind, LeaseTime, Note, PrincipalName,
    ResourceName, Revision, SlotMap, split_slot,
};

use crate::claim::Phase;
use crate::index::Handle;
use crate::resource::{Position, Resource};
use crate::settings::Settings;
use crate::state::LeaseState;
use crate::stores::StoreCounter;
use crate::version::DataVersion;

/// The maximum number of claims that one page of [`LeaseState::list_claims`] visits.
const VISITS_MAX: usize = 4_096;

/// A pagination cursor: the first claim of a page. It is valid on every node.
type Cursor = (ResourceName, Position);

/// The current state of a resource with live claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceView {
    /// The resource.
    pub resource: ResourceName,
    /// The oldest lease. `None` if the resource is in lock-delay, or has only disconnected waiters.
    pub lease: Option<LeaseView>,
    /// The owner of `lease`, or else of the lock-delay that ends first.
    pub principal: PrincipalName,
    /// Number of leases.
    pub holders: u64,
    /// Number of lock-delays that still block the resource or a slot.
    pub in_lock_delay: u64,
    /// Milliseconds of lease time until the first of these lock-delays ends.
    pub lock_delay_ends_in_ms: Option<u64>,
    /// Number of claims that wait for it.
    pub queue_length: u64,
}

/// A read-only view of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseView {
    /// The claim. Its `valid_for_ms` is the time left until its deadline.
    pub claim: ClaimAnswer,
    /// The holder's note, which other clients can read.
    pub note: Note,
    /// The owner.
    pub principal: PrincipalName,
    /// Milliseconds of lease time since the grant.
    pub held_for_ms: u64,
}

/// The claims of a resource in detail: further leases, the queue and the lock-delays.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceClaims {
    /// All leases except the oldest, in grant order.
    pub others: Vec<LeaseView>,
    /// The waiting claims, in order of the queue. Each has its owner, and the milliseconds of lease
    /// time since it joined the queue.
    pub waiting: Vec<(ClaimAnswer, PrincipalName, u64)>,
    /// The lock-delays, in the order in which they end.
    pub lock_delays: Vec<LeaseInLockDelay>,
}

impl LeaseState {
    /// The newest data version in the log so far. New entries must not have an older one.
    pub fn version(&self) -> DataVersion {
        self.version
    }

    /// The current lease time.
    pub fn now(&self) -> LeaseTime {
        self.counters.now
    }

    /// The largest revision so far.
    pub fn revision(&self) -> Revision {
        self.counters.revision
    }

    /// The token of the next grant. Every token issued is below it.
    pub fn next_token(&self) -> FencingToken {
        self.counters.next_token
    }

    /// The counters of the stores' databases, by id.
    pub fn store_counters(&self) -> &BTreeMap<u64, StoreCounter> {
        &self.stores.counters
    }

    /// The epoch from which the key for proofs is derived. It is 0 in a new cluster.
    pub fn proof_epoch(&self) -> u64 {
        self.stores.proof_epoch
    }

    /// The oldest live lease with this token, and its owner.
    pub fn lease_by_token(&self, token: FencingToken) -> Option<(ClaimAnswer, Caller)> {
        let handle = self.claims.find_by_token(token)?;
        Some((self.answer(handle), self.claims.get(handle).caller))
    }

    /// The next `limit` resources after the name `after`, in byte order. Each has the distinct
    /// tokens of its live leases, the oldest first: one for all readers, and one for each slot.
    pub fn list_tokens(
        &self,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<(ResourceName, Vec<FencingToken>)> {
        let tokens = |resource: &Resource| {
            let distinct = if self.claims.has_slots(resource) { usize::MAX } else { 1 };
            let leases = resource.leases().take(distinct);
            leases.filter_map(|handle| self.claims.get(handle).token()).collect()
        };
        let resources = self.claims.resources(after.map_or(Bound::Unbounded, Bound::Excluded));
        resources.take(limit).map(|(name, resource)| (name.clone(), tokens(resource))).collect()
    }

    /// The end of the grace period. Until then, no lease is granted, because clients may still hold
    /// leases of a lost cluster.
    pub fn grace_period_end(&self) -> LeaseTime {
        self.counters.grace_period_end
    }

    /// The cluster's settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Number of claims that count against `claims_max`: waiting, held or in lock-delay.
    pub fn claims_len(&self) -> usize {
        self.claims.len()
    }

    /// The bytes that count against `claim_bytes_max`.
    pub fn claim_bytes(&self) -> u64 {
        self.claims.bytes
    }

    /// Each resource with its number of leases and of waiting claims, in no order.
    pub fn counts(&self) -> impl Iterator<Item = (&ResourceName, usize, usize)> {
        self.claims.by_resource.iter().map(|(name, it)| (name, it.leases_len(), it.waiting()))
    }

    /// Like [`Self::counts`], in byte order, for the names from `start` on.
    pub fn counts_from(&self, start: &str) -> impl Iterator<Item = (&ResourceName, usize, usize)> {
        let resources = self.claims.resources(Bound::Included(start));
        resources.map(|(name, it)| (name, it.leases_len(), it.waiting()))
    }

    /// Each resource that has slots, with its number of leases, in no order.
    pub fn semaphores(&self) -> impl Iterator<Item = (&ResourceName, usize)> {
        let all = self.claims.by_resource.iter().filter(|(_, it)| it.by_slot().next().is_some());
        all.map(|(name, it)| (name, it.leases_len()))
    }

    /// Number of remembered request ids that must not be granted again.
    pub fn ended_len(&self) -> usize {
        self.ended_ids.len()
    }

    /// The lease time at which the next claim is due, by its deadline or by the end of its wait.
    /// The leader proposes a `Pulse` when its lease clock reaches this time. If the last entry left
    /// overdue claims behind, this time has already passed.
    pub fn next_deadline(&self) -> Option<LeaseTime> {
        self.claims.first_due().map(|(due, _)| due)
    }

    /// Whether overdue claims remain because the last entry reached its expiry limit.
    pub fn has_overdue_claims(&self) -> bool {
        self.next_deadline().is_some_and(|due| due <= self.counters.now)
    }

    /// Whether the leader must commit lease time every [`Settings::stamp_interval_ms`], because a
    /// live claim, a remembered id or a grace period depends on it.
    pub fn needs_pulses(&self) -> bool {
        self.claims.len() > 0
            || self.ended_ids.len() > 0
            || self.counters.now < self.counters.grace_period_end
    }

    /// The current state of a resource, or of a slot such as `jobs/pool#3`. `None` if it has no
    /// claims.
    pub fn get(&self, name: &str) -> Option<ResourceView> {
        match self.claims.by_resource.get_key_value(name) {
            Some((name, resource)) => Some(self.view(name, resource)),
            None => self.slot_view(name),
        }
    }

    fn in_slot(&self, name: &str) -> Option<Handle> {
        let (resource, slot) = split_slot(name);
        self.claims.resource(resource)?.in_slot(slot?)
    }

    fn slot_view(&self, name: &str) -> Option<ResourceView> {
        let (handle, mut alone) = (self.in_slot(name)?, Resource::default());
        alone.add(self.claims.get(handle), handle);
        Some(self.view(&ResourceName::new(name).ok()?, &alone))
    }

    /// The slots of each holder; `None` if the resource has no slots. Each lease or lock-delay uses
    /// one unit of `budget`, and the map is truncated when the budget is used up.
    pub fn slot_map(&self, resource: &str, budget: &mut usize) -> Option<SlotMap> {
        let mut map = SlotMap::default();
        for (&slot, &handle) in self.claims.resource(resource)?.by_slot() {
            let claim = self.claims.get(handle);
            let LeaseKind::Slot { of } = claim.kind() else { return None };
            map.slots = map.slots.max(of.get());
            if *budget == 0 {
                return Some(SlotMap { complete_below: slot, ..map });
            }
            *budget -= 1;
            if !claim.is_in_lock_delay() {
                map.holders.entry(claim.holder.clone()).or_default().push(slot);
            }
        }
        (map.slots > 0).then_some(SlotMap { complete_below: map.slots, ..map })
    }

    /// The other holders of a resource, its queue and its lock-delays: at most `limit` of each. For
    /// a slot name, only the slot's lock-delay is returned.
    pub fn resource_claims(&self, name: &str, limit: usize) -> ResourceClaims {
        let Some(resource) = self.claims.resource(name) else {
            return ResourceClaims {
                others: Vec::new(),
                ..self.claims_by_phase(self.in_slot(name))
            };
        };
        let others = resource.leases().skip(1).take(limit);
        let waiting = resource.waiters().take(limit).map(|(_, handle)| handle);
        self.claims_by_phase(others.chain(waiting).chain(resource.in_lock_delay().take(limit)))
    }

    fn claims_by_phase(&self, handles: impl IntoIterator<Item = Handle>) -> ResourceClaims {
        let mut claims = ResourceClaims::default();
        for handle in handles {
            let (claim, principal) = (self.claims.get(handle), self.claims.principal(handle));
            match claim.phase {
                Phase::Held { .. } => claims.others.extend(self.lease(handle)),
                Phase::Waiting { since, .. } => {
                    let waited_ms = self.counters.now.since_ms(since);
                    claims.waiting.push((self.answer(handle), principal, waited_ms));
                }
                Phase::InLockDelay { token, until } => claims.lock_delays.push(LeaseInLockDelay {
                    token,
                    holder: claim.holder.clone(),
                    principal,
                    slot: claim.slot(),
                    ends_in_ms: until.since_ms(self.counters.now),
                }),
            }
        }
        claims
    }

    /// Lists at most `limit` claims whose owners `is_wanted` accepts, and whose resources
    /// start with `prefix`. Each item describes a single claim. Also returns the cursor of the next
    /// page. A page can be short or empty, because one call visits only a limited number of claims.
    /// A claim that is granted or ends between two pages can appear in both.
    pub fn list_claims(
        &self,
        prefix: &str,
        is_wanted: impl Fn(&PrincipalName) -> bool,
        start: Option<&Cursor>,
        limit: usize,
    ) -> (Vec<(ResourceView, ResourceClaims)>, Option<Cursor>) {
        let first = start.map_or(prefix, |(name, _)| name.as_str().max(prefix));
        let resources = self.claims.resources(Bound::Included(first));
        let (mut found, mut visits) = (Vec::new(), 0);
        for (name, resource) in resources.take_while(|it| it.0.as_str().starts_with(prefix)) {
            let start = start.filter(|it| it.0 == *name).map(|it| it.1).unwrap_or_default();
            for handle in resource.claims_from(start, &self.claims.slab) {
                let claim = self.claims.get(handle);
                let position =
                    (claim.lock_delay_token().map_or(LeaseTime(0), |_| claim.due()), claim.age);
                if found.len() == limit || visits == VISITS_MAX {
                    return (found, Some((name.clone(), position)));
                }
                visits += 1;
                let principal = self.claims.principal(handle);
                if is_wanted(&principal) {
                    let mut claims = self.claims_by_phase([handle]);
                    let lease = claims.others.pop();
                    found.push((
                        ResourceView { lease, principal, ..self.view(name, resource) },
                        claims,
                    ));
                }
            }
        }
        (found, None)
    }

    /// Lists resources with live claims whose names start with `prefix`, in byte order. The list
    /// starts after the name `after` and has at most `limit` items. The cost depends only on the
    /// number of items. If `prefix` is the name of a slot, that slot is listed too.
    pub fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<ResourceView> {
        let (slot, start) = match after {
            Some(after) if after >= prefix => (None, Bound::Excluded(after)),
            _ => (self.slot_view(prefix), Bound::Included(prefix)),
        };
        let matching =
            self.claims.resources(start).take_while(|(name, _)| name.as_str().starts_with(prefix));
        let views = matching.map(|(name, resource)| self.view(name, resource));
        slot.into_iter().chain(views).take(limit).collect()
    }

    fn view(&self, name: &ResourceName, resource: &Resource) -> ResourceView {
        let lock_delay = resource.in_lock_delay().next();
        let ends_in_ms = |handle| self.claims.get(handle).due().since_ms(self.counters.now);
        ResourceView {
            resource: name.clone(),
            lease: resource.lease.and_then(|handle| self.lease(handle)),
            principal: resource.oldest().map(|it| self.claims.principal(it)).unwrap_or_default(),
            holders: resource.leases_len() as u64,
            in_lock_delay: (resource.occupant_count() - resource.leases_len()) as u64,
            lock_delay_ends_in_ms: lock_delay.map(ends_in_ms),
            queue_length: resource.waiting() as u64,
        }
    }

    fn lease(&self, handle: Handle) -> Option<LeaseView> {
        let claim = self.claims.get(handle);
        let Phase::Held { since, .. } = claim.phase else { return None };
        let held_for_ms = self.counters.now.since_ms(since);
        let principal = self.claims.principal(handle);
        Some(LeaseView { claim: self.answer(handle), note: claim.note(), principal, held_for_ms })
    }
}
