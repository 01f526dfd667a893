//! Decodes the requests and encodes the responses of a fake node.

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{
    CheckedCancel, CheckedRelease, Failure, Problem, acquire_from_wire, claim_from_answer,
    duration_from_std, max_commit_delay_from_wire, renew_from_wire,
};
use leasehold_types::Caller;

use crate::lease::rules::message::{Command, Reply};

pub fn command(request: pb::SessionRequest) -> Command {
    use pb::session_request::Command as Wire;
    let command = match request.command.expect("a command") {
        Wire::Acquire(raw) => acquire_from_wire(*raw, Caller::NODE).map(Command::Acquire),
        Wire::Renew(raw) => {
            let delay = max_commit_delay_from_wire(&raw).expect("a valid delay");
            renew_from_wire(raw, Caller::NODE).map(|renew| Command::Renew(renew.requests, delay))
        }
        Wire::Release(raw) => CheckedRelease::try_from(raw).map(
            |CheckedRelease { resource, token, work_stopped, is_abandoned }| Command::Release {
                resource,
                token,
                work_stopped,
                is_abandoned,
            },
        ),
        Wire::Cancel(raw) => CheckedCancel::try_from(raw).map(
            |CheckedCancel { request, work_stopped, is_abandoned }| Command::Cancel {
                request,
                work_stopped,
                is_abandoned,
            },
        ),
        Wire::SetNote(_) => unreachable!("the client sends notes in single calls"),
    };
    command.expect("the client sends what is allowed")
}

pub fn renew_response(
    results: Vec<Result<leasehold_types::ClaimAnswer, Problem>>,
) -> pb::RenewResponse {
    use pb::renew_result::Result as Wire;
    let results = results.into_iter().map(|result| pb::RenewResult {
        result: Some(match result {
            Ok(claim) => Wire::Claim(claim_from_answer(&claim)),
            Err(problem) => Wire::Refused(Failure::from(&problem).into()),
        }),
    });
    pb::RenewResponse { results: results.collect(), revision: 1, commit_delay: None }
}

pub fn response(attempt: u64, answer: Reply) -> pb::SessionResponse {
    use pb::session_response::Message;
    let message = match answer {
        Reply::Acquired(claim) => Message::Acquired(pb::SessionAcquired {
            claim: Some(claim_from_answer(&claim)),
            revision: 1,
        }),
        Reply::Renewed(results, delay) => {
            let commit_delay = Some(duration_from_std(delay));
            Message::Renewed(pb::RenewResponse { commit_delay, ..renew_response(results) })
        }
        Reply::Released { was_held } => {
            Message::Released(pb::ReleaseResponse { was_held, revision: 1 })
        }
        Reply::Cancelled { was_live } => {
            Message::Cancelled(pb::CancelResponse { was_live, released_token: 0, revision: 1 })
        }
        Reply::Failed { problem, .. } => Message::Failed(Box::new(Failure::from(&problem).into())),
    };
    pb::SessionResponse { attempt, message: Some(message) }
}
