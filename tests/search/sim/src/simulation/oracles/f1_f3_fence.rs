//! F1 and F3 across prunes and rollbacks. A token stays refused once a mark or a floor has refused
//! it, or the store has accepted a larger one. The store never refuses the token of a held lease.
//!
//! A token that only the cluster has denied may still be accepted with its proof, because no
//! successor has fenced it off.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_history::record::{Outcome, Record, Token};
use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, RequestId};

use super::Oracle;
use crate::simulation::event::SimEvent;

/// A call with a token, as its client has recorded it.
pub(super) struct Call<'a> {
    pub(super) resource: &'a str,
    pub(super) token: u64,
    pub(super) invoked: Duration,
    pub(super) is_accepted: bool,
    /// Whether a mark or a floor has refused the token.
    is_too_old: bool,
    /// Whether the cluster has denied the token.
    is_unconfirmed: bool,
}

impl<'a> Call<'a> {
    pub(super) fn of(sim_event: &'a SimEvent) -> Option<Self> {
        let SimEvent::Recorded { record, .. } = sim_event else { return None };
        match record {
            Record::Read(it) => {
                Some(Self::new(&it.resource, it.token?, it.invoked_ns, &it.outcome))
            }
            Record::Write(it) => {
                Some(Self::new(&it.resource, it.token, it.invoked_ns, &it.outcome))
            }
            _ => None,
        }
    }

    fn new<T>(resource: &'a str, token: Token, invoked_ns: u64, outcome: &Outcome<T>) -> Self {
        let is_unconfirmed = outcome.refused().is_some_and(|it| it.is_unconfirmed(token));
        let is_too_old =
            outcome.refuses("STALE_TOKEN") && !is_unconfirmed || outcome.refuses("BELOW_FLOOR");
        let (invoked, is_accepted) = (Duration::from_nanos(invoked_ns), outcome.ok().is_some());
        Self { resource, token: token.get(), invoked, is_accepted, is_too_old, is_unconfirmed }
    }
}

/// For each resource, the tokens that are fenced off, and since when.
#[derive(Default)]
pub(super) struct StaleTokenOracle(BTreeMap<String, BTreeMap<u64, Duration>>);

impl Oracle for StaleTokenOracle {
    fn name(&self) -> &'static str {
        "F1 a refused token stays refused"
    }

    fn observe(&mut self, at: Duration, sim_event: &SimEvent) -> Result<(), String> {
        let Some(Call { resource, token, invoked, is_accepted, is_too_old, .. }) =
            Call::of(sim_event)
        else {
            return Ok(());
        };
        let refused = self.0.entry(resource.to_owned()).or_default();
        if is_too_old {
            refused.entry(token).or_insert(at);
        } else if is_accepted {
            refused.entry(token - 1).or_insert(at);
        }
        match refused.range(token..).find(|(_, at)| is_accepted && **at < invoked) {
            Some((other, at)) => {
                Err(format!("{resource} accepted {token}, but fenced off up to {other} at {at:?}"))
            }
            None => Ok(()),
        }
    }
}

#[derive(Default)]
pub(super) struct HeldTokenOracle {
    /// The tokens of the held leases.
    held: BTreeMap<RequestId, u64>,
    /// A restore shuts out the leases below this token on purpose.
    floor: u64,
    /// Whether an adoption may have raised the floor to a token that is not known yet.
    is_adopting: bool,
}

impl Oracle for HeldTokenOracle {
    fn name(&self) -> &'static str {
        "F3 the store accepts every held lease"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        match sim_event {
            SimEvent::RaisingFloor { floor } => self.floor = self.floor.max(*floor),
            SimEvent::Adopting => self.is_adopting = true,
            SimEvent::StoreState { state, .. } if self.is_adopting && state.is_bound => {
                (self.floor, self.is_adopting) = (self.floor.max(state.floor), false);
            }
            _ => {}
        }
        let is_refused = |it: &Call<'_>| it.is_unconfirmed || it.is_too_old && !self.is_adopting;
        let is_held = |token| token >= self.floor && self.held.values().any(|held| *held == token);
        match Call::of(sim_event).filter(|it| is_refused(it) && is_held(it.token)) {
            Some(Call { resource, token, .. }) => Err(format!("{resource} refused {token}")),
            None => Ok(()),
        }
    }

    fn committed(&mut self, _: Duration, batch: &AppliedBatch) -> Result<(), String> {
        for event in &batch.events {
            match event.kind {
                EventKind::Granted { token, .. } => {
                    _ = self.held.insert(event.request, token.get())
                }
                EventKind::Ended { .. } => _ = self.held.remove(&event.request),
                EventKind::Queued { .. }
                | EventKind::NoteSet { .. }
                | EventKind::Disconnected
                | EventKind::Reconnected
                | EventKind::Revoked { .. } => {}
            }
        }
        Ok(())
    }
}
