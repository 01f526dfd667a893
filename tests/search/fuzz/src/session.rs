//! Both directions of the Session stream. A node reads a command like the same unary call. A
//! response that a client has decoded survives an encoding round trip. An error is the same in a
//! stream and in a gRPC status. A response keeps the number of its request.

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_request::Command as Wire;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::{
    CheckedCancel, CheckedRelease, Failure, Problem, acquire_from_wire, claim_from_answer,
    duration_from_std, max_commit_delay_from_wire, renew_from_wire,
};
use leasehold_client::fuzz::{Command, NodeMessage, Reply, node_message, request};
use leasehold_types::{Caller, ClaimAnswer, ClaimState, Fault, Refusal};

use crate::lease_requests::read;

/// The first byte selects the kind of message: a request, a response, or a failure.
pub fn check(bytes: &[u8]) {
    let Some((who, body)) = bytes.split_first() else { return };
    match who % 3 {
        0 => read(body, check_request),
        1 => read(body, check_response),
        _ => read(body, |raw: pb::Failure| check_failure(&Failure::from(raw))),
    }
}

fn check_request(raw: pb::SessionRequest) {
    let command = match raw.command.clone() {
        Some(Wire::Acquire(raw)) => acquire_from_wire(*raw, Caller::NODE).map(Command::Acquire),
        Some(Wire::Renew(raw)) => max_commit_delay_from_wire(&raw).and_then(|delay| {
            renew_from_wire(raw, Caller::NODE).map(|renew| Command::Renew(renew.requests, delay))
        }),
        Some(Wire::Release(raw)) => CheckedRelease::try_from(raw).map(
            |CheckedRelease { resource, token, work_stopped, is_abandoned }| Command::Release {
                resource,
                token,
                work_stopped,
                is_abandoned,
            },
        ),
        Some(Wire::Cancel(raw)) => CheckedCancel::try_from(raw).map(
            |CheckedCancel { request, work_stopped, is_abandoned }| Command::Cancel {
                request,
                work_stopped,
                is_abandoned,
            },
        ),
        // The client sets notes with unary calls.
        Some(Wire::SetNote(_)) | None => return,
    };
    let Ok(command) = command else { return };
    let sent = request(raw.attempt, command.clone());
    assert_eq!(sent.attempt, raw.attempt);
    match (sent.command, raw.command) {
        // The client renews only by request ids, and can encode a duration in another way.
        (Some(Wire::Renew(sent)), Some(Wire::Renew(raw))) => {
            assert_eq!(sent.request_ids, raw.request_ids);
            assert_eq!(max_commit_delay_from_wire(&sent), max_commit_delay_from_wire(&raw));
        }
        (Some(Wire::Acquire(sent)), _) => {
            assert_eq!(acquire_from_wire(*sent, Caller::NODE).map(Command::Acquire), Ok(command));
        }
        (sent, raw) => assert_eq!(sent, raw),
    }
}

fn check_response(raw: pb::SessionResponse) {
    let attempt = raw.attempt;
    match node_message(raw) {
        Err(_) => {}
        Ok(NodeMessage::Pushed(_) | NodeMessage::Welcome { .. } | NodeMessage::Ignored) => {}
        Ok(NodeMessage::Answered(number, answer)) => {
            assert_eq!(number, attempt);
            if let Reply::Failed { problem, .. } = &answer {
                check_problem_round_trip(problem);
            }
            let wire = pb::SessionResponse { attempt, message: Some(to_wire(&answer)) };
            let Ok(NodeMessage::Answered(_, again)) = node_message(wire) else {
                panic!("an answer")
            };
            assert_eq!(comparable_reply(again), comparable_reply(answer));
        }
    }
}

/// Makes the errors of a reply comparable. The retry delay is derived from the error.
fn comparable_reply(answer: Reply) -> Reply {
    match answer {
        Reply::Failed { problem, .. } => {
            Reply::Failed { problem: comparable(problem), retry_after: None }
        }
        Reply::Renewed(items, delay) => {
            Reply::Renewed(items.into_iter().map(|item| item.map_err(comparable)).collect(), delay)
        }
        other => other,
    }
}

/// Clears what a round trip changes in an unknown error. Each trip adds the reason to its text, and
/// its exit code comes from a reason that the client may not have kept. A gRPC status limits the
/// retry delay to 10,000 years.
fn comparable(mut problem: Problem) -> Problem {
    const DELAY_MS_MAX: u64 = 315_576_000_000_000;
    if let Problem::Refusal(Refusal::Unknown(error)) | Problem::Fault(Fault::Unknown(error)) =
        &mut problem
    {
        error.message.clear();
        error.codes.exit_code = 0;
        error.codes.retry_after_ms = error.codes.retry_after_ms.map(|ms| ms.min(DELAY_MS_MAX));
    }
    problem
}

/// The message with which a node sends this response.
pub(crate) fn to_wire(answer: &Reply) -> Message {
    let standing = |claim: &ClaimAnswer| Some(claim_from_answer(claim));
    match answer {
        Reply::Acquired(claim) => {
            Message::Acquired(pb::SessionAcquired { claim: standing(claim), revision: 1 })
        }
        Reply::Renewed(items, delay) => {
            let result = |item: &Result<ClaimAnswer, Problem>| match item {
                Ok(claim) => pb::renew_result::Result::Claim(claim_from_answer(claim)),
                Err(no) => pb::renew_result::Result::Refused(Failure::from(no).into()),
            };
            let results =
                items.iter().map(|item| pb::RenewResult { result: Some(result(item)) }).collect();
            let commit_delay = Some(duration_from_std(*delay));
            Message::Renewed(pb::RenewResponse { results, revision: 1, commit_delay })
        }
        Reply::Released { was_held } => {
            Message::Released(pb::ReleaseResponse { was_held: *was_held, revision: 1 })
        }
        Reply::Cancelled { was_live } => Message::Cancelled(pb::CancelResponse {
            was_live: *was_live,
            ..pb::CancelResponse::default()
        }),
        Reply::Failed { problem, .. } => Message::Failed(Box::new(Failure::from(problem).into())),
    }
}

/// Checks that the problem has exactly the metadata of the failure. `applied` is left out,
/// because it follows from the reason.
fn check_failure(raw: &Failure) {
    let problem = raw.problem();
    check_problem_round_trip(&problem);
    let again = Failure::from(&problem);
    if again.reason != raw.reason {
        return;
    }
    for (name, value) in again.metadata.iter().filter(|(name, _)| *name != "applied") {
        let sent = raw.metadata.get(name).unwrap_or(value);
        let number = |text: &str| text.parse::<u64>().ok();
        let same = sent == value || (number(sent).is_some() && number(sent) == number(value));
        assert!(same, "{name} of {} was {sent:?} and became {value:?}", raw.reason);
    }
}

/// Checks that the error survives a round trip through a stream and through a gRPC status.
fn check_problem_round_trip(problem: &Problem) {
    let wire: pb::Failure = Failure::from(problem).into();
    let status = Failure::from(problem).into_status();
    assert_eq!(status.code(), problem.code());
    for back in [Failure::from(wire).problem(), Problem::from(&status)] {
        assert_eq!(comparable(back), comparable(problem.clone()));
    }
}

/// Whether the response says that the claim is held.
pub(crate) fn is_held(claim: &ClaimAnswer) -> bool {
    matches!(claim.state, ClaimState::Held { .. })
}
