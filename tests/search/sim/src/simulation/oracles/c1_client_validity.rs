//! C1: while a client considers its lease valid, the cluster does not grant a conflicting lease.
//!
//! At every grant, this oracle checks whether each earlier lease of the resource is still valid by
//! its client's clock. The [history](leasehold_history) cannot show this, because clients learn of
//! a grant only later.

use std::sync::Weak;
use std::time::Duration;

use leasehold_client::LeaseGuard;
use leasehold_raft::AppliedBatch;
use leasehold_types::EventKind;

use super::Oracle;
use crate::simulation::event::SimEvent;

#[derive(Default)]
pub(super) struct ClientValidityOracle {
    leases: Vec<Weak<LeaseGuard>>,
}

impl Oracle for ClientValidityOracle {
    fn name(&self) -> &'static str {
        "C1 client-side validity ends before the lease"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        if let SimEvent::Leased { lease } = sim_event {
            self.leases.push(lease.clone());
        }
        Ok(())
    }

    fn committed(&mut self, _: Duration, batch: &AppliedBatch) -> Result<(), String> {
        for event in &batch.events {
            let EventKind::Granted { token, .. } = event.kind else { continue };
            self.leases.retain(|lease| lease.strong_count() > 0);
            let earlier =
                self.leases.iter().filter_map(Weak::upgrade).filter(|lease| lease.token() < token);
            for lease in earlier.filter(|lease| lease.resource() == event.resource.as_str()) {
                let is_other_slot =
                    lease.slot().zip(event.slot).is_some_and(|(old, new)| old != new);
                if !is_other_slot && lease.check().is_ok() {
                    return Err(format!(
                        "{} was granted {token} while {} was valid for its client: {:?}",
                        event.resource,
                        lease.token(),
                        lease.state()
                    ));
                }
            }
        }
        Ok(())
    }
}
