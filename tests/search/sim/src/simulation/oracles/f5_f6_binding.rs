//! F5 and F6: a healthy store stays bound, and an old copy accepts no token until it is adopted.

use std::time::Duration;

use super::Oracle;
use super::f1_f3_fence::Call;
use crate::simulation::event::{SimEvent, StoreSummary};
use crate::simulation::network::Host;

#[derive(Default)]
pub(super) struct HealthyStoreOracle {
    /// Whether the store went back or was cloned, and has not settled since.
    is_suspect: bool,
}

impl Oracle for HealthyStoreOracle {
    fn name(&self) -> &'static str {
        "F5 a healthy store stays bound"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        match sim_event {
            SimEvent::StoreWentBack | SimEvent::StoreCloned => self.is_suspect = true,
            SimEvent::StoreSettled => self.is_suspect = false,
            SimEvent::StoreState { host: Host::Store, state }
                if !state.is_bound && !self.is_suspect =>
            {
                return Err(format!("the store is unbound: {state:?}"));
            }
            _ => {}
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct OldCopyOracle {
    last: Option<StoreSummary>,
    went_back_at: Duration,
    /// The last status before the store went back, if the cluster can know that it did.
    lost: Option<StoreSummary>,
}

impl Oracle for OldCopyOracle {
    fn name(&self) -> &'static str {
        "F6 an old copy accepts no token"
    }

    fn observe(&mut self, at: Duration, sim_event: &SimEvent) -> Result<(), String> {
        match sim_event {
            SimEvent::StoreWentBack => self.went_back_at = at,
            SimEvent::StoreState { host: Host::Store, state } => {
                // A store begins a step only when the one before is published.
                let is_newer = |last: &StoreSummary| {
                    last.counter_id != state.counter_id || last.count >= state.count + 2
                };
                let last = self.last.replace(*state);
                if !self.went_back_at.is_zero() {
                    self.lost = self.lost.or(last.filter(is_newer));
                }
            }
            SimEvent::Adopting | SimEvent::StoreSettled => {
                (self.went_back_at, self.lost) = (Duration::ZERO, None);
            }
            _ => {}
        }
        let accepted = Call::of(sim_event).filter(|it| it.is_accepted);
        match accepted.filter(|it| it.invoked > self.went_back_at).zip(self.lost) {
            Some((Call { resource, token, .. }, lost)) => {
                Err(format!("{resource} accepted {token} at {:?}, after {lost:?}", self.last))
            }
            None => Ok(()),
        }
    }
}
