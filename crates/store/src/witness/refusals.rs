//! Reports refused tokens to the cluster, which revokes the leases that are still live.
//!
//! After a restore, `leasehold lock` would otherwise renew a lease for ever whose program can never
//! write again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_api::pb::admin::v1::RefusedToken;
use leasehold_types::{CheckedStoreGet, ResourceName, Source, StoreRefusal};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{BATCH_MAX, Witness};
use crate::engine::{AnyError, Lookup};

/// The pause between two reports, so that a flood of late writes does not reach the cluster.
const PAUSE: Duration = Duration::from_millis(200);

/// The refusals that are not reported yet.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// By name and token: the floor that has refused it, or 0.
    floors: Mutex<BTreeMap<(ResourceName, u64), u64>>,
    added: Notify,
}

impl Refusals {
    /// Keeps a refusal if it is for good. One that does not fit is reported when it is repeated.
    pub(super) fn add(&self, resource: &ResourceName, problem: &Problem) {
        let (token, floor) = match *problem {
            Problem::Store(StoreRefusal::BelowFloor { token, floor }) => (token, floor),
            Problem::Store(StoreRefusal::StaleToken { token, mark_token, .. })
                if mark_token > token =>
            {
                (token, 0)
            }
            _ => return,
        };
        let mut floors = self.floors.lock();
        if floors.len() < BATCH_MAX {
            floors.insert((resource.clone(), token), floor);
            self.added.notify_one();
        }
    }
}

pub(super) async fn run(witness: &Witness) {
    loop {
        witness.refusals.added.notified().await;
        if let Err(error) = report(witness).await {
            tracing::debug!(%error, "refused tokens were not reported to the cluster");
        }
        witness.runtime().sleep(PAUSE).await;
    }
}

async fn report(witness: &Witness) -> Result<(), AnyError> {
    let (floors, mut refusals) = (std::mem::take(&mut *witness.refusals.floors.lock()), Vec::new());
    for ((resource, token), floor) in floors {
        let fenced_as = resource.to_string();
        // A read of any key returns the mark.
        let get = CheckedStoreGet { resource, key: "mark".into(), token: None, cluster_id: None };
        if let Lookup::Page(page) =
            witness.store.engine.read(Source::NODE, Arc::new(get.into())).await?
        {
            let smallest_accepted = floor.max(page.mark.to_parts().0);
            refusals.push(RefusedToken { fenced_as, token, smallest_accepted });
        }
    }
    if !refusals.is_empty() {
        witness.run().await?.cluster.report(refusals).await?;
    }
    Ok(())
}
