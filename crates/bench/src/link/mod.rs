//! Connections to the cluster and the store. They use the generated gRPC code, not the client
//! library.
//!
//! The client library does more work for each claim, such as renewals and deadline checks. A
//! benchmark through it would measure the library instead of the cluster.
//!
//! Many clients share a connection. Each connection carries one Session stream ([`session`]) or
//! unary calls ([`unary`]). Like the client library, the benchmark connects to the leader.

pub(crate) mod session;
pub(crate) mod store;
pub(crate) mod unary;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::lease::v1::claim::Standing;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::renew_result::Result as Item;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::lease::v1::{
    AcquireRequest, Claim, RenewResponse, SessionRequest, SessionResponse,
};
use leasehold_api::{Problem, duration_from_std, std_from_duration};
use leasehold_net::Channel;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Status, Streaming};

use session::Session;
use unary::Unary;

pub(crate) use crate::locks::{Failed, LockRequest, Locks, Renewed};

use crate::Target;

/// Maximum number of messages that wait to be sent on a connection.
pub(crate) const OUTGOING_MAX: usize = 1_024;
/// Time limit for connecting to a node and receiving its welcome message.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The holder name of all leases.
pub(crate) const HOLDER: &str = "leasehold-bench";

/// There was no answer within the time limit.
pub(crate) const NOT_ANSWERED: Failed = Failed("NOT_ANSWERED");
/// The stream broke before the answer, or there is no stream at the moment.
pub(crate) const BROKEN: Failed = Failed("OUTCOME_UNKNOWN");

impl From<&Status> for Failed {
    fn from(status: &Status) -> Self {
        Self(Problem::from(status).reason())
    }
}

impl LockRequest {
    pub(crate) fn into_wire(self) -> AcquireRequest {
        let Self { resource, request, ttl, wait } = self;
        AcquireRequest {
            resource,
            holder: HOLDER.to_owned(),
            request_id: request,
            ttl: Some(duration_from_std(ttl)),
            wait: (!wait.is_zero()).then(|| duration_from_std(wait)),
            ..Default::default()
        }
    }
}

/// Creates the request ids of one run: 8 random bytes that identify the run, and a counter.
#[derive(Debug)]
pub(crate) struct RequestIds {
    run: u64,
    next: AtomicU64,
}

impl RequestIds {
    pub(crate) fn new(run: u64) -> Self {
        Self { run, next: AtomicU64::new(1) }
    }

    pub(crate) fn next(&self) -> Bytes {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.run.to_be_bytes());
        id[8..].copy_from_slice(&number.to_be_bytes());
        Bytes::copy_from_slice(&id)
    }
}

/// A connection to the cluster, shared by many clients.
#[derive(Clone, Debug)]
pub(crate) enum Link {
    Session(Session),
    Unary(Unary),
}

impl Locks for Link {
    type Held = u64;

    async fn acquire(&self, ask: LockRequest) -> Result<u64, Failed> {
        match self {
            Self::Session(session) => session.acquire(ask).await,
            Self::Unary(unary) => unary.acquire(ask).await,
        }
    }

    async fn renew(&self, tokens: &[u64]) -> Result<Renewed, Failed> {
        let answer = match self {
            Self::Session(session) => session.renew(tokens).await,
            Self::Unary(unary) => unary.renew(tokens).await,
        };
        answer.map(Renewed::from)
    }

    async fn release(&self, resource: &str, token: u64) -> Result<(), Failed> {
        match self {
            Self::Session(session) => session.release(resource, token).await,
            Self::Unary(unary) => unary.release(resource, token).await,
        }
    }
}

impl From<RenewResponse> for Renewed {
    fn from(answer: RenewResponse) -> Self {
        let mut renewed = Self { ok: 0, lost: 0, valid_for: Duration::MAX };
        for item in answer.results {
            let Some(Item::Claim(Claim { standing: Some(Standing::Lease(lease)) })) = item.result
            else {
                renewed.lost += 1;
                continue;
            };
            renewed.ok += 1;
            let valid_for = lease.valid_for.unwrap_or_default();
            let valid_for = std_from_duration("valid_for", &valid_for).unwrap_or_default();
            renewed.valid_for = renewed.valid_for.min(valid_for);
        }
        renewed
    }
}

/// An open Session stream, and the connection it is on.
pub(crate) struct Dialled {
    cluster_id: String,
    pub(crate) channel: Channel,
    pub(crate) outgoing: mpsc::Sender<SessionRequest>,
    pub(crate) incoming: Streaming<SessionResponse>,
}

/// Connects to the leader that the first reachable endpoint names. If the leader is unknown or
/// unreachable, stays with that endpoint.
///
/// # Errors
/// The error of the last endpoint, if none is reachable.
pub(crate) async fn dial_leader(target: &Target) -> Result<Dialled, String> {
    let mut why = "no endpoints".to_owned();
    for endpoint in &target.endpoints {
        match dial(target, endpoint).await {
            Ok((dialled, None)) => return Ok(dialled),
            Ok((dialled, Some(leader))) => {
                return Ok(match dial(target, &leader).await {
                    Ok((leading, _)) if leading.cluster_id == dialled.cluster_id => leading,
                    _ => dialled,
                });
            }
            Err(error) => why = format!("{endpoint}: {error}"),
        }
    }
    Err(why)
}

/// Connects to a node and opens a stream. Also returns the leader's address if another node leads.
async fn dial(target: &Target, address: &str) -> Result<(Dialled, Option<String>), String> {
    let late = |_| "no welcome message in time".to_owned();
    let welcomed = tokio::time::timeout(DIAL_TIMEOUT, async {
        let channel = connect(target, address).await?;
        let (outgoing, requests) = mpsc::channel(OUTGOING_MAX);
        let mut client = LeaseServiceClient::new(channel.clone());
        let answer = client.session(ReceiverStream::new(requests)).await;
        let mut incoming = answer.map_err(|status| status.message().to_owned())?.into_inner();
        let first = incoming.message().await.map_err(|status| status.message().to_owned())?;
        let Some(Message::Welcome(welcome)) = first.and_then(|response| response.message) else {
            return Err("the first message was not a welcome".to_owned());
        };
        let elsewhere = welcome.leader_id != welcome.node_id && !welcome.leader_address.is_empty();
        let leader = elsewhere.then_some(welcome.leader_address);
        Ok((Dialled { channel, outgoing, incoming, cluster_id: welcome.cluster_id }, leader))
    });
    welcomed.await.map_err(late)?
}

/// Opens a connection to `address`: `host:port`, with or without a scheme.
pub(crate) async fn connect(target: &Target, address: &str) -> Result<Channel, String> {
    let bare = address.split_once("://").map_or(address, |(_, bare)| bare);
    let endpoint = Endpoint::from_shared(format!("http://{bare}"));
    let endpoint = endpoint.map_err(|error| error.to_string())?;
    let endpoint = endpoint.connect_timeout(DIAL_TIMEOUT).tcp_nodelay(true);
    let dialled = target.connector.connect(endpoint).await;
    dialled.map_err(|_| "cannot connect".to_owned())
}
