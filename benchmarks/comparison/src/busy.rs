//! Many clients on one resource of Leasehold's store, through the client library.

use leasehold_bench::locks::{OpError, Write, Writes};
use leasehold_client::{FencedStore, Grant, StoreClient};

use crate::Failure;

/// One of the clients that share a grant. Every second operation is a read with the token.
#[derive(Clone, Debug)]
pub(crate) struct BusyResource {
    data: FencedStore,
    /// Each client has its own key, because writes to one key would refuse each other.
    key: String,
}

impl BusyResource {
    /// Opens connections to the stores in round-robin order. The clients share them evenly.
    pub(crate) fn open(
        stores: &[String],
        connections: usize,
        clients: usize,
        grant: &Grant,
    ) -> Result<Vec<Self>, Failure> {
        let stores = stores.iter().cycle().take(connections).map(|store| StoreClient::new(store));
        let stores = stores.collect::<Result<Vec<_>, _>>()?;
        let clients = (0..clients).zip(stores.iter().cycle());
        clients
            .map(|(at, store)| Ok(Self { data: store.fenced_by(grant)?, key: at.to_string() }))
            .collect()
    }
}

impl Writes for BusyResource {
    async fn write(&self, write: Write<'_>) -> Result<(), OpError> {
        let done = match write.sequence.is_multiple_of(2) {
            true => self.data.get(&self.key).await.map(drop),
            false => self.data.put(&self.key, write.value.clone()).await.map(drop),
        };
        done.map_err(|error| OpError(error.reason()))
    }
}
