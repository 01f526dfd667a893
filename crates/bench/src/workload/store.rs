//! `store`: each client sends fenced writes to resources that only it uses. Each write is durable
//! before its response.
//!
//! With `--over library` or `session`, the client library pipelines the writes on WriteStreams.
//! With `--over unary`, each write is a separate call, as from a program without the library. The
//! tokens are real, because each resource is acquired and released once before the run. The `write`
//! row shows the latency of the writes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::store::v1::mutation::Operation;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::pb::store::v1::{self as pb, Put, WriteRequest};
use leasehold_client::internal::Channel;
use leasehold_client::types::FencingToken;
use leasehold_client::{ClientConfig, Mutation, StoreClient};

use super::renew::{Holder, acquire_all, release_all};
use crate::error::Error;
use crate::link::dial::connect;
use crate::link::wire::NOT_ANSWERED;
use crate::locks::{OpError, Write, Writes};
use crate::recorder::{Row, outcome};
use crate::run::Run;
use crate::settings::Transport;
use crate::time::Clock;

const KEY: &str = "value";

/// A connection to the store, shared by many clients.
#[derive(Clone, Debug)]
enum StoreLink {
    Library(StoreClient),
    Unary(StoreServiceClient<Channel>, Duration),
}

pub(crate) async fn run(run: &Run) -> Result<Vec<Row>, Error> {
    let Some(address) = &run.target.store else {
        let why = "the `store` workload needs a store; pass --store HOST:PORT".to_owned();
        return Err(Error::Setting { flag: "--store", why });
    };
    let holders = acquire_all(run, &run.links().await?, &Arc::default()).await?;
    let shares: Vec<_> = holders.iter().map(Holder::leases).collect();
    release_all(holders).await;
    Ok(write_over(run, &links(run, address).await?, shares).await)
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

async fn links(run: &Run, address: &str) -> Result<Vec<StoreLink>, Error> {
    let unavailable = |why: String| Error::Unavailable(format!("{address}: {why}"));
    let mut links = Vec::new();
    for _ in 0..run.settings.connections.min(run.settings.clients) {
        // Connect even when the library is used, to fail fast if the store is down.
        let channel = connect(&run.target, address).await.map_err(unavailable)?;
        links.push(match run.settings.over {
            Transport::Unary | Transport::Http => {
                StoreLink::Unary(StoreServiceClient::new(channel), run.settings.timeout)
            }
            Transport::Session | Transport::Library => {
                let store = StoreClient::with_config(ClientConfig {
                    endpoints: vec![address.to_owned()],
                    cluster_id: String::new(),
                    request_timeout: run.settings.timeout,
                    connector: run.target.connector.clone(),
                    ..ClientConfig::default()
                });
                StoreLink::Library(store.map_err(|bad| unavailable(bad.to_string()))?)
            }
        });
    }
    Ok(links)
}

impl Writes for StoreLink {
    async fn write(&self, write: Write<'_>) -> Result<(), OpError> {
        let Write { resource, token, sequence, value } = write;
        match self {
            Self::Library(store) => {
                let token = FencingToken::new(token).expect("a lease has a token");
                let put = vec![Mutation::put(KEY, value.clone())];
                let written = store.write_with(resource, token, sequence, put).await;
                written.map(drop).map_err(|error| OpError(error.reason()))
            }
            Self::Unary(store, timeout) => {
                let put = Operation::Put(Put { key: KEY.to_owned(), value: value.clone() });
                let mutations = vec![pb::Mutation { operation: Some(put), expected_version: None }];
                let (mut store, resource) = (store.clone(), resource.to_owned());
                let write =
                    WriteRequest { resource, token, sequence, mutations, ..Default::default() };
                let written = tokio::time::timeout(*timeout, store.write(write)).await;
                written.or(Err(NOT_ANSWERED))?.map(drop).map_err(|status| OpError::from(&status))
            }
        }
    }
}
