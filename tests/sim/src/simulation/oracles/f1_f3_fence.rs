//! F1 and F3 across prunes: a token that the store has refused stays refused, and the store never
//! refuses the token of a held lease. The history checker covers accepted tokens and F2.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_history::record::{Outcome, Record};
use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, RequestId};

use super::Oracle;
use crate::simulation::event::SimEvent;

/// A call with a token, as its client has recorded it.
struct Call<'a> {
    resource: &'a str,
    token: u64,
    invoked: Duration,
    is_accepted: bool,
    is_too_old: bool,
}

impl<'a> Call<'a> {
    fn of(sim_event: &'a SimEvent) -> Option<Self> {
        let SimEvent::Recorded { record, .. } = sim_event else { return None };
        match record {
            Record::Read(it) => {
                Some(Self::new(&it.resource, it.token?.get(), it.invoked_ns, &it.outcome))
            }
            Record::Write(it) => {
                Some(Self::new(&it.resource, it.token.get(), it.invoked_ns, &it.outcome))
            }
            _ => None,
        }
    }

    fn new<T>(resource: &'a str, token: u64, invoked_ns: u64, outcome: &Outcome<T>) -> Self {
        let is_too_old = outcome.refuses("STALE_TOKEN") || outcome.refuses("BELOW_FLOOR");
        let (invoked, is_accepted) = (Duration::from_nanos(invoked_ns), outcome.ok().is_some());
        Self { resource, token, invoked, is_accepted, is_too_old }
    }
}

/// For each resource, the refused tokens with the time of their first refusal.
#[derive(Default)]
pub(super) struct StaleTokenOracle(BTreeMap<String, BTreeMap<u64, Duration>>);

impl Oracle for StaleTokenOracle {
    fn name(&self) -> &'static str {
        "F1 a refused token stays refused"
    }

    fn observe(&mut self, at: Duration, sim_event: &SimEvent) -> Result<(), String> {
        let Some(Call { resource, token, invoked, is_accepted, is_too_old }) = Call::of(sim_event)
        else {
            return Ok(());
        };
        let refused = self.0.entry(resource.to_owned()).or_default();
        if is_too_old {
            refused.entry(token).or_insert(at);
        }
        match refused.range(token..).find(|(_, at)| is_accepted && **at < invoked) {
            Some((other, at)) => {
                Err(format!("{resource} accepted {token}, but refused {other} at {at:?}"))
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
}

impl Oracle for HeldTokenOracle {
    fn name(&self) -> &'static str {
        "F3 the store accepts every held lease"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        if let SimEvent::RaisingFloor { floor } = sim_event {
            self.floor = self.floor.max(*floor);
        }
        let is_held = |token| token >= self.floor && self.held.values().any(|held| *held == token);
        match Call::of(sim_event).filter(|it| it.is_too_old && is_held(it.token)) {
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
