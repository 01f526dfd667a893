//! `store`: each client sends fenced writes to resources that only it uses. Each write is durable
//! before its response.
//!
//! With `--over library` or `session`, the client library pipelines the writes on WriteStreams.
//! With `--over unary`, each write is a separate call, as from a program without the library. Each
//! write has the token and the proof of a lease, which the client library holds during the run. The
//! `write` row shows the latency of the writes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::store::v1::mutation::Operation;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::pb::store::v1::{self as pb, Put, WriteRequest};
use leasehold_api::proof_to_wire;
use leasehold_client::internal::Channel;
use leasehold_client::{ClientConfig, Grant, LeaseGuard, Mutation, StoreClient};

use crate::error::Error;
use crate::link::dial::connect;
use crate::link::wire::NOT_ANSWERED;
use crate::locks::{Locks, OpError, Write, Writes};
use crate::recorder::{Row, outcome};
use crate::run::{Run, in_parallel};
use crate::settings::Transport;
use crate::time::Clock;

const KEY: &str = "value";

/// A connection to the store, shared by many clients.
#[derive(Clone, Debug)]
struct StoreLink {
    connection: Connection,
    /// The grant of each resource.
    grants: Arc<HashMap<String, Grant>>,
}

#[derive(Clone, Debug)]
enum Connection {
    Library(StoreClient),
    Unary(StoreServiceClient<Channel>, Duration),
}

pub(crate) async fn run(run: &Run) -> Result<Vec<Row>, Error> {
    let Some(address) = &run.target.store else {
        let why = "the `store` workload needs a store; pass --store HOST:PORT".to_owned();
        return Err(Error::Setting { flag: "--store", why });
    };
    let clients = run.library_clients().await?;
    let leases = acquire_shares(run, &clients).await?;
    let grants = leases.iter().flatten().map(|lease| (lease.resource().to_owned(), lease.grant()));
    let links = links(run, address, Arc::new(grants.collect())).await?;
    let tokens = |share: &Vec<Arc<LeaseGuard>>| {
        share.iter().map(|lease| (lease.resource().to_owned(), lease.token().get())).collect()
    };
    let rows = write_over(run, &links, leases.iter().map(tokens).collect()).await;
    let releasing = run.clients(&clients).zip(leases).map(|(client, share)| async move {
        for lease in share {
            // The remaining leases are released in the background, or expire.
            if Locks::release(&client.link, "", lease).await.is_err() {
                return;
            }
        }
    });
    in_parallel(releasing).await;
    Ok(rows)
}

/// Lets each client acquire its resources. Fails if a client gets none.
async fn acquire_shares(
    run: &Run,
    clients: &[leasehold_client::Client],
) -> Result<Vec<Vec<Arc<LeaseGuard>>>, Error> {
    let acquiring = run.clients(clients).enumerate().map(|(at, client)| {
        let resources = run.resources_of_client(at);
        async move {
            let mut share = Vec::new();
            for resource in resources {
                share.extend(client.acquire(&resource, Duration::ZERO).await);
            }
            share
        }
    });
    let shares = in_parallel(acquiring).await;
    if shares.iter().any(Vec::is_empty) {
        return Err(Error::Unavailable("store: a client could not acquire any lease".to_owned()));
    }
    Ok(shares)
}

/// Makes client n write to the resources in `shares[n]`, each with its token.
pub(crate) async fn write_over<W: Writes>(
    run: &Run,
    links: &[W],
    shares: Vec<Vec<(String, u64)>>,
) -> Vec<Row> {
    let value = Bytes::from(vec![b'v'; run.settings.value_bytes]);
    let load = run.load("write", run.window());
    let clients = shares.into_iter().zip(links.iter().cycle().cloned()).map(|(share, link)| {
        let (load, clock, value) = (Arc::clone(&load), run.clock.clone(), value.clone());
        async move {
            for (number, (resource, token)) in (0..).zip(share.iter().cycle()) {
                let Some(due) = load.next(1).await else { break };
                let sequence = number / share.len() as u64 + 1;
                let write = Write { resource, token: *token, sequence, value: &value };
                let written = link.write(write).await;
                let took = clock.now().saturating_sub(due);
                load.recorder.record("write", outcome(&written), due, took);
            }
        }
    });
    run.drive(&load, clients).await;
    load.recorder.read()
}

async fn links(
    run: &Run,
    address: &str,
    grants: Arc<HashMap<String, Grant>>,
) -> Result<Vec<StoreLink>, Error> {
    let unavailable = |why: String| Error::Unavailable(format!("{address}: {why}"));
    let cluster_id = grants.values().next().map(|it| it.cluster_id.clone()).unwrap_or_default();
    let mut links = Vec::new();
    for _ in 0..run.settings.connections.min(run.settings.clients) {
        // Connect even when the library is used, to fail fast if the store is down.
        let channel = connect(&run.target, address).await.map_err(unavailable)?;
        let connection = match run.settings.over {
            Transport::Unary | Transport::Http => {
                Connection::Unary(StoreServiceClient::new(channel), run.settings.timeout)
            }
            Transport::Session | Transport::Library => {
                let store = StoreClient::with_config(ClientConfig {
                    endpoints: vec![address.to_owned()],
                    cluster_id: cluster_id.clone(),
                    request_timeout: run.settings.timeout,
                    connector: run.target.connector.clone(),
                    ..ClientConfig::default()
                });
                Connection::Library(store.map_err(|bad| unavailable(bad.to_string()))?)
            }
        };
        links.push(StoreLink { connection, grants: Arc::clone(&grants) });
    }
    Ok(links)
}

impl Writes for StoreLink {
    async fn write(&self, write: Write<'_>) -> Result<(), OpError> {
        let Write { resource, token, sequence, value } = write;
        let grant = &self.grants[resource];
        match &self.connection {
            Connection::Library(store) => {
                let store = store.with_proof(grant.proof);
                let put = vec![Mutation::put(KEY, value.clone())];
                let written = store.write_with(resource, grant.token, sequence, put).await;
                written.map(drop).map_err(|error| OpError(error.reason()))
            }
            Connection::Unary(store, timeout) => {
                let put = Operation::Put(Put { key: KEY.to_owned(), value: value.clone() });
                let mutations = vec![pb::Mutation { operation: Some(put), expected_version: None }];
                let (mut store, resource) = (store.clone(), resource.to_owned());
                let write = WriteRequest {
                    resource,
                    token,
                    sequence,
                    mutations,
                    cluster_id: grant.cluster_id.clone(),
                    proof: grant.proof.map(proof_to_wire).unwrap_or_default(),
                    ..Default::default()
                };
                let written = tokio::time::timeout(*timeout, store.write(write)).await;
                written.or(Err(NOT_ANSWERED))?.map(drop).map_err(|status| OpError::from(&status))
            }
        }
    }
}
