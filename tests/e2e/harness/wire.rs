//! Builds messages of the public protocol and reads responses, as a generated client in another
//! language does.

use std::time::Duration;

use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::{AcquireRequest, Lease, StatusResponse};
use leasehold_api::pb::store::v1 as store;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::{Failure, duration_from_std};
use tonic::{Code, Status};

pub use leasehold_testkit::channel;

pub type LeaseClient = LeaseServiceClient<tonic::transport::Channel>;

/// The status of a node. `None` if the node does not answer within five seconds.
pub async fn status(address: &str) -> Option<StatusResponse> {
    leasehold_testkit::status(channel(address), Duration::from_secs(5)).await
}

pub async fn store_status(address: &str) -> Option<store::StatusResponse> {
    let mut client = StoreServiceClient::new(channel(address));
    let call = client.status(store::StatusRequest::default());
    let answer = tokio::time::timeout(Duration::from_secs(1), call).await.ok()?;
    Some(answer.ok()?.into_inner())
}

pub fn request_id() -> bytes::Bytes {
    let mut id = [0; 16];
    getrandom::fill(&mut id).expect("the system has randomness");
    id.to_vec().into()
}

/// An acquire with a new request id that does not wait.
pub fn acquire(resource: &str, holder: &str, ttl: Duration) -> AcquireRequest {
    AcquireRequest {
        resource: resource.into(),
        holder: holder.into(),
        request_id: request_id(),
        ttl: Some(duration_from_std(ttl)),
        wait: None,
        ..Default::default()
    }
}

/// As [`acquire`], but waits up to `wait`.
pub fn acquire_waiting(
    resource: &str,
    holder: &str,
    ttl: Duration,
    wait: Duration,
) -> AcquireRequest {
    AcquireRequest { wait: Some(duration_from_std(wait)), ..acquire(resource, holder, ttl) }
}

/// Sends an acquire to one node after another until a response is definite. Each retry has the same
/// request id.
pub async fn acquire_with_failover(
    clients: Vec<LeaseClient>,
    request: AcquireRequest,
) -> Result<Lease, Status> {
    let mut in_turn = clients.into_iter().cycle();
    let answer = retry_until_definite(async || {
        let mut client = in_turn.next().expect("there is a client");
        let call = tokio::time::timeout(Duration::from_secs(5), client.acquire(request.clone()));
        call.await.unwrap_or_else(|_| Err(Status::unavailable("no answer")))
    });
    Ok(answer.await?.into_inner().lease.expect("OK means a lease"))
}

/// Retries a call until it succeeds or is refused, because a busy machine causes faults.
pub async fn retry_until_definite<T>(
    mut call: impl AsyncFnMut() -> Result<T, Status>,
) -> Result<T, Status> {
    let deadline = tokio::time::Instant::now() + super::TIMEOUT;
    loop {
        match call().await {
            Err(status) if !is_definite(&status) => {
                assert!(tokio::time::Instant::now() < deadline, "no definite answer: {status:?}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            answer => return answer,
        }
    }
}

fn is_definite(status: &Status) -> bool {
    Failure::from_status(status).is_some()
        && !matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Internal)
        && reason(status) != "QUEUE_FULL"
}

/// The reason of a Leasehold error (`ErrorInfo.reason`). Empty if the status does not come from
/// Leasehold.
pub fn reason(status: &Status) -> String {
    Failure::from_status(status).map(|failure| failure.reason).unwrap_or_default()
}

pub fn write(
    resource: &str,
    token: u64,
    sequence: u64,
    key: &str,
    value: &str,
) -> store::WriteRequest {
    let put = store::Put { key: key.into(), value: value.as_bytes().to_vec().into() };
    let mutation = store::Mutation {
        operation: Some(store::mutation::Operation::Put(put)),
        expected_version: None,
    };
    store::WriteRequest {
        resource: resource.into(),
        token,
        sequence,
        mutations: vec![mutation],
        cluster_id: String::new(),
        proof: Default::default(),
        database_id: 0,
        unchanged_since: None,
    }
}

/// As [`write`], with the token and the proof of a lease.
pub fn write_under(lease: &Lease, sequence: u64, key: &str, value: &str) -> store::WriteRequest {
    let request = write(&lease.resource, lease.token, sequence, key, value);
    store::WriteRequest { proof: lease.proof.clone(), ..request }
}

pub fn read(resource: &str, key: &str) -> store::GetRequest {
    store::GetRequest { resource: resource.into(), key: key.into(), ..Default::default() }
}
