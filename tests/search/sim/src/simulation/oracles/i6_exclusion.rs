//! I6: at each point of the log, no two leases of a resource conflict.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, RequestId, ResourceName};

use super::Oracle;
use leasehold_history::kinds::Lease;
use leasehold_history::record::ClaimOptions;

#[derive(Default)]
pub(super) struct MutualExclusionOracle {
    held: BTreeMap<ResourceName, BTreeMap<RequestId, Lease>>,
}

impl Oracle for MutualExclusionOracle {
    fn name(&self) -> &'static str {
        "I6 exclusion"
    }

    fn committed(&mut self, _: Duration, batch: &AppliedBatch) -> Result<(), String> {
        for event in &batch.events {
            let resource = &event.resource;
            let held = self.held.entry(resource.clone()).or_default();
            let terms = ClaimOptions::of(event.lease_kind, event.slot);
            match event.kind {
                EventKind::Granted { token, .. } => {
                    let lease = Lease { token: token.into(), terms };
                    if let Some(misfit) = lease.conflict(held.values().copied()) {
                        return Err(format!("{resource}: {misfit}"));
                    }
                    held.insert(event.request, lease);
                }
                EventKind::Ended { token: Some(token), .. } => {
                    if held.remove(&event.request) != Some(Lease { token: token.into(), terms }) {
                        return Err(format!("{token} ended on {resource} without holding it"));
                    }
                }
                EventKind::Ended { token: None, .. }
                | EventKind::Queued { .. }
                | EventKind::NoteSet { .. }
                | EventKind::Disconnected
                | EventKind::Reconnected
                | EventKind::Revoked { .. } => {}
            }
        }
        Ok(())
    }
}
