//! `store`: each client sends fenced writes to resources that only it uses. Each write is durable
//! before its answer.
//!
//! Over `session`, the writes are pipelined on WriteStreams. Over `unary`, each is a call. The
//! tokens are real, because each resource is acquired and released once before. The row `write`
//! shows the latency of the writes.

use std::sync::Arc;

use bytes::Bytes;
use leasehold_api::pb::store::v1::mutation::Operation;
use leasehold_api::pb::store::v1::{Mutation, Put, WriteRequest};

use super::renew::{Holder, hold_shares, release_all};
use crate::error::Error;
use crate::figures::{Row, outcome};
use crate::link::store::StoreLink;
use crate::locks::{Failed, Write, Writes};
use crate::run::Run;
use crate::settings::Over;
use crate::time::Clock;

pub(crate) async fn run(run: &Run) -> Result<Vec<Row>, Error> {
    let Some(address) = &run.target.store else {
        let why = "the workload store needs a store; pass --store HOST:PORT".to_owned();
        return Err(Error::Setting { flag: "--store", why });
    };
    let holders = hold_shares(run, &run.links().await?, &Arc::default()).await?;
    let shares: Vec<_> = holders.iter().map(Holder::leases).collect();
    release_all(holders).await;
    Ok(write_over(run, &links(run, address).await?, shares).await)
}

/// Lets client n write to the resources in `shares[n]`, each with its token.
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
                load.figures.record("write", outcome(&written), due, took);
            }
        }
    });
    run.drive(&load, clients).await;
    load.figures.read()
}

async fn links(run: &Run, address: &str) -> Result<Vec<StoreLink>, Error> {
    let mut links = Vec::new();
    for _ in 0..run.settings.connections.min(run.settings.clients) {
        let link = match run.settings.over {
            Over::Session => StoreLink::stream(&run.target, address, run.settings.timeout).await,
            Over::Unary => StoreLink::unary(&run.target, address, run.settings.timeout).await,
        };
        links.push(link.map_err(Error::Unavailable)?);
    }
    Ok(links)
}

impl Writes for StoreLink {
    async fn write(&self, write: Write<'_>) -> Result<(), Failed> {
        let Write { resource, token, sequence, value } = write;
        let put = Operation::Put(Put { key: "value".to_owned(), value: value.clone() });
        self.send(WriteRequest {
            resource: resource.to_owned(),
            token,
            sequence,
            mutations: vec![Mutation { operation: Some(put), expected_version: None }],
            cluster_id: String::new(),
            proof: Bytes::new(),
            database_id: 0,
        })
        .await
    }
}
