//! Determines which database a store client uses. Two databases have two high-water marks, so one
//! of them could accept a stale token.
//!
//! With several stores, each request carries the id of the database. The client takes a new id, as
//! after a restore, only if every store reports it.

use std::sync::atomic::{AtomicU64, Ordering};

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_types::{Fault, StoreRefusal};
use tokio::time::Instant;

use crate::error::Error;
use crate::transport::channels::{Link, known_addresses};
use crate::transport::retry::Retrier;

/// The id that all stores have reported, or 0.
#[derive(Debug, Default)]
pub(super) struct Database(AtomicU64);

impl Database {
    /// The id to send with each request, or 0 if there is only one store. The first call checks
    /// that all reachable stores have the same database.
    pub(super) async fn id(&self, retrier: &Retrier, deadline: Instant) -> Result<u64, Error> {
        let known = self.0.load(Ordering::Relaxed);
        if known != 0 || !retrier.has_several_addresses().await? {
            return Ok(known);
        }
        let mut found = retrier.broadcast(ask).await;
        if found.is_empty() {
            // The stores may just be slow. This call measures the round trip, which sets the next
            // timeout.
            found.push(
                retrier.call_within(retrier.left_until(deadline), None, ask, |_| true).await?,
            );
            found.extend(retrier.broadcast(ask).await);
        }
        let id = common_id(&found)?;
        Ok(self.0.compare_exchange(0, id, Ordering::Relaxed, Ordering::Relaxed).err().unwrap_or(id))
    }

    /// Handles the refusal of the id `refused`. Returns the id for a retry.
    pub(super) async fn follow(&self, retrier: &Retrier, refused: u64) -> Result<u64, Error> {
        let found = retrier.broadcast(ask).await;
        let all = known_addresses(&*retrier.config.connector, &retrier.config.endpoints).len();
        let id = common_id(&found)?;
        if found.len() < all {
            let why = format!(
                "a store has a new database, and {} of {all} stores do not respond; if it was \
                 restored, start them, or remove their addresses",
                all - found.len()
            );
            return Err(Fault::Unreachable { why }.into());
        }
        if self.0.swap(id, Ordering::Relaxed) == refused && id != refused {
            tracing::warn!("all stores have a new database, so the client switches to it");
        }
        Ok(id)
    }
}

async fn ask(link: Link) -> Result<u64, Error> {
    let request = pb::StatusRequest { only_database_id: true };
    Ok(StoreServiceClient::new(link.channel).status(request).await?.into_inner().database_id)
}

fn common_id(found: &[u64]) -> Result<u64, StoreRefusal> {
    let id = found.first().copied().unwrap_or(0);
    found.iter().all(|other| *other == id).then_some(id).ok_or(StoreRefusal::WrongDatabase)
}
