//! Real tokens for tests of the store, and states of the store that no request can cause.

use futures_util::{StreamExt, stream};
use leasehold_api::pb::lease::v1::{GetRequest, Lease, ReleaseRequest};
use leasehold_api::pb::store::v1::WriteRequest;
use leasehold_server::ConfigSources;
use leasehold_store::{Config, Execution, Store};

use super::Cluster;
use super::timing::LONG_TTL;
use super::wire::{self, retry_until_definite};

impl Cluster {
    /// The oldest live lease on a resource, as the first node that answers reports it.
    pub async fn lease_on(&self, resource: &str) -> Option<Lease> {
        let mut nodes = (0..self.nodes.len()).cycle();
        let get = async || {
            let mut client = self.lease_client(nodes.next().expect("there is a node"));
            client.get(GetRequest { resource: resource.into() }).await
        };
        retry_until_definite(get).await.unwrap().into_inner().state.unwrap().lease
    }

    /// Releases the lease on a resource if it has one, and acquires the next.
    pub async fn take_over(&self, resource: &str) -> Lease {
        if let Some(Lease { resource, token, .. }) = self.lease_on(resource).await {
            let request = ReleaseRequest { resource, token, ..Default::default() };
            let release = async || self.lease_client(0).release(request.clone()).await;
            retry_until_definite(release).await.unwrap();
        }
        self.acquire(wire::acquire(resource, "holder", LONG_TTL)).await.unwrap()
    }

    /// The token of a resource's high-water mark.
    pub async fn mark_of(&self, resource: &str) -> u64 {
        let get = async || self.store_client().get(wire::read(resource, "any")).await;
        retry_until_definite(get).await.unwrap().into_inner().mark.unwrap_or_default().token
    }

    /// Restarts the store as a client of these nodes.
    pub async fn connect_store_to(&self, endpoints: &str) {
        assert!(self.store().kill().unwrap());
        self.store().set_variable("LEASEHOLD_ENDPOINTS", endpoints);
        self.store().start().unwrap();
        self.wait_for_store().await;
    }

    /// Raises a high-water mark to a token that need not be real. See [`Self::plant_writes`].
    pub async fn plant_mark(&self, resource: &str, token: u64) {
        let fence = WriteRequest { mutations: vec![], ..wire::write(resource, token, 0, "", "") };
        self.plant_writes([fence]).await;
    }

    /// Stops the store, applies writes without asking the cluster, and starts the store again.
    /// `leasehold.fence` and version 0.1.0 accept tokens in this way.
    pub async fn plant_writes(&self, writes: impl IntoIterator<Item = WriteRequest>) {
        assert!(self.store().kill().unwrap());
        let config = Config::load(&ConfigSources::file(&self.store().config)).unwrap();
        let store = Store::open(&config, Execution::Threads).unwrap();
        let apply = |write: WriteRequest| async {
            store.write(write.try_into().unwrap()).await.unwrap();
        };
        stream::iter(writes).for_each_concurrent(50, apply).await;
        store.stop().await.unwrap();
        drop(store);
        self.store().start().unwrap();
        self.wait_for_store().await;
    }
}
