//! Plain gRPC calls, without the client library.

use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Problem, duration_from_std};
use leasehold_types::Fault;
use tonic::Status;

/// A ttl that outlasts the time that a node needs to replace a dead connection.
pub(crate) const TTL: Duration = Duration::from_secs(10);

/// A request for `resource` with this request id.
pub(crate) fn acquire(resource: &str, id: u128, wait: Duration) -> pb::AcquireRequest {
    pb::AcquireRequest {
        resource: resource.to_owned(),
        holder: "plain".to_owned(),
        request_id: id.to_be_bytes().to_vec().into(),
        ttl: Some(duration_from_std(TTL)),
        wait: Some(duration_from_std(wait)),
        ..Default::default()
    }
}

/// The token of the granted lease.
pub(crate) fn token(answer: pb::AcquireResponse) -> u64 {
    answer.lease.expect("a lease").token
}

/// The fault that a status reports. Panics if the response was definite.
pub(crate) fn fault(status: &Status) -> Fault {
    match Problem::from(status) {
        Problem::Fault(fault) => fault,
        definite => panic!("a definite answer: {definite}"),
    }
}
