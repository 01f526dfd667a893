//! Converts claims to and from protobuf messages, and events to protobuf messages.

use bytes::Bytes;
use leasehold_types::{
    BadField, ClaimAnswer, ClaimState, EndReason, Event, EventKind, FencingToken, GrantProof,
    Holder, LeaseKind, LeaseTtl, RequestId, ResourceName, SlotCount,
};

use crate::pb::lease::v1 as pb;
use crate::time::{duration_from_ms, std_from_duration};

/// Converts a request id. A hidden id becomes empty bytes.
pub fn id_to_wire(request: RequestId) -> Bytes {
    match request {
        RequestId::HIDDEN => Bytes::new(),
        request => Bytes::copy_from_slice(request.as_bytes()),
    }
}

fn id_from_wire(bytes: &[u8]) -> Result<RequestId, BadField> {
    match bytes.is_empty() {
        true => Ok(RequestId::HIDDEN),
        false => RequestId::from_slice(bytes),
    }
}

/// The public number of a claim: the first 8 bytes of the SHA-256 of its request id. It lets
/// clients recognise their own claims without revealing the request id.
pub fn claim_id(request_id: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, request_id);
    let first = digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    u64::from_be_bytes(*first)
}

/// Converts the kind of a lease to the fields `kind` and `slots`.
pub fn kind_to_wire(kind: LeaseKind) -> (i32, u32) {
    match kind {
        LeaseKind::Exclusive => (pb::LeaseKind::Exclusive.into(), 0),
        LeaseKind::Shared => (pb::LeaseKind::Shared.into(), 0),
        LeaseKind::Slot { of } => (pb::LeaseKind::Slot.into(), of.get()),
    }
}

/// Converts the fields `kind` and `slots` to the kind of a lease.
///
/// # Errors
/// [`BadField`] for an unknown kind, or if `slots` is missing for the kind SLOT or set for another
/// kind.
#[inline]
pub fn kind_from_wire(kind: i32, slots: u32) -> Result<LeaseKind, BadField> {
    let without_slots = match pb::LeaseKind::try_from(kind) {
        Ok(pb::LeaseKind::Unspecified | pb::LeaseKind::Exclusive) => LeaseKind::Exclusive,
        Ok(pb::LeaseKind::Shared) => LeaseKind::Shared,
        Ok(pb::LeaseKind::Slot) => {
            return Ok(LeaseKind::Slot { of: SlotCount::new(slots.into())? });
        }
        Err(_) => {
            return Err(BadField::new("kind", kind.to_string(), "EXCLUSIVE, SHARED or SLOT"));
        }
    };
    match slots {
        0 => Ok(without_slots),
        _ => Err(BadField::new("slots", slots.to_string(), "0, because `kind` is not SLOT")),
    }
}

/// Like [`kind_from_wire`], for a response. A kind that a newer server has added becomes
/// [`LeaseKind::Shared`], because that kind promises the least.
///
/// # Errors
/// [`BadField`] if `slots` does not fit a known kind.
pub fn kind_from_response(kind: i32, slots: u32) -> Result<LeaseKind, BadField> {
    pb::LeaseKind::try_from(kind).map_or(Ok(LeaseKind::Shared), |_| kind_from_wire(kind, slots))
}

/// Converts a held claim to its protobuf message. Returns `None` if the claim waits in the queue.
pub fn lease_from_answer(claim: &ClaimAnswer) -> Option<pb::Lease> {
    let ClaimState::Held { token } = claim.state else { return None };
    let (kind, slots) = kind_to_wire(claim.kind);
    Some(pb::Lease {
        resource: claim.resource.as_str().to_owned(),
        token: token.get(),
        holder: claim.holder.as_str().to_owned(),
        ttl: Some(duration_from_ms(claim.ttl.as_ms())),
        valid_for: Some(duration_from_ms(claim.valid_for_ms)),
        request_id: id_to_wire(claim.request),
        proof: claim.proof.map_or_else(Bytes::new, proof_to_wire),
        kind,
        slot: claim.slot,
        fenced_as: claim.slot.map_or_else(String::new, |_| claim.fenced_as().to_string()),
        note: String::new(),
        principal: String::new(),
        slots,
        is_revoked: claim.is_revoked,
    })
}

/// Converts the proof of a grant.
pub fn proof_to_wire(proof: GrantProof) -> Bytes {
    Bytes::copy_from_slice(proof.as_bytes())
}

/// Converts a claim, waiting or held, to its protobuf message.
pub fn claim_from_answer(claim: &ClaimAnswer) -> pb::Claim {
    let state = match claim.state {
        ClaimState::Held { .. } => {
            lease_from_answer(claim).map(Box::new).map(pb::claim::State::Lease)
        }
        ClaimState::Waiting { position } => {
            Some(pb::claim::State::Waiting(Box::new(waiting_from_answer(claim, position))))
        }
    };
    pb::Claim { state }
}

/// Converts a claim that waits at this position in the queue.
pub fn waiting_from_answer(claim: &ClaimAnswer, position: u64) -> pb::Waiting {
    let (kind, slots) = kind_to_wire(claim.kind);
    pb::Waiting {
        resource: claim.resource.as_str().to_owned(),
        position,
        holder: claim.holder.as_str().to_owned(),
        ttl: Some(duration_from_ms(claim.ttl.as_ms())),
        valid_for: Some(duration_from_ms(claim.valid_for_ms)),
        request_id: id_to_wire(claim.request),
        kind,
        slots,
        principal: String::new(),
        waited_for: None,
        is_disconnected: claim.is_disconnected,
    }
}

/// Converts a claim, waiting or held, from its protobuf message.
pub fn answer_from_claim(claim: &pb::Claim) -> Result<ClaimAnswer, BadField> {
    match &claim.state {
        Some(pb::claim::State::Lease(lease)) => answer_from_lease(lease),
        Some(pb::claim::State::Waiting(waiting)) => Ok(ClaimAnswer {
            resource: ResourceName::new(&waiting.resource)?,
            holder: Holder::new(&waiting.holder)?,
            request: id_from_wire(&waiting.request_id)?,
            ttl: ttl_from_wire(waiting.ttl.as_ref())?,
            kind: kind_from_response(waiting.kind, waiting.slots)?,
            slot: None,
            state: ClaimState::Waiting { position: waiting.position },
            valid_for_ms: valid_for_from_wire(waiting.valid_for.as_ref())?,
            proof: None,
            is_foreign: false,
            is_revoked: false,
            is_disconnected: waiting.is_disconnected,
        }),
        None => Err(BadField::new("claim.state", "nothing", "a lease or a waiting claim")),
    }
}

/// Converts a lease from its protobuf message.
pub fn answer_from_lease(lease: &pb::Lease) -> Result<ClaimAnswer, BadField> {
    Ok(ClaimAnswer {
        resource: ResourceName::new(&lease.resource)?,
        holder: Holder::new(&lease.holder)?,
        request: id_from_wire(&lease.request_id)?,
        ttl: ttl_from_wire(lease.ttl.as_ref())?,
        kind: kind_from_response(lease.kind, lease.slots)?,
        slot: lease.slot,
        state: ClaimState::Held { token: FencingToken::from_wire(lease.token)? },
        valid_for_ms: valid_for_from_wire(lease.valid_for.as_ref())?,
        proof: GrantProof::from_optional(&lease.proof)?,
        is_foreign: false,
        is_revoked: lease.is_revoked,
        is_disconnected: false,
    })
}

/// Converts a ttl, which must be present.
pub(crate) fn ttl_from_wire(raw: Option<&prost_types::Duration>) -> Result<LeaseTtl, BadField> {
    let raw = raw.ok_or_else(|| BadField::new("ttl", "nothing", "1 ms to 24 h"))?;
    LeaseTtl::from_duration(std_from_duration("ttl", raw)?)
}

fn valid_for_from_wire(raw: Option<&prost_types::Duration>) -> Result<u64, BadField> {
    let raw = raw.ok_or_else(|| BadField::new("valid_for", "nothing", "a duration"))?;
    let duration = std_from_duration("valid_for", raw)?;
    Ok(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Converts an event to its protobuf message, without the claim's request id, its principal and
/// the wall-clock time.
pub fn event_to_wire(event: &Event) -> pb::Event {
    let (kind, token, ttl) = match event.kind {
        EventKind::Granted { token, ttl, .. } => (pb::EventKind::Granted, Some(token), Some(ttl)),
        EventKind::Queued { ttl, .. } => (pb::EventKind::Queued, None, Some(ttl)),
        EventKind::Disconnected => (pb::EventKind::Disconnected, None, None),
        EventKind::Reconnected => (pb::EventKind::Reconnected, None, None),
        EventKind::NoteSet { token } => (pb::EventKind::NoteSet, token, None),
        EventKind::Revoked { token } => (pb::EventKind::Revoked, Some(token), None),
        EventKind::Ended { token, why } => match why {
            EndReason::Released | EndReason::Forced | EndReason::Cancelled => {
                (pb::EventKind::Released, token, None)
            }
            EndReason::Expired | EndReason::WaitOver => (pb::EventKind::Expired, token, None),
        },
    };
    let has_note = matches!(event.kind, EventKind::Granted { .. } | EventKind::NoteSet { .. });
    let (lease_kind, slots) = kind_to_wire(event.lease_kind);
    pb::Event {
        revision: event.revision.0,
        kind: kind.into(),
        resource: event.resource.as_str().to_owned(),
        holder: event.holder.as_str().to_owned(),
        principal: String::new(),
        request_id: Bytes::new(),
        claim_id: claim_id(event.request.as_bytes()),
        token: token.map_or(0, FencingToken::get),
        ttl: ttl.map(|ttl| duration_from_ms(ttl.as_ms())),
        lease_kind,
        slot: event.slot,
        note: if has_note { event.note.as_str().to_owned() } else { String::new() },
        slots,
        time: None,
        is_forced: matches!(event.kind, EventKind::Ended { why: EndReason::Forced, .. }),
        proof: None,
        valid_for: None,
    }
}
