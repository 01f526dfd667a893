//! Many clients on one resource of Leasehold's store, through the client library.

use leasehold_bench::locks::{OpError, Write, Writes};
use leasehold_client::types::FencingToken;
use leasehold_client::{Mutation, StoreClient};

use crate::Failure;

const KEYS: u64 = 5;

/// A connection to one store. Every second operation of a client is a read with its token.
#[derive(Clone, Debug)]
pub(crate) struct BusyResource(StoreClient);

impl BusyResource {
    /// Opens connections to the stores in round-robin order.
    pub(crate) fn open(stores: &[String], connections: usize) -> Result<Vec<Self>, Failure> {
        let stores = stores.iter().cycle().take(connections);
        stores.map(|store| Ok(Self(StoreClient::new(store)?))).collect()
    }
}

impl Writes for BusyResource {
    async fn write(&self, write: Write<'_>) -> Result<(), OpError> {
        let Write { resource, token, sequence, value } = write;
        let token = FencingToken::new(token).expect("no token is 0");
        let key = (sequence % KEYS).to_string();
        let put = vec![Mutation::put(&key, value.clone())];
        let done = match sequence.is_multiple_of(2) {
            true => self.0.get(resource, &key, Some(token)).await.map(drop),
            // Writes have no sequence number, because the clients share one token.
            false => self.0.write_with(resource, token, 0, put).await.map(drop),
        };
        done.map_err(|error| OpError(error.reason()))
    }
}
