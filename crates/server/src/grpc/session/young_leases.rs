//! Delays the subscription to a lease's events, because many leases are released within moments.
//!
//! The only event of a lease is its end. The hub still finds that event after the delay, because a
//! subscription names the revision after which it wants events. If the hub keeps too few events for
//! that, the session misses some once, and then delays no more.

use std::time::Duration;

use hashbrown::HashMap;
use leasehold_types::{ClaimAnswer, FencingToken, LeaseKind, RequestId, Revision, Standing};
use tokio::time::Instant;

/// A lease gets its subscription at the second tick after its answer. So an end in that time is
/// pushed at most two ticks late.
const TICK: Duration = Duration::from_millis(10);

/// The leases of a session that have no subscription yet.
#[derive(Debug, Default)]
pub(super) struct YoungLeases {
    /// The leases from before the last tick, and those from after it.
    generations: [HashMap<FencingToken, (RequestId, Revision)>; 2],
    /// When [`Self::tick`] is due. `None` if there is no lease.
    pub(super) next_tick: Option<Instant>,
    is_stopped: bool,
}

impl YoungLeases {
    /// Delays the subscription to the claim's events after this revision. Returns false if the
    /// claim needs it at once: a waiting claim, whose grant is urgent, or a shared lease, whose
    /// token is not its own.
    pub(super) fn add(&mut self, claim: &ClaimAnswer, after: Revision, now: Instant) -> bool {
        let Standing::Held { token } = claim.standing else { return false };
        if self.is_stopped || claim.kind == LeaseKind::Shared {
            return false;
        }
        self.generations[1].insert(token, (claim.request, after));
        self.next_tick.get_or_insert_with(|| now + TICK);
        true
    }

    /// Forgets all leases, and takes no more.
    pub(super) fn stop(&mut self) {
        *self = Self { is_stopped: true, ..Self::default() };
    }

    /// Removes a lease that the session has released. `None` if it is not young.
    pub(super) fn remove(&mut self, token: FencingToken) -> Option<RequestId> {
        let lease = self.generations.iter_mut().rev().find_map(|leases| leases.remove(&token));
        lease.map(|(request, _)| request)
    }

    /// Takes out the leases that need their subscriptions now, in any order.
    pub(super) fn tick(&mut self, now: Instant) -> Vec<(RequestId, Revision)> {
        let [older, newer] = &mut self.generations;
        self.next_tick = (!newer.is_empty()).then(|| now + TICK);
        std::mem::replace(older, std::mem::take(newer)).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::{Holder, LeaseTtl, ResourceName};

    use super::*;

    fn token(number: u8) -> FencingToken {
        FencingToken::new(number.into()).expect("a token")
    }

    fn lease(number: u8) -> ClaimAnswer {
        ClaimAnswer {
            resource: ResourceName::new("r").expect("a name"),
            holder: Holder::new("h").expect("a holder"),
            request: RequestId::from_bytes([number; 16]),
            ttl: LeaseTtl::MIN,
            kind: LeaseKind::Exclusive,
            slot: None,
            standing: Standing::Held { token: token(number) },
            valid_for_ms: 0,
            proof: None,
            is_foreign: false,
        }
    }

    #[test]
    fn a_lease_gets_its_subscription_at_the_second_tick_unless_it_was_released() {
        let (mut young, now) = (YoungLeases::default(), Instant::now());
        assert!((1..=3).all(|number| young.add(&lease(number), Revision(7), now)));
        assert_eq!(young.remove(token(1)), Some(lease(1).request));
        assert_eq!((young.tick(now), young.next_tick), (vec![], Some(now + TICK)));
        assert_eq!(young.remove(token(2)), Some(lease(2).request));
        assert_eq!(young.tick(now), [(lease(3).request, Revision(7))]);
        assert_eq!((young.remove(token(3)), young.next_tick), (None, None));
    }

    #[test]
    fn waiting_claims_shared_leases_and_all_after_a_miss_are_not_delayed() {
        let (mut young, now) = (YoungLeases::default(), Instant::now());
        let waiting = ClaimAnswer { standing: Standing::Waiting { place: 1 }, ..lease(1) };
        let shared = ClaimAnswer { kind: LeaseKind::Shared, ..lease(2) };
        assert!(!young.add(&waiting, Revision(7), now) && !young.add(&shared, Revision(7), now));
        young.stop();
        assert!(!young.add(&lease(3), Revision(7), now));
    }
}
