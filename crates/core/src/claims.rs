//! The live claims, with indexes by request id, token, resource and deadline. One type owns claims
//! and indexes, so that they always agree (I3).
//!
//! Lookups use hash tables, because with a million claims a tree costs six more cache misses per
//! lookup. A lease needs ten lookups in its lifetime. Clients choose ids and names, and could
//! choose many with the same hash. So each process has its own hash seed, and no result may depend
//! on the order of a table.

use alloc::collections::{BTreeMap, BTreeSet};
use core::ops::Bound;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use leasehold_types::{
    Caller, FencingToken, LeaseKind, LeaseTime, PrincipalName, RequestId, ResourceName, Revision,
    WaitLimit,
};

use crate::claim::{Claim, Phase};
use crate::index::{ClaimSlab, Handle, Index, Map, Names, TeamCounts};
use crate::resource::Resource;

#[derive(Clone, Debug, Default)]
pub(crate) struct Claims {
    pub(crate) slab: ClaimSlab,
    pub(crate) by_request: Index<RequestId>,
    /// Shared leases have the same token, which maps to the oldest of them.
    pub(crate) by_token: Index<FencingToken>,
    /// The live claims by due time, then by age: the order in which they expire.
    pub(crate) deadlines: BTreeMap<(LeaseTime, Revision), Handle>,
    pub(crate) by_resource: Map<ResourceName, Resource>,
    pub(crate) names: Names,
    /// The lock-delays by token and age, so that a forced release need not search for them.
    pub(crate) lock_delays: BTreeMap<(FencingToken, Revision), Handle>,
    /// The tokens of the revoked leases. The flag is not in the claims, because one token can have a
    /// million readers.
    pub(crate) revoked: BTreeSet<FencingToken>,
    pub(crate) by_caller: HashMap<Caller, CallerUsage>,
    pub(crate) by_team: TeamCounts,
    /// The sum of [`Claim::bytes`].
    pub(crate) bytes: u64,
}

/// The quota usage of one caller. It exists as long as the caller has a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CallerUsage {
    pub(crate) claims: u64,
    pub(crate) bytes: u64,
    pub(crate) principal: PrincipalName,
}

pub(crate) struct Removal {
    pub(crate) claim: Claim,
    /// Whether a waiter may now get the resource. If so, the caller must call `grant_to_waiters`.
    pub(crate) may_grant_next: bool,
}

/// The token and slot that are assigned to a new lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) token: FencingToken,
    pub(crate) slot: Option<u32>,
}

/// Whether the token index points to this lease. For shared leases it points to the oldest one.
fn is_indexed_by_token(resource: &Resource, claim: &Claim, handle: Handle) -> bool {
    claim.kind() != LeaseKind::Shared || resource.lease == Some(handle)
}

impl Claims {
    pub(crate) fn len(&self) -> usize {
        self.slab.len()
    }

    pub(crate) fn get(&self, handle: Handle) -> &Claim {
        self.slab.get(handle)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Handle, &Claim)> {
        self.slab.iter()
    }

    pub(crate) fn find_by_request(&self, request: &RequestId) -> Option<Handle> {
        self.by_request.find(&self.slab, request)
    }

    pub(crate) fn find_by_token(&self, token: FencingToken) -> Option<Handle> {
        self.by_token.find(&self.slab, &token)
    }

    #[inline(always)]
    pub(crate) fn is_revoked(&self, claim: &Claim) -> bool {
        !self.revoked.is_empty() && claim.token().is_some_and(|token| self.revoked.contains(&token))
    }

    /// The number of a caller's claims, and their bytes.
    pub(crate) fn quota_usage(&self, caller: Caller) -> (u64, u64) {
        self.by_caller.get(&caller).map_or((0, 0), |usage| (usage.claims, usage.bytes))
    }

    pub(crate) fn principal(&self, handle: Handle) -> PrincipalName {
        self.principal_of(self.get(handle).caller)
    }

    /// The name of a caller that has a claim.
    #[inline]
    pub(crate) fn principal_of(&self, caller: Caller) -> PrincipalName {
        match caller.is_principal() {
            true => self.by_caller[&caller].principal.clone(),
            false => PrincipalName::default(),
        }
    }

    pub(crate) fn resource(&self, name: &str) -> Option<&Resource> {
        self.by_resource.get(name)
    }

    /// The resources from `start` on, in byte order.
    pub(crate) fn resources(
        &self,
        start: Bound<&str>,
    ) -> impl Iterator<Item = (&ResourceName, &Resource)> {
        let names = self.names.from(start);
        names.filter_map(|name| Some((name, self.by_resource.get(name.as_str())?)))
    }

    pub(crate) fn first_due(&self) -> Option<(LeaseTime, Handle)> {
        self.deadlines.first_key_value().map(|((due, _), handle)| (*due, *handle))
    }

    /// Whether a new lease of this kind is compatible with the resource's leases and lock-delays.
    pub(crate) fn fits(&self, resource: &Resource, kind: LeaseKind) -> bool {
        match kind {
            LeaseKind::Exclusive => resource.oldest().is_none(),
            // A new reader must not join revoked readers, because it would get their token.
            LeaseKind::Shared => resource.oldest().is_none_or(|handle| {
                self.get(handle).kind() == LeaseKind::Shared && !self.is_revoked(self.get(handle))
            }),
            LeaseKind::Slot { of } => resource.occupant_count() < of.get() as usize,
        }
    }

    /// Whether a claim from a snapshot is compatible with the claims restored so far.
    pub(crate) fn is_compatible(&self, claim: &Claim) -> bool {
        let is_waiting = matches!(claim.phase, Phase::Waiting { .. });
        if claim.slot().is_some() != (claim.kind().is_slot() && !is_waiting) {
            return false;
        }
        let Some(resource) = self.resource(claim.resource.as_str()) else { return true };
        let same_kind = self.has_slots(resource) == claim.kind().is_slot();
        same_kind
            && match (claim.kind(), claim.slot()) {
                _ if is_waiting => true,
                (LeaseKind::Slot { of }, Some(slot)) => {
                    slot < of.get() && resource.in_slot(slot).is_none()
                }
                (kind, _) => self.fits(resource, kind),
            }
    }

    /// Whether the claims of this resource are for slots.
    pub(crate) fn has_slots(&self, resource: &Resource) -> bool {
        let any = resource.oldest().or_else(|| Some(resource.waiters().next()?.1));
        any.is_some_and(|handle| self.get(handle).kind().is_slot())
    }

    /// The first connected waiter, if it can be granted at `now` or is overdue.
    pub(crate) fn next_to_serve(&self, resource: &ResourceName, now: LeaseTime) -> Option<Handle> {
        let resource = self.resource(resource.as_str())?;
        if resource.is_held_exclusively() {
            return None;
        }
        let first = resource.first_connected_waiter()?;
        let claim = self.get(first);
        (claim.due() <= now || self.fits(resource, claim.kind())).then_some(first)
    }

    /// The token of the current shared leases, which a new reader also gets.
    pub(crate) fn shared_token(&self, resource: &ResourceName) -> Option<FencingToken> {
        self.get(self.resource(resource.as_str())?.lease?).token()
    }

    pub(crate) fn lowest_free_slot(&self, resource: &ResourceName) -> u32 {
        self.resource(resource.as_str()).map_or(0, Resource::lowest_free_slot)
    }

    /// Position of a waiting claim in its queue; 1 is next.
    pub(crate) fn position(&self, claim: &Claim) -> u64 {
        let resource = self.resource(claim.resource.as_str());
        let position = resource.and_then(|resource| resource.position(claim.age));
        position.expect("a waiting claim is in its resource's queue")
    }

    /// Adds a claim: as a lease of its resource, at the end of the queue, or in lock-delay.
    pub(crate) fn insert(&mut self, mut claim: Claim, principal: &PrincipalName) -> Handle {
        let (name, resource) = self.by_resource.get_or_default(claim.resource);
        claim.resource = name.clone();
        if resource.is_idle() {
            self.names.insert(&claim.resource);
        }
        let new = || CallerUsage { principal: principal.clone(), ..CallerUsage::default() };
        let (usage, bytes) =
            (self.by_caller.entry(claim.caller).or_insert_with(new), claim.bytes());
        usage.claims += 1;
        usage.bytes += bytes;
        self.by_team.replace(&usage.principal, (0, 0), (1, bytes));
        self.bytes += bytes;
        let (request, age, token, due) = (claim.request, claim.age, claim.token(), claim.due());
        let handle = self.slab.insert(claim);
        let claim = self.slab.get(handle);
        resource.add(claim, handle);
        if let Some(token) = token
            && is_indexed_by_token(resource, claim, handle)
        {
            self.by_token.insert(&self.slab, handle, &token);
        }
        if let Some(token) = claim.lock_delay_token() {
            self.lock_delays.insert((token, age), handle);
        } else {
            self.by_request.insert(&self.slab, handle, &request);
        }
        self.deadlines.insert((due, age), handle);
        handle
    }

    #[inline(always)]
    pub(crate) fn remove(&mut self, handle: Handle) -> Removal {
        let claim = self.slab.remove(handle);
        self.by_request.remove(&self.slab, handle, &claim.request);
        if let Some(token) = claim.lock_delay_token() {
            self.lock_delays.remove(&(token, claim.age));
        }
        let bytes = claim.bytes();
        self.bytes -= bytes;
        if let Entry::Occupied(mut usage) = self.by_caller.entry(claim.caller) {
            usage.get_mut().claims -= 1;
            usage.get_mut().bytes -= bytes;
            self.by_team.replace(&usage.get().principal, (1, bytes), (0, 0));
            if usage.get().claims == 0 {
                usage.remove();
            }
        }
        self.deadlines.remove(&(claim.due(), claim.age));
        let resource = self.by_resource.get_mut(claim.resource.as_str());
        let resource = resource.expect("a resource with live claims is indexed");
        resource.remove(&claim, handle);
        if let Some(token) = claim.token() {
            self.by_token.remove(&self.slab, handle, &token);
            if claim.kind() == LeaseKind::Shared
                && let Some(next) = resource.lease
                && self.by_token.find(&self.slab, &token).is_none()
            {
                self.by_token.insert(&self.slab, next, &token);
            }
            if !self.revoked.is_empty() && self.by_token.find(&self.slab, &token).is_none() {
                self.revoked.remove(&token);
            }
        }
        let may_grant_next = resource.waiting() > 0 && !resource.is_held_exclusively();
        if resource.is_idle() {
            self.by_resource.remove(claim.resource.as_str());
            self.names.remove(&claim.resource);
        }
        Removal { claim, may_grant_next }
    }

    /// Makes a waiting claim the newest lease of its resource, with a new `age`. Its deadline does
    /// not change.
    pub(crate) fn grant(&mut self, handle: Handle, grant: Grant, since: LeaseTime, age: Revision) {
        let Grant { token, slot } = grant;
        let age_in_queue = self.get(handle).age;
        self.resize(handle, |claim| {
            (claim.phase, claim.age) = (Phase::Held { token, since }, age);
            if let Some(extra) = &mut claim.extra {
                extra.slot = slot;
            }
        });
        let claim = self.slab.get(handle);
        let resource = self.by_resource.get_mut(claim.resource.as_str());
        let resource = resource.expect("a resource with live claims is indexed");
        resource.leave(age_in_queue, claim.caller);
        resource.add(claim, handle);
        if is_indexed_by_token(resource, claim, handle) {
            self.by_token.insert(&self.slab, handle, &token);
        }
    }

    /// Applies a change that affects [`Claim::bytes`], and updates the byte counts.
    pub(crate) fn resize(&mut self, handle: Handle, change: impl FnOnce(&mut Claim)) {
        let before = self.get(handle).bytes();
        self.change(handle, change);
        let claim = self.slab.get(handle);
        let usage = self.by_caller.get_mut(&claim.caller).expect("every owner has a usage entry");
        usage.bytes = usage.bytes - before + claim.bytes();
        self.by_team.replace(&usage.principal, (1, before), (1, claim.bytes()));
        self.bytes = self.bytes - before + claim.bytes();
    }

    /// Extends a deadline; never shortens it.
    pub(crate) fn renew(&mut self, handle: Handle, deadline: LeaseTime) {
        self.change(handle, |claim| claim.deadline = claim.deadline.max(deadline));
    }

    /// Records a request from the client of a waiting claim. The request can raise the wait limit,
    /// which is measured from when the claim joined the queue. Does nothing for a lease.
    pub(crate) fn record_contact(&mut self, handle: Handle, revision: Revision, asked: WaitLimit) {
        self.change(handle, |claim| {
            if let Phase::Waiting { wait, last_contact, .. } = &mut claim.phase {
                (*wait, *last_contact) = (asked.max(*wait), revision);
            }
        });
    }

    /// Sets or clears the mark of a waiting claim whose client has disconnected.
    pub(crate) fn set_disconnected(&mut self, handle: Handle, to: bool) {
        let claim = self.slab.get_mut(handle);
        if let Phase::Waiting { is_disconnected, .. } = &mut claim.phase {
            *is_disconnected = to;
            let resource = self.by_resource.get_mut(claim.resource.as_str());
            resource.expect("a resource with live claims is indexed").set_connected(claim.age, !to);
        }
    }

    fn change(&mut self, handle: Handle, change: impl FnOnce(&mut Claim)) {
        let claim = self.slab.get_mut(handle);
        let before = (claim.due(), claim.age);
        change(claim);
        debug_assert!(before.0 <= claim.due(), "a claim's due time never decreases");
        if (claim.due(), claim.age) != before {
            self.deadlines.remove(&before);
            self.deadlines.insert((claim.due(), claim.age), handle);
        }
    }
}
