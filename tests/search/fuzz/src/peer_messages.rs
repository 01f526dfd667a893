//! Messages between nodes. A message is the same after conversion to openraft's types and back, and
//! a membership always gets the same encoding. The chunks of a snapshot give the same result as
//! naive concatenation, or are refused. The checksum of a sealed message detects every flipped bit.

use std::fmt::Debug;

use bytes::Bytes;
use leasehold_api::{seal, unseal};
use leasehold_core::Batch;
use leasehold_disk::DiskId;
use leasehold_raft::{fuzz, pb};
use leasehold_types::Fault;
use prost::Message;

use crate::input::pieces;
use crate::lease_requests::read;

const SNAPSHOT_BYTES_MAX: u64 = 4_096;
/// Maximum number of bits that are flipped in a message. They are spread over the whole message.
const FLIPS_MAX: usize = 256;

/// The first byte selects the kind of message.
pub fn check(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else { return };
    match kind % 9 {
        0 => read(body, append),
        // Only `PeerAuth` reads `reached`, so the conversion drops this field.
        1 => read(body, |raw| {
            check_round_trip(pb::AppendReply { reached: 0, ..raw }, fuzz::append_reply)
        }),
        2 => read(body, |raw| check_round_trip(raw, fuzz::vote_request)),
        3 => read(body, |raw| check_round_trip(raw, fuzz::vote_reply)),
        4 => read(body, |raw| check_round_trip(raw, fuzz::transfer_request)),
        5 => read(body, |raw| check_round_trip(raw, fuzz::transfer_reply)),
        6 => read(body, check_fault),
        7 => snapshot(body),
        _ => check_sealed_message(body),
    }
}

/// Reads the bytes as a message with a checksum. Then reads them as a message without a checksum,
/// and adds the checksum.
fn check_sealed_message(raw: &[u8]) {
    let naive = raw.split_last_chunk::<4>().and_then(|(message, checksum)| {
        let fits = crc32c::crc32c(message).to_le_bytes() == *checksum;
        fits.then(|| pb::AppendRequest::decode(message).ok()).flatten()
    });
    assert_eq!(unseal(Bytes::copy_from_slice(raw)), naive);
    let Ok(message) = pb::AppendRequest::decode(raw) else { return };
    let sealed = seal(&message);
    assert_eq!(unseal(Bytes::copy_from_slice(&sealed)).as_ref(), Some(&message));
    let bits = sealed.len() * 8;
    for bit in (0..bits).step_by(bits.div_ceil(FLIPS_MAX)) {
        let mut flipped = sealed.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(unseal::<pb::AppendRequest>(flipped.into()), None, "bit {bit} of {bits}");
    }
}

/// Checks that a message is refused, or is the same after the conversion.
fn check_round_trip<M: Clone + PartialEq + Debug>(
    raw: M,
    round_trip: impl Fn(M) -> Result<M, String>,
) {
    if let Ok(again) = round_trip(raw.clone()) {
        assert_eq!(again, raw);
    }
}

fn append(raw: pb::AppendRequest) {
    let whole = raw.vote.is_some() && is_contiguous(&raw) && cannot_overflow(&raw);
    let applies = |entry: &pb::Entry| !is_membership(entry) && can_be_applied(entry);
    let Ok(once) = fuzz::append_request(raw.clone()) else {
        let good = whole && raw.entries.iter().all(applies);
        return assert!(!good, "refused without a reason: {raw:?}");
    };
    assert!(whole && raw.entries.iter().all(can_be_applied));
    assert_eq!(fuzz::append_request(once.clone()).as_ref(), Ok(&once), "the encoding is canonical");
    once.entries.iter().filter_map(membership).for_each(every_voter_is_a_member);
    assert_eq!(normalize(once), normalize(raw));
}

/// Whether each entry has the index after the previous one.
fn is_contiguous(request: &pb::AppendRequest) -> bool {
    let mut due = request.previous.as_ref().map_or(Some(0), |last| last.index.checked_add(1));
    request.entries.iter().all(|entry| {
        let index = entry.log_id.as_ref().map(|id| id.index);
        let in_line = index.is_some() && index == due;
        due = index.and_then(|index| index.checked_add(1));
        in_line
    })
}

/// Whether all terms and indexes are in the lower half of their range.
fn cannot_overflow(request: &pb::AppendRequest) -> bool {
    let entries = request.entries.iter().filter_map(|entry| entry.log_id);
    let ids = entries.chain(request.previous).chain(request.committed);
    let numbers = ids.flat_map(|id| [id.term, id.index]).chain(request.vote.map(|vote| vote.term));
    numbers.max() <= Some(u64::MAX / 2)
}

/// Whether the entry can be applied. The rules for a membership are not repeated here.
fn can_be_applied(entry: &pb::Entry) -> bool {
    match entry.payload.as_ref() {
        Some(pb::entry::Payload::Batch(bytes)) => Batch::decode(bytes).is_ok(),
        Some(pb::entry::Payload::Membership(_)) | None => true,
    }
}

fn membership(entry: &pb::Entry) -> Option<&pb::Membership> {
    match entry.payload.as_ref()? {
        pb::entry::Payload::Membership(members) => Some(members),
        _ => None,
    }
}

fn is_membership(entry: &pb::Entry) -> bool {
    membership(entry).is_some()
}

fn every_voter_is_a_member(members: &pb::Membership) {
    let id = |member: &pb::Member| {
        let disk_id = member.disk_id[..].try_into().expect("16 bytes");
        DiskId(disk_id).node_id().0
    };
    let ids: Vec<u64> = members.members.iter().map(id).collect();
    assert!(ids.is_sorted_by(|a, b| a < b));
    let voters = members.voter_sets.iter().flat_map(|set| &set.node_ids);
    voters.for_each(|id| assert!(ids.contains(id), "{id} votes and is no member"));
}

/// Removes memberships, which have several encodings, and the fields that only `PeerAuth`
/// reads.
fn normalize(mut request: pb::AppendRequest) -> pb::AppendRequest {
    request.known.clear();
    request.others.clear();
    request.reached = 0;
    for entry in request.entries.iter_mut().filter(|entry| is_membership(entry)) {
        entry.payload = Some(pb::entry::Payload::Membership(pb::Membership::default()));
    }
    request
}

/// Checks how a node reads a fault from the leader. The metadata stays the same, and an unknown
/// reason means an unknown outcome.
fn check_fault(raw: pb::ForwardFault) {
    let (fault, again) = fuzz::forward_fault(raw.clone());
    let value = |name: &str| raw.metadata.get(name).cloned();
    match (raw.reason.as_str(), fault) {
        ("NO_LEADER", Fault::NoLeader { leader_address: Some(address) }) => {
            assert_eq!(Some(address.to_string()), value("leader_address"));
        }
        ("NO_LEADER" | "SHUTTING_DOWN", Fault::NoLeader { leader_address: None }) => {}
        ("QUEUE_FULL", Fault::QueueFull { reached }) => {
            assert_eq!(value("limit").and_then(|limit| limit.parse().ok()), Some(reached.limit));
        }
        (reason, Fault::OutcomeUnknown { .. }) => {
            assert!(reason != "NO_LEADER" && reason != "SHUTTING_DOWN");
        }
        (reason, other) => panic!("{reason} became {other}"),
    }
    assert_ne!(again.reason, "SHUTTING_DOWN", "it is not this node that stops");
}

fn snapshot(body: &[u8]) {
    let chunks: Vec<pb::SnapshotChunk> =
        pieces(body).filter_map(|piece| pb::SnapshotChunk::decode(piece).ok()).collect();
    let gathered = fuzz::gather(chunks.clone(), SNAPSHOT_BYTES_MAX).ok();
    assert_eq!(gathered, reassemble(&chunks));
}

fn reassemble(chunks: &[pb::SnapshotChunk]) -> Option<(pb::Vote, Bytes)> {
    let first = chunks.first()?;
    let mut whole = Vec::new();
    for chunk in chunks {
        if chunk.offset != whole.len() as u64 {
            return None;
        }
        whole.extend_from_slice(&chunk.data);
    }
    let good = whole.len() as u64 == first.size && first.size <= SNAPSHOT_BYTES_MAX;
    good.then_some((first.vote?, whole.into()))
}
