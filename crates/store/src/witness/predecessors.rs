//! Retires databases again, after the cluster went back to a time before this one was bound.
//!
//! The cluster has then forgotten which database this one has replaced. That one, or an old copy of
//! this one, would be bound again if it returned. So every database that is not in contact is
//! retired. An additional database that is down at that moment needs `data adopt`.

use std::time::Duration;

use leasehold_api::pb::admin::v1::{StoreCounter, SwapCounterRequest};
use leasehold_client::Error;

use super::Witness;
use super::cluster::Cluster;

/// How long another store gets to correct its counter, beyond the patience for one request.
const CONTACT_WAIT: Duration = Duration::from_secs(1);

/// Retires the databases other than `own_id` whose stores do not correct a wrong floor in time.
pub(super) async fn retire(witness: &Witness, cluster: &Cluster, own_id: u64) -> Result<(), Error> {
    let mut others = cluster.list_counters().await?;
    others.retain(|id, counter| *id != own_id && !counter.is_retired);
    if others.is_empty() {
        return Ok(());
    }
    let swap = |counter_id, from, to| {
        cluster.swap_counter(SwapCounterRequest { counter_id, from: Some(from), to: Some(to) })
    };
    let probed = |counter| StoreCounter { floor: u64::MAX, ..counter };
    for (&id, &counter) in &others {
        swap(id, counter, probed(counter)).await?;
    }
    witness.runtime().sleep(CONTACT_WAIT + witness.patience()).await;
    for (id, counter) in others {
        if swap(id, probed(counter), StoreCounter { is_retired: true, ..probed(counter) }).await? {
            tracing::warn!("retired the database {id:016x}, which this one may have replaced");
        }
    }
    Ok(())
}
