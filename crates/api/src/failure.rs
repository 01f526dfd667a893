//! The wire format of a [`Problem`]: a gRPC status with `google.rpc` details, or a `Failure`
//! message inside a stream.
//!
//! Both forms have the same five fields, and can be converted back into the original problem. Any
//! other status, from a proxy or the gRPC library, becomes an unknown outcome, because it does not
//! tell whether the request was applied.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use leasehold_types::Fault;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::duration::{duration_from_std, std_from_duration};
use crate::pb;
use crate::problem::Problem;

/// The `ErrorInfo.domain` in all errors of Leasehold servers.
pub const ERROR_DOMAIN: &str = "leasehold";

/// The wire format of a [`Problem`], for a gRPC status or a message inside a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The gRPC status code.
    pub code: Code,
    /// The machine-readable reason, such as `HELD`.
    pub reason: String,
    /// The human-readable error message.
    pub message: String,
    /// The values that the error message contains, by name, so that programs need not parse the
    /// message.
    pub metadata: HashMap<String, String>,
    /// How long to wait before a retry, if waiting can help.
    pub retry_after: Option<Duration>,
}

impl From<&Problem> for Failure {
    fn from(problem: &Problem) -> Self {
        Self {
            code: problem.code(),
            reason: problem.reason().to_owned(),
            message: problem.to_string(),
            metadata: problem.metadata(),
            retry_after: problem.retry_after(),
        }
    }
}

impl Failure {
    /// Converts to a gRPC status with `ErrorInfo` and, if there is a `retry_after`, `RetryInfo`.
    pub fn into_status(self) -> Status {
        let mut details = ErrorDetails::with_error_info(self.reason, ERROR_DOMAIN, self.metadata);
        if self.retry_after.is_some() {
            details.set_retry_info(self.retry_after);
        }
        Status::with_error_details(self.code, self.message, details)
    }

    /// Reads a gRPC status. `None` when it did not come from a Leasehold server.
    pub fn from_status(status: &Status) -> Option<Self> {
        let details = status.get_error_details();
        let info = details.error_info().filter(|info| info.domain == ERROR_DOMAIN)?;
        Some(Self {
            code: status.code(),
            reason: info.reason.clone(),
            message: status.message().to_owned(),
            metadata: info.metadata.clone(),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
        })
    }

    /// Converts back into the original problem, or into an unknown outcome if the reason is unknown
    /// or a value is missing.
    pub fn problem(&self) -> Problem {
        let find = |name: &str| self.metadata.get(name).cloned();
        Problem::from_metadata(&self.reason, &find).unwrap_or_else(|| {
            let why = format!("{:?} {}: {}", self.code, self.reason, self.message);
            Fault::OutcomeUnknown { why }.into()
        })
    }
}

/// Whether connecting failed. If so, the call cannot have arrived.
pub fn could_not_connect(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<tonic::ConnectError>())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&cause| cause.source())
}

/// The status message, plus the root cause if the connection broke.
pub fn status_text(status: &Status) -> String {
    match causes(status).last().map(ToString::to_string) {
        Some(cause) if !status.message().contains(&cause) => {
            format!("{}: {cause}", status.message())
        }
        _ => status.message().to_owned(),
    }
}

impl From<Problem> for Status {
    fn from(problem: Problem) -> Self {
        Failure::from(&problem).into_status()
    }
}

impl From<&Status> for Problem {
    fn from(status: &Status) -> Self {
        match Failure::from_status(status) {
            Some(failure) => failure.problem(),
            None if could_not_connect(status) => {
                Fault::Unreachable { why: status_text(status) }.into()
            }
            None => {
                let why = format!("{:?}: {}", status.code(), status_text(status));
                Fault::OutcomeUnknown { why }.into()
            }
        }
    }
}

impl From<Failure> for pb::lease::v1::Failure {
    fn from(failure: Failure) -> Self {
        Self {
            code: failure.code as i32,
            reason: failure.reason,
            message: failure.message,
            metadata: failure.metadata,
            retry_after: failure.retry_after.map(duration_from_std),
        }
    }
}

impl From<pb::lease::v1::Failure> for Failure {
    fn from(raw: pb::lease::v1::Failure) -> Self {
        let pb::lease::v1::Failure { code, reason, message, metadata, retry_after } = raw;
        let retry_after = retry_after.and_then(|raw| std_from_duration("retry_after", &raw).ok());
        Self { code: Code::from_i32(code), reason, message, metadata, retry_after }
    }
}

impl From<Failure> for pb::store::v1::Failure {
    fn from(failure: Failure) -> Self {
        let Failure { code, reason, message, metadata, retry_after: _ } = failure;
        Self { code: code as i32, reason, message, metadata }
    }
}

impl From<pb::store::v1::Failure> for Failure {
    fn from(raw: pb::store::v1::Failure) -> Self {
        let pb::store::v1::Failure { code, reason, message, metadata } = raw;
        Self { code: Code::from_i32(code), reason, message, metadata, retry_after: None }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::{
        AccessRefusal, Address, BadField, EndReason, FencingToken, HeldBy, Holder, LimitReached,
        MembersRefusal, Refusal, ResourceName, StoreRefusal, WatchRefusal,
    };

    use super::*;

    fn every_problem() -> Vec<Problem> {
        let token = FencingToken::new(7).expect("not zero");
        let resource = ResourceName::new("jobs/nightly").expect("within bounds");
        let other = ResourceName::new("jobs/daily").expect("within bounds");
        let holder = Holder::new("host/1/worker").expect("within bounds");
        let by = HeldBy { holder, token, held_for_ms: 5, ends_in_ms: 9_995, queue_length: 2 };
        let reasons = [
            EndReason::Released,
            EndReason::Cancelled,
            EndReason::Expired,
            EndReason::WaitOver,
            EndReason::Forced,
        ];
        let why = String::from("the reply was lost");
        let key = String::from("k");
        let reached = LimitReached {
            name: "any_max".into(),
            limit: 1,
            unit: "things".into(),
            per_caller: true,
        };
        let mut all: Vec<Problem> = vec![
            BadField::new("ttl", "0 ms", "1 ms to 24 h").into(),
            Refusal::Held { resource: resource.clone(), by: Some(by) }.into(),
            Refusal::Held { resource: resource.clone(), by: None }.into(),
            Refusal::LockDelayTooLong { lock_delay_ms: 2, lock_delay_max_ms: 1 }.into(),
            Refusal::WaitOver.into(),
            Refusal::TtlTooLong { ttl_ms: 2, ttl_max_ms: 1 }.into(),
            Refusal::RequestReused { field: "holder".into() }.into(),
            Refusal::NotHolder { token }.into(),
            Refusal::NotOwner { token }.into(),
            Refusal::TokenNotFound { token }.into(),
            Refusal::WrongResource { token, asked: resource.clone(), actual: Some(other) }.into(),
            Refusal::TooManyClaims { reached: reached.clone() }.into(),
            Refusal::TooManyWaiters { resource, reached: reached.clone() }.into(),
            Refusal::GracePeriod { remaining_ms: 60 }.into(),
            Refusal::Exhausted.into(),
            StoreRefusal::StaleToken { token: 1, mark_token: 2, mark_sequence: 3 }.into(),
            StoreRefusal::StaleSequence { sequence: 1, mark_token: 2, mark_sequence: 3 }.into(),
            StoreRefusal::BelowFloor { token: 1, floor: 2 }.into(),
            StoreRefusal::SequenceReused { token: 1, sequence: 2 }.into(),
            StoreRefusal::Unbound.into(),
            StoreRefusal::WrongDatabase.into(),
            StoreRefusal::WrongCluster { presented: "a".into(), cluster_id: "b".into() }.into(),
            StoreRefusal::VersionMismatch {
                mutation: 0,
                key: key.clone(),
                expected_version: 1,
                actual_version: 2,
            }
            .into(),
            StoreRefusal::ValueTooLarge { key, bytes: 2, reached: reached.clone() }.into(),
            StoreRefusal::TooManyResources { reached: reached.clone() }.into(),
            StoreRefusal::TooManyBytes { resource: "r".into(), reached: reached.clone() }.into(),
            StoreRefusal::DiskFull { needed: 1, directory: "/data".into() }.into(),
            WatchRefusal::NotRetained { asked: 1, oldest: 2 }.into(),
            WatchRefusal::InFuture { asked: 2, current: 1 }.into(),
            MembersRefusal::AlreadyInitialised { cluster_id: "a".into() }.into(),
            MembersRefusal::HasVoted.into(),
            MembersRefusal::CannotJoin {
                name: "n".into(),
                address: "n:1".into(),
                why: why.clone(),
            }
            .into(),
            MembersRefusal::NameTaken { name: "n".into() }.into(),
            MembersRefusal::WasRemoved { name: "n".into() }.into(),
            MembersRefusal::MembersOutOfBounds { voters: 0, limit: 9 }.into(),
            MembersRefusal::MajorityWouldBeLost { voters: 4, needed: 3, answering: 2 }.into(),
            AccessRefusal::NotAllowed {
                principal: "cn:a".into(),
                permission: "hold".into(),
                resource: "jobs/".into(),
            }
            .into(),
            AccessRefusal::BadProof { token: 7 }.into(),
            StoreRefusal::MarkChanged { resource: "r".into(), mark_token: 1, mark_sequence: 2 }
                .into(),
            AccessRefusal::NotAuthenticated { why: why.clone() }.into(),
            Fault::NoLeader { leader_address: None }.into(),
            Fault::NoLeader { leader_address: Address::new("address", "a:1").ok() }.into(),
            Fault::Unreachable { why: why.clone() }.into(),
            Fault::TooManyRequests { reached: reached.clone() }.into(),
            Fault::QueueFull { reached: reached.clone() }.into(),
            Fault::OtherCluster { address: "a:1".into(), found: "a".into(), expected: "b".into() }
                .into(),
            Fault::ShuttingDown.into(),
            Fault::NodeRemoved { others: "a:1".into() }.into(),
            Fault::OutcomeUnknown { why: why.clone() }.into(),
            Fault::Storage { why }.into(),
        ];
        all.extend(reasons.map(|why| Problem::from(Refusal::Ended { why })));
        all
    }

    #[test]
    fn every_error_round_trips_through_a_grpc_status() {
        for problem in every_problem() {
            let status = Status::from(problem.clone());
            assert_ne!(status.code(), Code::Ok);
            assert_eq!(Problem::from(&status), problem, "{}", problem.reason());
        }
    }

    #[test]
    fn every_error_round_trips_through_a_stream_message() {
        for problem in every_problem() {
            let lease: pb::lease::v1::Failure = Failure::from(&problem).into();
            assert_eq!(Failure::from(lease).problem(), problem);
            let store: pb::store::v1::Failure = Failure::from(&problem).into();
            assert_eq!(Failure::from(store).problem(), problem);
        }
    }

    #[test]
    fn a_grpc_status_from_a_proxy_maps_to_outcome_unknown() {
        for code in [Code::Unavailable, Code::Cancelled, Code::DeadlineExceeded, Code::Aborted] {
            let problem = Problem::from(&Status::new(code, "from a proxy"));
            assert!(matches!(problem, Problem::Fault(Fault::OutcomeUnknown { .. })), "{code:?}");
        }
    }

    #[test]
    fn a_known_error_reason_with_missing_metadata_maps_to_outcome_unknown() {
        let failure = Failure {
            code: Code::Aborted,
            reason: "HELD".into(),
            message: String::new(),
            metadata: HashMap::new(),
            retry_after: None,
        };
        assert!(matches!(failure.problem(), Problem::Fault(Fault::OutcomeUnknown { .. })));
    }
}
