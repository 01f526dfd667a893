//! Conversions between validated types and the messages of the Session stream.

use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{
    Failure, Problem, answer_from_claim, duration_from_ms, duration_from_std, id_to_wire,
    kind_to_wire, std_from_duration,
};
use leasehold_types::{
    Acquire, Address, BadField, ClaimAnswer, ClaimOptions, ClusterId, FencingToken, GrantProof,
    LeaseTtl, NodeId, RequestId,
};

use crate::error::outcome_unknown;
use crate::lease::rules::message::{Command, PushedGrant, Reply};

/// A message that a node sent on the Session stream.
#[derive(Debug)]
pub(crate) enum NodeMessage {
    Answered(u64, Reply),
    Pushed(RequestId, Option<PushedGrant>),
    /// The claim is marked as disconnected, so grants skip it until it is renewed.
    Disconnected(RequestId),
    Welcome(Welcome),
    /// A message that needs no reaction, or that a newer server has added. If it answers an
    /// attempt, that attempt times out.
    Ignored,
}

/// What a node reports about itself and its cluster. All addresses are client addresses.
#[derive(Debug)]
pub(crate) struct Welcome {
    pub(crate) cluster_id: ClusterId,
    pub(crate) node_id: NodeId,
    pub(crate) leader_id: Option<NodeId>,
    pub(crate) leader_address: Option<Address>,
    /// How long the cluster remembers the request id of a claim that has ended.
    pub(crate) request_id_retention: Duration,
    pub(crate) members: Vec<Address>,
}

pub(crate) fn request(attempt: u64, command: Command) -> pb::SessionRequest {
    use pb::session_request::Command as Wire;
    let command = match command {
        Command::Acquire(acquire) => Wire::Acquire(Box::new(acquire_to_wire(&acquire))),
        Command::Renew(requests, delay) => Wire::Renew(pb::RenewRequest {
            tokens: Vec::new(),
            request_ids: requests.into_iter().map(id_to_wire).collect(),
            max_commit_delay: (!delay.is_zero()).then(|| duration_from_std(delay)),
        }),
        Command::Release { resource, token, work_stopped, is_abandoned } => {
            Wire::Release(pb::ReleaseRequest {
                resource: resource.to_string(),
                token: token.get(),
                work_stopped,
                is_abandoned,
            })
        }
        Command::Cancel { request, work_stopped, is_abandoned } => {
            Wire::Cancel(pb::CancelRequest {
                request_id: id_to_wire(request),
                work_stopped,
                is_abandoned,
            })
        }
    };
    pb::SessionRequest { attempt, command: Some(command) }
}

fn acquire_to_wire(acquire: &Acquire) -> pb::AcquireRequest {
    let ClaimOptions { kind, lock_delay, hold_at_least, note } = &acquire.terms;
    let (kind, slots) = kind_to_wire(*kind);
    pb::AcquireRequest {
        resource: acquire.resource.to_string(),
        holder: acquire.holder.to_string(),
        request_id: id_to_wire(acquire.request),
        ttl: Some(duration_from_ms(acquire.ttl.as_ms())),
        wait: (!acquire.wait.is_none()).then(|| duration_from_ms(acquire.wait.as_ms())),
        kind,
        slots,
        lock_delay: (!lock_delay.is_none()).then(|| duration_from_ms(lock_delay.as_ms())),
        hold_at_least: (!hold_at_least.is_none()).then(|| duration_from_ms(hold_at_least.as_ms())),
        note: note.as_str().to_owned(),
        predecessor_id: acquire.predecessor.map(id_to_wire).unwrap_or_default(),
    }
}

/// Converts a protobuf message that a node sent.
///
/// # Errors
/// [`BadField`] for an invalid message, which no Leasehold server sends.
pub(crate) fn node_message(response: pb::SessionResponse) -> Result<NodeMessage, BadField> {
    use pb::session_response::Message;
    let Some(message) = response.message else { return Ok(NodeMessage::Ignored) };
    let answer = match message {
        Message::Welcome(raw) => return Ok(NodeMessage::Welcome(welcome(*raw)?)),
        // A kind that this version does not know reads as `Unspecified`.
        Message::Pushed(event)
            if matches!(event.kind(), pb::EventKind::Unspecified | pb::EventKind::Reconnected) =>
        {
            return Ok(NodeMessage::Ignored);
        }
        Message::Pushed(event) => {
            // The node omits the request id if it does not track the claim for this stream.
            let request = match event.request_id.is_empty() {
                true => RequestId::HIDDEN,
                false => RequestId::from_slice(&event.request_id)?,
            };
            if event.kind() == pb::EventKind::Disconnected {
                return Ok(NodeMessage::Disconnected(request));
            }
            let grant = match (&event.proof, &event.ttl) {
                (Some(proof), Some(ttl)) => Some(PushedGrant {
                    token: FencingToken::from_wire(event.token)?,
                    slot: event.slot,
                    ttl: LeaseTtl::from_duration(std_from_duration("ttl", ttl)?)?,
                    proof: GrantProof::from_optional(proof)?,
                    valid_for: std_from_duration(
                        "valid_for",
                        &event.valid_for.unwrap_or_default(),
                    )?,
                }),
                _ => None,
            };
            return Ok(NodeMessage::Pushed(request, grant));
        }
        Message::Acquired(raw) => {
            Reply::Acquired(answer_from_claim(&raw.claim.unwrap_or_default())?)
        }
        Message::Renewed(raw) => {
            let delay = std_from_duration("commit_delay", &raw.commit_delay.unwrap_or_default())?;
            Reply::Renewed(raw.results.into_iter().map(renewed).collect::<Result<_, _>>()?, delay)
        }
        Message::Released(raw) => Reply::Released { was_held: raw.was_held },
        Message::Cancelled(raw) => Reply::Cancelled { was_live: raw.was_live },
        Message::NoteSet(_) => {
            return Err(BadField::new("message", "note_set", "a response to a request"));
        }
        Message::Failed(raw) => {
            let failure = Failure::from(*raw);
            Reply::Failed { problem: failure.problem(), retry_after: failure.retry_after }
        }
    };
    Ok(NodeMessage::Answered(response.attempt, answer))
}

pub(crate) fn renewed(raw: pb::RenewResult) -> Result<Result<ClaimAnswer, Problem>, BadField> {
    match raw.result {
        Some(pb::renew_result::Result::Claim(claim)) => Ok(Ok(answer_from_claim(&claim)?)),
        Some(pb::renew_result::Result::Refused(raw)) => Ok(Err(Failure::from(raw).problem())),
        None => Ok(Err(outcome_unknown("the result of a renewal is of an unknown kind").into())),
    }
}

fn welcome(raw: pb::SessionWelcome) -> Result<Welcome, BadField> {
    let missing = || BadField::new("request_id_retention", "nothing", "a duration");
    let request_id_retention = raw.request_id_retention.ok_or_else(missing)?;
    let address = |text: &String| Address::new("address", text).ok();
    Ok(Welcome {
        request_id_retention: std_from_duration("request_id_retention", &request_id_retention)?,
        cluster_id: ClusterId::new(&raw.cluster_id)?,
        node_id: NodeId(raw.node_id),
        leader_id: (raw.leader_id != 0).then_some(NodeId(raw.leader_id)),
        leader_address: address(&raw.leader_address),
        members: raw.member_addresses.iter().filter_map(address).collect(),
    })
}
