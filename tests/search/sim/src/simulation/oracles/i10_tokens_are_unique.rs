//! I10: no token is issued twice, even after the cluster went back.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_raft::Change;
use leasehold_types::{EventKind, FencingToken, LeaseKind, RequestId, ResourceName};

use super::Oracle;
use crate::simulation::event::SimEvent;

/// The resource and the claim of each token. A shared token has no single claim.
#[derive(Default)]
pub(super) struct UniqueTokenOracle(BTreeMap<FencingToken, (ResourceName, Option<RequestId>)>);

impl Oracle for UniqueTokenOracle {
    fn name(&self) -> &'static str {
        "I10 no token is issued twice"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        let SimEvent::Applied { change: Change::Batch(batch), .. } = sim_event else {
            return Ok(());
        };
        for event in &batch.events {
            let EventKind::Granted { token, .. } = event.kind else { continue };
            let claim = (event.lease_kind != LeaseKind::Shared).then_some(event.request);
            let grant = (event.resource.clone(), claim);
            let first = self.0.entry(token).or_insert_with(|| grant.clone());
            if *first != grant {
                return Err(format!("token {token} was issued for {first:?}, and for {grant:?}"));
            }
        }
        Ok(())
    }
}
