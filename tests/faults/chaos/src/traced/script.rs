//! Sends requests to a daemon, and checks after a restart that no acknowledged request is lost.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use leasehold_api::duration_from_std;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::lease::v1 as lease;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::store::v1 as store;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use tonic::transport::{Channel, Endpoint};

use crate::Outcome;
use leasehold_testkit::{self as testkit, Daemon};

/// The number of requests. They are sent one after the other, so that each needs its own fsyncs.
const REQUESTS: u64 = 12;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The requests to send, which depend on the kind of daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    Lease,
    Store,
}

/// One attempt of a request, with its result.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) name: String,
    /// Unix time, as in the log of strace.
    pub(crate) sent_at: Duration,
    /// When the response arrived.
    pub(crate) answered_at: Duration,
    pub(crate) acknowledged: bool,
    /// The token of the request's lease, or 0.
    token: u64,
}

impl Script {
    /// Retries each request until it is acknowledged. Returns early if the daemon exits. Starts
    /// the `node` of a store.
    pub(crate) async fn play(
        self,
        address: &str,
        daemon: &Daemon,
        node: Option<&Daemon>,
        timeout: Duration,
    ) -> Outcome<Vec<Attempt>> {
        let channel = Endpoint::from_shared(address.to_owned())?.connect_lazy();
        let deadline = Instant::now() + timeout;
        node.map(Daemon::start).transpose()?;
        let node = node.map(|node| testkit::channel(node.address));
        let mut sent: Vec<Attempt> = Vec::new();
        let mut number = 0;
        while number < REQUESTS {
            if daemon.ended()?.is_some() {
                return Ok(sent);
            }
            if Instant::now() > deadline {
                return Err(format!("{self:?} neither serves nor exits").into());
            }
            let sent_at = SystemTime::now().duration_since(UNIX_EPOCH)?;
            let request = send_request(channel.clone(), node.clone(), number);
            let answer = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
            let answered_at = SystemTime::now().duration_since(UNIX_EPOCH)?;
            let name = format!("request {number}");
            let one =
                |acknowledged, token| Attempt { name, sent_at, answered_at, acknowledged, token };
            match answer {
                Ok(Ok(token)) => {
                    sent.push(one(true, token));
                    number += 1;
                }
                // The daemon is starting or has stopped. Retrying is safe, because the requests are
                // idempotent.
                Ok(Err(_)) | Err(_) => {
                    sent.push(one(false, 0));
                    self.init(&channel, node.as_ref()).await;
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
        Ok(sent)
    }

    /// Asks a restarted daemon for everything that it acknowledged. Returns descriptions of what is
    /// lost.
    pub(crate) async fn read_back(
        self,
        address: &str,
        sent: &[Attempt],
        node: Option<&Daemon>,
        timeout: Duration,
    ) -> Outcome<Vec<String>> {
        let channel = Endpoint::from_shared(address.to_owned())?.connect_lazy();
        let deadline = Instant::now() + timeout;
        let node = node.map(|node| testkit::channel(node.address));
        let kept: Vec<&Attempt> = sent.iter().filter(|one| one.acknowledged).collect();
        loop {
            let asked = async {
                match self {
                    Self::Lease => read_leases(channel.clone(), &kept).await,
                    Self::Store => read_value(channel.clone(), kept.len() as u64).await,
                }
            };
            match tokio::time::timeout(REQUEST_TIMEOUT, asked).await {
                Ok(Ok(lost)) => return Ok(lost),
                Ok(Err(status)) if Instant::now() > deadline => return Err(status.into()),
                Err(_) if Instant::now() > deadline => {
                    return Err("the daemon does not respond".into());
                }
                Ok(Err(_)) | Err(_) => {
                    // Initialises the daemon only if it has acknowledged nothing. Otherwise it must
                    // remember its cluster.
                    if kept.is_empty() {
                        self.init(&channel, node.as_ref()).await;
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
    }

    /// Initialises a single-node cluster or binds the store, if necessary.
    async fn init(self, channel: &Channel, node: Option<&Channel>) {
        let found = async {
            let cluster_id = match (self, node) {
                (Self::Lease, _) => return init_node(channel).await.map(drop),
                (Self::Store, Some(node)) => init_node(node).await?,
                (Self::Store, None) => "absent".into(),
            };
            let adopt = store::AdoptRequest {
                cluster_id,
                first_token: 1,
                database_id: 0,
                is_new_cluster: true,
            };
            StoreAdminServiceClient::new(channel.clone()).adopt(adopt).await.map(drop)
        };
        // Errors are ignored, because the caller retries until the daemon serves.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, found).await;
    }
}

/// Initialises a single-node cluster, if necessary. Returns its id.
async fn init_node(channel: &Channel) -> Result<String, tonic::Status> {
    let mut node = AdminServiceClient::new(channel.clone());
    loop {
        let info = node.node_info(admin::NodeInfoRequest {}).await?.into_inner();
        if !info.cluster_id.is_empty() {
            return Ok(info.cluster_id);
        }
        let members = info.node.into_iter().collect();
        node.init(admin::InitRequest {
            members,
            first_token: 1,
            skip_wait: true,
            ..Default::default()
        })
        .await?;
    }
}

/// Acquires a lease. If the daemon is a store with this `node`, writes under a lease instead, and
/// takes a new one for every fourth write. Returns the lease's token.
async fn send_request(
    channel: Channel,
    node: Option<Channel>,
    number: u64,
) -> Result<u64, tonic::Status> {
    let Some(node) = node else {
        let answer = LeaseServiceClient::new(channel).acquire(acquire(number)).await?;
        return Ok(answer.into_inner().lease.unwrap_or_default().token);
    };
    let mut leases = LeaseServiceClient::new(node);
    if let Some(previous) = (number / 4).checked_sub(1) {
        let request_id = acquire(previous).request_id;
        leases.cancel(lease::CancelRequest { request_id, ..Default::default() }).await?;
    }
    let request = lease::AcquireRequest { resource: "r".into(), ..acquire(number / 4) };
    let lease = leases.acquire(request).await?.into_inner().lease.unwrap_or_default();
    let put = store::Put { key: "k".into(), value: number.to_string().into() };
    let request = store::WriteRequest {
        resource: lease.resource,
        token: lease.token,
        proof: lease.proof,
        sequence: number % 4 + 1,
        mutations: vec![store::Mutation {
            operation: Some(store::mutation::Operation::Put(put)),
            expected_version: None,
        }],
        ..Default::default()
    };
    StoreServiceClient::new(channel).write(request).await?;
    Ok(lease.token)
}

fn acquire(number: u64) -> lease::AcquireRequest {
    lease::AcquireRequest {
        resource: format!("r/{number}"),
        holder: "script".into(),
        request_id: vec![u8::try_from(number + 1).unwrap_or(u8::MAX); 16].into(),
        // Lease time does not advance while the daemon is down, so no lease expires.
        ttl: Some(duration_from_std(Duration::from_secs(600))),
        wait: None,
        ..Default::default()
    }
}

async fn read_leases(channel: Channel, kept: &[&Attempt]) -> Result<Vec<String>, tonic::Status> {
    let mut client = LeaseServiceClient::new(channel);
    let mut lost = Vec::new();
    for (number, one) in kept.iter().enumerate() {
        let request = lease::GetRequest { resource: format!("r/{number}") };
        let state = client.get(request).await?.into_inner().state.unwrap_or_default();
        let token = state.lease.unwrap_or_default().token;
        if token != one.token {
            lost.push(format!("{} had token {} and now has {token}", one.name, one.token));
        }
    }
    let last = kept.iter().map(|one| one.token).max().unwrap_or_default();
    let next = client.acquire(acquire(100)).await?.into_inner().lease.unwrap_or_default().token;
    if next <= last {
        lost.push(format!("token {next} was granted after token {last}"));
    }
    Ok(lost)
}

/// Expects the last acknowledged value or the next one, because the next request may have had an
/// effect.
async fn read_value(channel: Channel, kept: u64) -> Result<Vec<String>, tonic::Status> {
    let mut client = StoreServiceClient::new(channel);
    let request = store::GetRequest { resource: "r".into(), key: "k".into(), ..Default::default() };
    let entry = client.get(request).await?.into_inner().entry;
    let found = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
    let last = kept.checked_sub(1).map(|last| last.to_string());
    let known = found == last || found == Some(kept.to_string());
    Ok(if known {
        Vec::new()
    } else {
        vec![format!("read {found:?}, but {last:?} was acknowledged")]
    })
}
