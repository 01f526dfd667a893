//! The invariants of the state machine. They hold after every batch. The simulator's oracles and
//! reports use the same names.
//!
//! This module checks the properties that can be verified on a single state.
//! [`LeaseState::restore`] refuses a snapshot that breaks one, and the tests check them after every
//! batch. Four invariants also concern the history: `next_token` only grows (I2), an id is granted
//! once (I4), equal log prefixes have equal snapshots (I5), and grants come in order of arrival
//! (I7). `History` in this crate's tests checks those on outcomes and events, and the cluster
//! simulator checks them across nodes.

use alloc::vec::Vec;
use core::ops::Bound;

use hashbrown::HashMap;
use leasehold_types::{LeaseKind, LeaseTime, ResourceName, Revision};

use crate::claim::{Claim, Phase};
use crate::index::Handle;
use crate::resource::Resource;
use crate::state::{Counters, LeaseState};

pub(crate) const I1: &str = "I1 claims expire in deadline order, within the per-entry limit";
pub(crate) const I2: &str = "I2 every token issued is below next_token, which only grows";
pub(crate) const I3: &str = "I3 the indexes mirror the claims";
pub(crate) const I4: &str = "I4 one request id is granted at most once while it is remembered";
pub(crate) const I5: &str = "I5 same log prefix, same snapshot bytes";
pub(crate) const I6: &str = "I6 no two leases exclude each other";
pub(crate) const I7: &str = "I7 FIFO among connected waiters";

impl LeaseState {
    /// The names of the invariants that do not hold. Empty for every state that `apply` or
    /// `restore` made. Visits every claim, so it is for tests and for restored snapshots.
    pub fn broken_invariants(&self) -> Vec<&'static str> {
        let named = [
            (I1, self.deadlines_are_valid()),
            (I2, self.every_token_was_issued()),
            (I3, self.indexes_mirror_the_claims()),
            (I4, self.no_live_id_has_ended()),
            (I5, self.snapshot_order_is_valid()),
            (I6, self.nothing_is_held_twice()),
            (I7, self.queues_are_in_order_of_age()),
        ];
        named.into_iter().filter(|(_, holds)| !holds).map(|(name, _)| name).collect()
    }

    fn live(&self) -> impl Iterator<Item = &Claim> {
        self.claims.iter().map(|(_, claim)| claim).filter(|claim| !claim.is_in_lock_delay())
    }

    /// Checks that no claim is overdue, except those that the per-entry limit deferred to the next
    /// entry. Also checks that no deadline is further away than the claim's ttl, because such a
    /// claim could live forever.
    fn deadlines_are_valid(&self) -> bool {
        let Counters { now, expiry_cursor, .. } = self.counters;
        let lasts = |claim: &Claim| {
            let ends_later = match expiry_cursor {
                Some(last) => (claim.due(), claim.age) > last,
                None => claim.due() > now,
            };
            let ttl_ms = claim.current_ttl().as_ms();
            let ends_in_time = match claim.phase {
                Phase::Waiting { since, .. } | Phase::Held { since, .. } => {
                    since <= now && claim.deadline.since_ms(now) <= ttl_ms
                }
                Phase::InLockDelay { until, .. } => {
                    until.since_ms(now) <= claim.longest_lock_delay_ms()
                }
            };
            ends_later && ends_in_time
        };
        let mut claims = self.claims.iter().map(|(_, claim)| claim);
        expiry_cursor.is_none_or(|(due, _)| due <= now) && claims.all(lasts)
    }

    fn every_token_was_issued(&self) -> bool {
        self.live().filter_map(Claim::token).all(|token| token < self.counters.next_token)
    }

    /// Checks that every claim can be found by its keys, and that each index has as many entries as
    /// there are claims. So each claim is in each index exactly once. The token index has only the
    /// oldest lease of a shared group.
    fn indexes_mirror_the_claims(&self) -> bool {
        let claims = &self.claims;
        let resources = || claims.by_resource.values();
        let by_token = resources().map(|resource| match resource.lease {
            Some(handle) if claims.get(handle).kind() == LeaseKind::Shared => 1,
            _ => resource.leases_len(),
        });
        let mut used = HashMap::<_, (u64, u64)>::new();
        for (_, claim) in claims.iter() {
            let (count, bytes) = used.entry(claim.caller).or_default();
            (*count, *bytes) = (*count + 1, *bytes + claim.bytes());
        }
        claims.by_request.len() == self.live().count()
            && claims.by_token.len() == by_token.sum::<usize>()
            && claims.len()
                == resources().map(|one| one.occupant_count() + one.waiting()).sum::<usize>()
            && claims.iter().all(|(handle, claim)| self.is_found(handle, claim))
            && claims.deadlines.len() == claims.len()
            && claims.lock_delays.len() + claims.by_request.len() == claims.len()
            && claims.revoked.iter().all(|token| claims.find_by_token(*token).is_some())
            && claims.by_caller.len() == used.len()
            && used.iter().all(|(caller, used)| claims.quota_usage(*caller) == *used)
            && claims.bytes == used.values().map(|(_, bytes)| bytes).sum::<u64>()
            && claims
                .by_resource
                .iter()
                .all(|(name, resource)| self.resource_index_matches(name, resource))
            && claims.names.len() == claims.by_resource.len()
            && claims
                .names
                .from(Bound::Unbounded)
                .all(|name| claims.resource(name.as_str()).is_some())
    }

    fn is_found(&self, handle: Handle, claim: &Claim) -> bool {
        let by_token = |token| {
            let found = self.claims.find_by_token(token);
            found == Some(handle)
                || found.is_some_and(|oldest| {
                    let oldest = self.claims.get(oldest);
                    claim.kind() == LeaseKind::Shared && oldest.resource == claim.resource
                })
        };
        let by_request = self.claims.find_by_request(&claim.request) == Some(handle);
        by_request != claim.is_in_lock_delay()
            && claim.token().is_none_or(by_token)
            && self.claims.deadlines.get(&(claim.due(), claim.age)) == Some(&handle)
    }

    fn resource_index_matches(&self, name: &ResourceName, resource: &Resource) -> bool {
        let get = |handle| self.claims.get(handle);
        let callers = resource.waiters().map(|(_, handle)| get(handle).caller);
        let slots = resource.leases().chain(resource.in_lock_delay());
        resource
            .leases()
            .all(|handle| get(handle).token().is_some() && get(handle).resource == *name)
            && resource
                .in_lock_delay()
                .all(|handle| get(handle).is_in_lock_delay() && get(handle).resource == *name)
            && resource
                .slot_indexes_match(&slots.filter_map(|it| Some((get(it).slot()?, it))).collect())
            && resource.waiter_counts_match(callers)
            && resource.first_connected_waiter()
                == resource.waiters().map(|it| it.1).find(|handle| !get(*handle).is_disconnected())
            && resource.waiters().all(|(age, handle)| {
                let claim = get(handle);
                matches!(claim.phase, Phase::Waiting { .. })
                    && claim.resource == *name
                    && claim.age == age
            })
    }

    fn no_live_id_has_ended(&self) -> bool {
        self.live().all(|claim| self.ended_ids.end_reason(&claim.request).is_none())
    }

    /// Checks the orders in which a snapshot is written: claims by age, which is unique, and
    /// remembered ids by time. Also checks that ids are forgotten in time.
    fn snapshot_order_is_valid(&self) -> bool {
        let mut ages: Vec<Revision> = self.claims.iter().map(|(_, claim)| claim.age).collect();
        ages.sort_unstable();
        let times: Vec<LeaseTime> = self.ended_ids.iter().map(|id| id.at).collect();
        let forgotten = self.counters.now.0.checked_sub(self.settings.request_id_retention_ms);
        ages.is_sorted_by(|a, b| a < b)
            && ages.last().is_none_or(|age| *age <= self.counters.revision)
            && times.is_sorted()
            && times.last().is_none_or(|time| *time <= self.counters.now)
            && times.first().is_none_or(|time| forgotten.is_none_or(|until| time.0 > until))
            && times.len() as u64 <= self.settings.request_ids_retained_max
            && self.ended_ids.is_consistent()
    }

    /// Checks that an exclusive lease is the only one, shared leases have the same token, and slots
    /// have different numbers below their limit. A claim in lock-delay counts as a lease here.
    fn nothing_is_held_twice(&self) -> bool {
        self.claims.by_resource.values().all(|resource| {
            let taken = || {
                let handles = resource.leases().chain(resource.in_lock_delay());
                handles.map(|handle| self.claims.get(handle))
            };
            let mut slots: Vec<u32> = taken().filter_map(Claim::slot).collect();
            slots.sort_unstable();
            let mut tokens = taken().filter_map(Claim::token);
            let token = tokens.next();
            taken().all(|claim| match claim.kind() {
                LeaseKind::Exclusive => resource.occupant_count() == 1,
                LeaseKind::Shared => {
                    let is_same = claim.token().is_none() || claim.token() == token;
                    is_same && taken().next().map(Claim::kind) == Some(LeaseKind::Shared)
                }
                LeaseKind::Slot { of } => claim.slot().is_some_and(|slot| slot < of.get()),
            }) && slots.is_sorted_by(|a, b| a < b)
                && (slots.is_empty() || slots.len() == resource.occupant_count())
        })
    }

    /// The waiters of a resource are in order of arrival, and its leases are in order of their
    /// grants. The first connected waiter must not be grantable.
    fn queues_are_in_order_of_age(&self) -> bool {
        let now = self.counters.now;
        self.claims.by_resource.iter().all(|(name, resource)| {
            let leases = || resource.leases().map(|handle| self.claims.get(handle));
            let next =
                self.claims.next_to_serve(name, now).map(|handle| self.claims.get(handle).due());
            resource.waiters().map(|(age, _)| age).is_sorted_by(|a, b| a < b)
                && leases().is_sorted_by(|a, b| a.age < b.age && a.token() <= b.token())
                && next.is_none_or(|due| due <= now)
                && !resource.is_idle()
                && (resource.oldest().is_some() || resource.first_connected_waiter().is_none())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ended_ids::{EndedId, EndedIds};
    use crate::index::{Handle, Names};
    use crate::{Acquire, Command, Settings};
    use alloc::vec;
    use leasehold_types::{
        Caller, ClaimOptions, EndReason, FencingToken, Holder, LeaseTtl, Note, RequestId,
        SlotCount, WaitLimit,
    };

    type Corruption = fn(&mut LeaseState);

    fn id(number: u8) -> RequestId {
        RequestId::from_bytes([number; 16])
    }

    fn caller(number: u8) -> Caller {
        Caller::from_number(number.into())
    }

    fn name(text: &str) -> ResourceName {
        ResourceName::new(text).expect("a name")
    }

    fn acquire(number: u8, resource: &str) -> Command {
        Command::Acquire(Acquire {
            resource: name(resource),
            holder: Holder::new("holder").expect("a holder"),
            request: id(number),
            ttl: LeaseTtl::from_ms(10_000).expect("a ttl"),
            wait: WaitLimit::from_ms(60_000).expect("a wait"),
            predecessor: None,
            terms: ClaimOptions::default(),
            caller: caller(number),
            principal: Default::default(),
            connection: Default::default(),
        })
    }

    /// A state in which claim 1 holds `left`, and claims 2 and 3 wait for it. Claim 4 holds
    /// `right`. Claims 5 and 6 have ended. Claims 7 and 8 share `file`. Claims 9 and 10 have the
    /// two slots of `pool`, and claim 11 waits for one.
    fn valid_state() -> LeaseState {
        let mut state = LeaseState::new(Settings::default());
        let first =
            [acquire(5, "gone"), acquire(6, "gone"), acquire(1, "left"), acquire(2, "left")];
        state.apply(LeaseTime(0), &first);
        let caller = Caller::NODE;
        let gone = [5, 6].map(|number| {
            let request = id(number);
            Command::Cancel {
                request,
                caller,
                work_stopped: false,
                connection: Default::default(),
                is_abandoned: false,
            }
        });
        state.apply(LeaseTime(100), &gone);
        state.apply(LeaseTime(200), &[acquire(3, "left"), acquire(4, "right")]);
        let slot = LeaseKind::Slot { of: SlotCount::new(2).expect("a count") };
        let shared = [7, 8].map(|number| acquire_with_kind(LeaseKind::Shared, number, "file"));
        let slots = [9, 10, 11].map(|number| acquire_with_kind(slot, number, "pool"));
        state.apply(LeaseTime(200), &[&shared[..], &slots].concat());
        state
    }

    fn acquire_with_kind(kind: LeaseKind, number: u8, resource: &str) -> Command {
        let Command::Acquire(mut acquire) = acquire(number, resource) else { unreachable!() };
        acquire.terms =
            ClaimOptions { kind, note: Note::new("n").expect("a note"), ..ClaimOptions::default() };
        Command::Acquire(acquire)
    }

    fn handle(state: &LeaseState, number: u8) -> Handle {
        state.claims.find_by_request(&id(number)).expect("a live claim")
    }

    fn claim(state: &mut LeaseState, number: u8) -> &mut Claim {
        let handle = handle(state, number);
        state.claims.slab.get_mut(handle)
    }

    fn usage(state: &mut LeaseState, number: u8) -> &mut crate::claims::CallerUsage {
        state.claims.by_caller.get_mut(&caller(number)).expect("an account")
    }

    fn age(state: &LeaseState, number: u8) -> Revision {
        state.claims.get(handle(state, number)).age
    }

    fn token(state: &LeaseState, number: u8) -> FencingToken {
        state.claims.get(handle(state, number)).token().expect("a lease")
    }

    fn resource<'a>(state: &'a mut LeaseState, text: &str) -> &'a mut Resource {
        state.claims.by_resource.get_mut(text).expect("it has claims")
    }

    fn ended(number: u8, at: u64) -> EndedId {
        let (request, why, at) = (id(number), EndReason::Expired, LeaseTime(at));
        EndedId {
            request,
            why,
            at,
            caller: Caller::NODE,
            connection: Default::default(),
            was_claim: true,
        }
    }

    fn ended_ids_of(ids: &[EndedId]) -> EndedIds {
        let mut ended_ids = EndedIds::default();
        ids.iter().for_each(|id| ended_ids.remember(*id, 100));
        ended_ids
    }

    #[test]
    fn apply_preserves_the_invariants() {
        assert_eq!(valid_state().broken_invariants(), [""; 0]);
    }

    #[test]
    fn each_broken_invariant_is_reported_by_name() {
        let breaks: Vec<(&str, &str, Corruption)> = vec![
            (I1, "an expired deadline", |state| {
                claim(state, 4).deadline = state_now(state);
            }),
            (I1, "a deadline beyond the ttl", |state| {
                claim(state, 4).deadline = LeaseTime(10_201);
            }),
            (I1, "a lease from the future", |state| {
                let token = token(state, 4);
                claim(state, 4).phase = Phase::Held { token, since: LeaseTime(201) };
            }),
            (I1, "a wait that is over", |state| {
                let (since, wait) = (LeaseTime(0), WaitLimit::from_ms(200).expect("a wait"));
                let (last_contact, is_disconnected) = (Revision(1), false);
                claim(state, 2).phase =
                    Phase::Waiting { since, wait, last_contact, is_disconnected };
            }),
            (I1, "an expiry cursor in the future", |state| {
                state.counters.expiry_cursor = Some((LeaseTime(201), Revision(1)));
            }),
            (I2, "a token that was not issued", |state| {
                state.counters.next_token = token(state, 4);
            }),
            (I3, "an id that is not indexed", |state| {
                let handle = handle(state, 4);
                state.claims.by_request.remove(&state.claims.slab, handle, &id(4));
            }),
            (I3, "an id that names another claim", |state| {
                let (own, other) = (handle(state, 4), handle(state, 1));
                state.claims.by_request.remove(&state.claims.slab, own, &id(4));
                state.claims.by_request.insert(&state.claims.slab, other, &id(4));
            }),
            (I3, "a token that is not indexed", |state| {
                let (handle, token) = (handle(state, 4), token(state, 4));
                state.claims.by_token.remove(&state.claims.slab, handle, &token);
            }),
            (I3, "a token that names another claim", |state| {
                let (own, other, token) = (handle(state, 4), handle(state, 1), token(state, 4));
                state.claims.by_token.remove(&state.claims.slab, own, &token);
                state.claims.by_token.insert(&state.claims.slab, other, &token);
            }),
            (I3, "deadlines that are not indexed", |state| {
                state.claims.deadlines.clear();
            }),
            (I3, "a deadline that is indexed twice", |state| {
                let (handle, age) = (handle(state, 4), age(state, 4));
                state.claims.deadlines.insert((LeaseTime(10_201), age), handle);
            }),
            (I3, "a deadline that is indexed too late", |state| {
                claim(state, 4).deadline = LeaseTime(10_199);
            }),
            (I3, "a first deadline that is not the claim's", |state| {
                claim(state, 1).deadline = LeaseTime(10_001);
            }),
            (I3, "names that are not listed", |state| state.claims.names = Names::default()),
            (I3, "a name that is listed in the place of another", |state| {
                state.claims.names.remove(&name("left"));
                state.claims.names.insert(&name("gone"));
            }),
            (I3, "a waiter in no queue", |state| {
                let age = age(state, 3);
                resource(state, "left").leave(age, caller(3));
            }),
            (I3, "a waiter in another queue", |state| {
                let (age, handle) = (age(state, 3), handle(state, 3));
                resource(state, "left").leave(age, caller(3));
                resource(state, "right").join(age, handle, caller(3), true);
            }),
            (I3, "a waiter under another age", |state| {
                let (age, handle) = (age(state, 3), handle(state, 3));
                resource(state, "left").leave(age, caller(3));
                resource(state, "left").join(Revision(age.0 + 1), handle, caller(3), true);
            }),
            (I3, "a holder that waits for what it holds", |state| {
                let (first, last) = (age(state, 2), age(state, 3));
                let (waiter, holder) = (handle(state, 2), handle(state, 1));
                resource(state, "left").leave(first, caller(2));
                resource(state, "left").leave(last, caller(3));
                claim(state, 1).age = last;
                resource(state, "left").join(first, waiter, caller(2), true);
                resource(state, "left").join(last, holder, caller(1), true);
            }),
            (I3, "a caller whose claims are not counted", |state| {
                state.claims.by_caller.remove(&caller(4));
            }),
            (I3, "a waiter that is counted for another caller", |state| {
                claim(state, 3).caller = caller(4);
                let moved = state.claims.by_caller.remove(&caller(3)).expect("an account");
                usage(state, 4).claims += 1;
                usage(state, 4).bytes += moved.bytes;
            }),
            (I3, "a waiter that is taken for the holder", |state| {
                resource(state, "left").lease = Some(handle(state, 2));
            }),
            (I3, "a holder of something else", |state| {
                let (one, other) = (handle(state, 1), handle(state, 4));
                resource(state, "left").lease = Some(other);
                resource(state, "right").lease = Some(one);
            }),
            (I4, "a live id that is remembered as ended", |state| {
                state.ended_ids.remember(ended(4, 200), 100);
            }),
            (I5, "two claims of one age", |state| claim(state, 4).age = age(state, 3)),
            (I5, "a claim from the future", |state| {
                claim(state, 4).age = Revision(state.counters.revision.0 + 1);
            }),
            (I5, "an id that ended in the future", |state| {
                state.ended_ids = ended_ids_of(&[ended(9, 201)])
            }),
            (I5, "ended ids out of order", |state| {
                state.ended_ids = ended_ids_of(&[ended(8, 101), ended(9, 100)]);
            }),
            (I5, "an ended id that should be forgotten", |state| {
                state.counters.now = LeaseTime(state.settings.request_id_retention_ms + 100);
            }),
            (I5, "too many ended ids", |state| {
                state.settings.request_ids_retained_max = 1;
            }),
            (I5, "an ended id that is not indexed", |state| state.ended_ids.lose_an_id(&id(5))),
            (I5, "an ended id in the share of another caller", |state| {
                state.ended_ids.change_a_caller(&id(5));
            }),
            (I5, "a share that is not ranked by its length", |state| {
                state.ended_ids.clear_ranking()
            }),
            (I3, "a resource that lost its lease", |state| resource(state, "right").lease = None),
            (I3, "a lease that is found by no resource", |state| {
                let handle = handle(state, 7);
                let claim = state.claims.get(handle).clone();
                resource(state, "file").remove(&claim, handle);
            }),
            (I3, "a note that is not counted", |state| state.claims.bytes -= 1),
            (I3, "a note that is counted for another caller", |state| {
                usage(state, 7).bytes -= 1;
                usage(state, 8).bytes += 1;
            }),
            (I3, "a slot that its resource does not know", |state| {
                claim(state, 10).extra.as_mut().expect("a slot").slot = Some(5);
            }),
            (I6, "an exclusive lease beside another", |state| claim(state, 7).extra = None),
            (I6, "readers with two tokens", |state| {
                let (token, since) = (token(state, 1), LeaseTime(0));
                claim(state, 8).phase = Phase::Held { token, since };
            }),
            (I6, "a slot that is given twice", |state| {
                claim(state, 10).extra.as_mut().expect("a slot").slot = Some(0);
            }),
            (I6, "a slot beyond the limit", |state| {
                claim(state, 10).extra.as_mut().expect("a slot").slot = Some(2);
            }),
            (I7, "a waiter for a slot that is free", |state| {
                let of = SlotCount::new(3).expect("a count");
                let extra = claim(state, 11).extra.as_mut().expect("a slot");
                extra.terms.kind = LeaseKind::Slot { of };
            }),
            (I7, "a free resource that is waited for", |state| {
                resource(state, "left").lease = None;
            }),
            (I7, "leases that are not in order of their tokens", |state| {
                let (token, since) = (token(state, 1), LeaseTime(0));
                claim(state, 10).phase = Phase::Held { token, since };
            }),
            (I3, "a connected waiter that its queue skips", |state| {
                let age = age(state, 2);
                resource(state, "left").set_connected(age, false);
            }),
        ];
        for (invariant, what, break_it) in breaks {
            let mut state = valid_state();
            break_it(&mut state);
            assert!(state.broken_invariants().contains(&invariant), "{what}");
        }
    }

    #[test]
    fn boundary_values_satisfy_the_invariants() {
        let mut state = valid_state();
        state.settings.request_ids_retained_max = 2;
        state.counters.revision = age(&state, 11);
        assert_eq!(state.broken_invariants(), [""; 0], "ended ids at both limits");
        claim(&mut state, 4).deadline = LeaseTime(200);
        let age = age(&state, 4);
        for (last, waits) in [(Revision(age.0 - 1), true), (age, false)] {
            state.counters.expiry_cursor = Some((LeaseTime(200), last));
            let broken = state.broken_invariants();
            assert_eq!(!broken.contains(&I1), waits, "ties expire in order of age");
        }
        state.counters.now = LeaseTime(state.settings.request_id_retention_ms + 99);
        let broken = state.broken_invariants();
        assert!(!broken.contains(&I5), "an id is kept for its whole retention: {broken:?}");
    }

    fn state_now(state: &LeaseState) -> LeaseTime {
        state.counters.now
    }
}
