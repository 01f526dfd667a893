//! The wire format of a [`Problem`]: a gRPC status with `google.rpc` details, or a `Failure`
//! message inside a stream.
//!
//! Both forms have the same five fields, and can be converted back into the original problem. Any
//! other status, from a proxy or the gRPC library, becomes an unknown outcome, because it does not
//! tell whether the request was applied.
//!
//! A newer server can send a reason that this version does not know. The problem then keeps all
//! five fields. The status code and the metadata `applied` decide whether the client retries.

use std::collections::HashMap;
use std::error::Error;
use std::sync::OnceLock;
use std::time::Duration;

use leasehold_types::{Codes, Fault, GrpcStatus, Refusal, UnknownError, exit_code};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::pb;
use crate::problem::Problem;
use crate::time::{duration_from_std, std_from_duration};

/// The `ErrorInfo.domain` in all errors of Leasehold servers.
pub const ERROR_DOMAIN: &str = "leasehold";
/// The longest reason that `google.rpc.ErrorInfo` allows, in bytes.
const REASON_BYTES_MAX: usize = 63;
/// The number of different unknown reasons that a process keeps.
const UNKNOWN_REASONS_MAX: usize = 256;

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

    /// Converts back into the original problem. If the reason or a value is unknown, returns
    /// [`Fault::Unknown`] if a retry can help, and [`Refusal::Unknown`] otherwise.
    pub fn problem(&self) -> Problem {
        let find = |name: &str| self.metadata.get(name).cloned();
        Problem::from_metadata(&self.reason, &find).unwrap_or_else(|| self.unknown_problem())
    }

    fn unknown_problem(&self) -> Problem {
        use GrpcStatus::{
            Cancelled, DataLoss, DeadlineExceeded, Internal, InvalidArgument, PermissionDenied,
            Unauthenticated, Unavailable, Unknown,
        };
        let status = grpc_status(self.code);
        let surely_not_applied = self.metadata.get("applied").is_some_and(|it| it == "no");
        let is_fault = match status {
            Unknown | Internal | Unavailable | DeadlineExceeded | Cancelled | DataLoss => true,
            _ => surely_not_applied && self.retry_after.is_some(),
        };
        let exit_code = Problem::exit_code_of(&self.reason).unwrap_or(match status {
            _ if is_fault || !surely_not_applied => exit_code::UNAVAILABLE,
            InvalidArgument => exit_code::USAGE,
            PermissionDenied | Unauthenticated => exit_code::NOT_ALLOWED,
            _ => exit_code::OTHER,
        });
        let retry_after_ms =
            self.retry_after.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        let reason = intern(&self.reason).unwrap_or("UNKNOWN");
        let error = Box::new(UnknownError {
            codes: Codes { reason, status, exit_code, surely_not_applied, retry_after_ms },
            message: self.message.clone(),
            metadata: self.metadata.clone().into_iter().collect(),
        });
        if is_fault { Fault::Unknown(error).into() } else { Refusal::Unknown(error).into() }
    }
}

/// Interns an unknown reason, because reasons are static strings. `None` if the reason is malformed
/// or the table is full, so that a server cannot use up the client's memory.
fn intern(reason: &str) -> Option<&'static str> {
    static REASONS: [OnceLock<Box<str>>; UNKNOWN_REASONS_MAX] =
        [const { OnceLock::new() }; UNKNOWN_REASONS_MAX];
    let is_word = reason.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_word || !(1..=REASON_BYTES_MAX).contains(&reason.len()) {
        return None;
    }
    REASONS.iter().map(|slot| &**slot.get_or_init(|| reason.into())).find(|it| *it == reason)
}

const fn grpc_status(code: Code) -> GrpcStatus {
    match code {
        Code::Ok | Code::Unknown => GrpcStatus::Unknown,
        Code::Cancelled => GrpcStatus::Cancelled,
        Code::InvalidArgument => GrpcStatus::InvalidArgument,
        Code::DeadlineExceeded => GrpcStatus::DeadlineExceeded,
        Code::NotFound => GrpcStatus::NotFound,
        Code::AlreadyExists => GrpcStatus::AlreadyExists,
        Code::PermissionDenied => GrpcStatus::PermissionDenied,
        Code::ResourceExhausted => GrpcStatus::ResourceExhausted,
        Code::FailedPrecondition => GrpcStatus::FailedPrecondition,
        Code::Aborted => GrpcStatus::Aborted,
        Code::OutOfRange => GrpcStatus::OutOfRange,
        Code::Unimplemented => GrpcStatus::Unimplemented,
        Code::Internal => GrpcStatus::Internal,
        Code::Unavailable => GrpcStatus::Unavailable,
        Code::DataLoss => GrpcStatus::DataLoss,
        Code::Unauthenticated => GrpcStatus::Unauthenticated,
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
            None if status.code() == Code::Unimplemented && status.message().is_empty() => {
                let why = "the server does not know this call; check that the address is right for \
                           this client: the client port of a node, or a store";
                Fault::OutcomeUnknown { why: why.into() }.into()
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
            Refusal::CounterExhausted.into(),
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
            StoreRefusal::TooManyBytes {
                resource: "r".into(),
                prefix: "r".into(),
                reached: reached.clone(),
            }
            .into(),
            StoreRefusal::DiskFull { needed_bytes: 1, directory: "/data".into() }.into(),
            WatchRefusal::NotRetained { asked: 1, oldest_revision: 2 }.into(),
            WatchRefusal::InFuture { asked: 2, current_revision: 1 }.into(),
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
            Fault::StorageFailed { why }.into(),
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

    fn failure(code: Code, reason: &str, metadata: &[(&str, &str)]) -> Failure {
        let metadata = metadata.iter().map(|(name, it)| (name.to_string(), it.to_string()));
        let (reason, message) = (reason.into(), "a new error".into());
        Failure { code, reason, message, metadata: metadata.collect(), retry_after: None }
    }

    #[test]
    fn an_unknown_reason_is_kept_and_its_code_decides_whether_it_is_a_fault() {
        let (no, soon) = (&[("applied", "no")][..], Some(Duration::from_millis(70)));
        for (code, metadata, retry_after, is_fault, exit_code) in [
            (Code::Aborted, no, None, false, 1),
            (Code::InvalidArgument, no, None, false, 2),
            (Code::PermissionDenied, no, None, false, 77),
            (Code::ResourceExhausted, no, soon, true, 69),
            (Code::Aborted, &[], None, false, 69),
            (Code::Aborted, &[], soon, false, 69),
            (Code::Unavailable, no, None, true, 69),
            (Code::Internal, &[("applied", "partly")], None, true, 69),
            (Code::DataLoss, &[], None, true, 69),
        ] {
            let sent = Failure { retry_after, ..failure(code, "NOVA", metadata) };
            let problem = Problem::from(&sent.clone().into_status());
            assert_eq!(matches!(problem, Problem::Fault(_)), is_fault, "{sent:?}");
            assert_eq!(problem.surely_not_applied(), metadata == no, "{sent:?}");
            assert_eq!(problem.codes().exit_code, exit_code, "{sent:?}");
            assert!(problem.to_string().starts_with("NOVA: a new error"), "{problem}");
            assert_eq!(Failure { message: sent.message.clone(), ..(&problem).into() }, sent);
        }
    }

    #[test]
    fn a_known_reason_with_an_unknown_value_keeps_its_exit_code() {
        let metadata = [("why", "preempted"), ("applied", "no")];
        let problem = failure(Code::FailedPrecondition, "ENDED", &metadata).problem();
        assert!(matches!(problem, Problem::Refusal(Refusal::Unknown(_))), "{problem:?}");
        assert_eq!((problem.reason(), problem.codes().exit_code), ("ENDED", 76));
        assert_eq!(problem.metadata()["why"], "preempted");
    }

    #[test]
    fn a_malformed_reason_is_not_kept() {
        for reason in ["", "TWO\nLINES", &"A".repeat(REASON_BYTES_MAX + 1)] {
            assert_eq!(failure(Code::Aborted, reason, &[]).problem().reason(), "UNKNOWN");
        }
    }
}
