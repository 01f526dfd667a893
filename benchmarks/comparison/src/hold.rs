//! Holds many locks in etcd or ZooKeeper until the process is killed, like `leasehold bench hold`.
//!
//! Each client sends its heartbeats on its own connection, after each third of the ttl.

use std::future::pending;
use std::time::Duration;

use clap::{Args, ValueEnum};
use etcd_client::{Client, PutOptions};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use leasehold_bench::locks::{LockRequest, Locks};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until};
use tonic::Request;
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use crate::Failure;
use crate::zookeeper::{SESSION_TIMEOUT as TTL, ZooKeeper};

/// Limits how many clients acquire their locks concurrently. With a thousand, etcd fails
/// keep-alives.
static WRITERS: Semaphore = Semaphore::const_new(64);

#[derive(Debug, Args)]
pub(crate) struct HoldArgs {
    #[arg(value_enum)]
    way: HoldMode,
    /// The address of the leader
    endpoint: String,
    /// Number of clients
    clients: u32,
    /// Number of locks of each client
    locks: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum HoldMode {
    /// etcd, with a lease for each lock
    EtcdSeparate,
    /// etcd, with a lease for each client
    EtcdShared,
    /// ZooKeeper, with a session for each client
    Zookeeper,
}

pub(crate) async fn hold(args: &HoldArgs) -> Result<(), Failure> {
    match args.way {
        HoldMode::EtcdSeparate | HoldMode::EtcdShared => hold_in_etcd(args).await,
        HoldMode::Zookeeper => hold_in_zookeeper(args).await,
    }
}

async fn hold_in_zookeeper(args: &HoldArgs) -> Result<(), Failure> {
    let endpoints = std::slice::from_ref(&args.endpoint);
    let sessions = ZooKeeper::open(endpoints, args.clients as usize).await?;
    let clients = sessions.iter().enumerate().map(async |(client, session)| {
        for lock in 0..args.locks {
            let (resource, request) = (format!("{client}/{lock}"), bytes::Bytes::new());
            let request = LockRequest { resource, request, ttl: TTL, wait: Duration::ZERO };
            session.acquire(request).await.map_err(|failed| failed.0)?;
        }
        Ok::<_, Failure>(())
    });
    try_join_all(clients).await?;
    pending().await
}

async fn hold_in_etcd(args: &HoldArgs) -> Result<(), Failure> {
    let etcd = Client::connect([&args.endpoint], None).await?;
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..args.clients {
        let (granted, leases) = watch::channel(Vec::new());
        let first = Instant::now() + TTL / 3 * client / args.clients;
        clients.spawn(keep_alive(format!("http://{}", args.endpoint), leases, first));
        let (mut etcd, way, locks) = (etcd.clone(), args.way, args.locks);
        clients.spawn(async move {
            let _turn = WRITERS.acquire().await?;
            let mut lease = 0;
            for lock in 0..locks {
                if lock == 0 || way == HoldMode::EtcdSeparate {
                    lease = etcd.lease_grant(TTL.as_secs().try_into()?, None).await?.id();
                    granted.send_modify(|leases| leases.push(lease));
                }
                let options = PutOptions::new().with_lease(lease);
                etcd.put(format!("leasehold-bench/{client}/{lock}"), "", Some(options)).await?;
            }
            Ok(())
        });
    }
    while let Some(outcome) = clients.join_next().await {
        outcome??;
    }
    Ok(())
}

/// Renews all leases on one stream, as etcd's client for Go does. The crate `etcd-client` would
/// open a stream for each lease, which costs the server more.
async fn keep_alive(
    url: String,
    leases: watch::Receiver<Vec<i64>>,
    first: Instant,
) -> Result<(), Failure> {
    let ticks = stream::iter(0..).then(move |tick: u32| sleep_until(first + TTL / 3 * tick));
    let requests = ticks.flat_map(move |()| stream::iter(leases.borrow().clone())).boxed();
    let mut grpc = Grpc::new(Endpoint::from_shared(url)?.connect().await?);
    grpc.ready().await?;
    let path = "/etcdserverpb.Lease/LeaseKeepAlive".parse()?;
    // prost encodes an `i64` as a message with the field 1, which is a LeaseKeepAliveRequest.
    let codec = ProstCodec::<i64, ()>::default();
    let mut answers = grpc.streaming(Request::new(requests), path, codec).await?.into_inner();
    while answers.message().await?.is_some() {}
    Err("etcd has closed a LeaseKeepAlive stream".into())
}
