//! Converts between the types of openraft and the messages of `peer.proto`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::{DecodeError, LeaseState};
use leasehold_disk::DiskId;
use leasehold_types::{Address, ClusterId, Fault, Name, NodeId};
use openraft::entry::EntryPayload;
use openraft::raft::{
    AppendError, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
};
use openraft_rt::AsyncRuntime;

use super::types::{
    AppendRequest, AppendResult, ClusterKey, Entry, Leadership, LogData, LogId, Membership, Types,
    Vote, VoteRequest, VoteResponse, leavers, records,
};
use crate::config::Member;
use crate::secret::ClusterSecret;

/// Advice for data that has a valid checksum but cannot be decoded. Printed before
/// [`leasehold_disk::ADVICE`].
pub(crate) const MAY_BE_NEWER: &str = "its checksum is valid, so it may have data that only a \
    newer version of leasehold reads: start the version that ran here last. If that does not \
    help";

/// A field of a message is missing or invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} is missing or invalid")]
pub(crate) struct BadMessage {
    pub(crate) field: &'static str,
}

pub(crate) fn present<T>(value: Option<T>, field: &'static str) -> Result<T, BadMessage> {
    value.ok_or(BadMessage { field })
}

pub(crate) fn log_id_to_wire(id: LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, index: id.index }
}

/// The largest term or index accepted from a peer. Additions to such a number cannot overflow.
const NUMBER_MAX: u64 = u64::MAX / 2;

pub(crate) fn log_id_from_wire(id: pb::LogId) -> Result<LogId, BadMessage> {
    if id.term > NUMBER_MAX || id.index > NUMBER_MAX {
        return Err(BadMessage { field: "log id" });
    }
    Ok(LogId::new(Leadership::new(id.term), id.index))
}

pub(crate) fn optional_log_id(id: Option<pb::LogId>) -> Result<Option<LogId>, BadMessage> {
    id.map(log_id_from_wire).transpose()
}

pub(crate) fn vote_to_wire(vote: &Vote) -> pb::Vote {
    pb::Vote {
        term: vote.leader_id.term,
        node_id: vote.leader_id.voted_for.0,
        committed: vote.committed,
    }
}

pub(crate) fn vote_from_wire(vote: Option<pb::Vote>) -> Result<Vote, BadMessage> {
    let pb::Vote { term, node_id, committed } = present(vote, "vote")?;
    if term > NUMBER_MAX {
        return Err(BadMessage { field: "vote.term" });
    }
    let node_id = NodeId(node_id);
    Ok(if committed { Vote::new_committed(term, node_id) } else { Vote::new(term, node_id) })
}

pub(crate) fn membership_to_wire(members: &Membership) -> pb::Membership {
    let voters =
        |set: &BTreeSet<NodeId>| pb::VoterSet { node_ids: set.iter().map(|id| id.0).collect() };
    let cluster = ClusterKey::from_members(members);
    pb::Membership {
        voter_sets: members.get_joint_config().iter().map(voters).collect(),
        members: members.nodes().map(|(_, record)| member_to_wire(&record.member)).collect(),
        cluster_id: cluster.map_or_else(String::new, |cluster| cluster.id.to_string()),
        secret: cluster.map_or_else(Bytes::new, |cluster| cluster.secret.to_bytes()),
        initial_state: cluster.map_or_else(Bytes::new, |cluster| cluster.initial_state.clone()),
        leavers: leavers(members).iter().map(member_to_wire).collect(),
    }
}

pub(crate) fn member_to_wire(member: &Member) -> pb::Member {
    let Member { disk_id, name, client_address, peer_address } = member;
    pb::Member {
        disk_id: Bytes::copy_from_slice(&disk_id.0),
        name: name.to_string(),
        client_address: client_address.to_string(),
        peer_address: peer_address.to_string(),
    }
}

pub(crate) fn member_from_wire(member: pb::Member) -> Result<Member, BadMessage> {
    let address = |text| present(Address::new("member", text).ok(), "member's address");
    Ok(Member {
        disk_id: DiskId(present(member.disk_id[..].try_into().ok(), "member.disk_id")?),
        name: present(Name::new("name", &member.name).ok(), "member.name")?,
        client_address: address(&member.client_address)?,
        peer_address: address(&member.peer_address)?,
    })
}

pub(crate) fn membership_from_wire(message: pb::Membership) -> Result<Membership, BadMessage> {
    let pb::Membership { voter_sets, members, cluster_id, secret, initial_state, leavers } =
        message;
    let voter_sets: Vec<BTreeSet<NodeId>> =
        voter_sets.into_iter().map(|set| set.node_ids.into_iter().map(NodeId).collect()).collect();
    if voter_sets.is_empty() && members.is_empty() {
        return Ok(Membership::default());
    }
    let id = present(ClusterId::new(&cluster_id).ok(), "membership.cluster_id")?;
    let secret = present(ClusterSecret::read(&secret), "membership.secret")?;
    // Validate the state, because an invalid one would crash this node now and at every restart.
    present(LeaseState::restore(&initial_state).ok(), "membership.initial_state")?;
    let cluster = Arc::new(ClusterKey { id, secret, initial_state });
    let leavers: Arc<[Member]> =
        leavers.into_iter().map(member_from_wire).collect::<Result<_, _>>()?;
    let members: Vec<_> = members.into_iter().map(member_from_wire).collect::<Result<_, _>>()?;
    present(Membership::new(voter_sets, records(members, &cluster, &leavers)).ok(), "membership")
}

pub(crate) fn entry_to_wire(entry: Entry) -> pb::Entry {
    use pb::entry::Payload;
    let payload = match entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(data) => Some(Payload::Batch(data.bytes)),
        EntryPayload::Membership(members) => {
            Some(Payload::Membership(membership_to_wire(&members)))
        }
    };
    pb::Entry { log_id: Some(log_id_to_wire(entry.log_id)), payload }
}

pub(crate) fn entry_from_wire(entry: pb::Entry) -> Result<Entry, BadMessage> {
    use pb::entry::Payload;
    let log_id = log_id_from_wire(present(entry.log_id, "entry.log_id")?)?;
    let payload = match entry.payload {
        None => EntryPayload::Blank,
        Some(Payload::Batch(bytes)) => EntryPayload::Normal(LogData::new(bytes)),
        Some(Payload::Membership(members)) => {
            EntryPayload::Membership(membership_from_wire(members)?)
        }
    };
    Ok(Entry { log_id, payload })
}

/// Refuses a batch that cannot be applied. Once stored, it would stop this node now and at every
/// restart.
fn check_batch(bytes: &[u8]) -> Result<LogData, BadMessage> {
    LogData::checked(bytes).map_err(|error| match error {
        DecodeError::OtherDocument { .. } => {
            BadMessage { field: "entry.batch (did a newer version write it?)" }
        }
        _ => BadMessage { field: "entry.batch" },
    })
}

pub(crate) fn append_to_wire<RT: AsyncRuntime>(request: AppendRequest<RT>) -> pb::AppendRequest {
    pb::AppendRequest {
        vote: Some(vote_to_wire(&request.vote)),
        previous: request.prev_log_id.map(log_id_to_wire),
        entries: request.entries.into_iter().map(entry_to_wire).collect(),
        committed: request.leader_commit.map(log_id_to_wire),
        ..pb::AppendRequest::default()
    }
}

pub(crate) fn append_from_wire<RT: AsyncRuntime>(
    request: pb::AppendRequest,
) -> Result<AppendRequest<RT>, BadMessage> {
    let prev_log_id = optional_log_id(request.previous)?;
    let mut entries: Vec<Entry> =
        request.entries.into_iter().map(entry_from_wire).collect::<Result<_, _>>()?;
    for entry in &mut entries {
        if let EntryPayload::Normal(data) = &mut entry.payload {
            *data = check_batch(&data.bytes)?;
        }
    }
    let first = prev_log_id.map_or(Some(0), |previous| previous.index.checked_add(1));
    let due = |at: u64| first.and_then(|first| first.checked_add(at));
    if !(0..).zip(&entries).all(|(at, entry)| due(at) == Some(entry.log_id.index)) {
        return Err(BadMessage { field: "entries" });
    }
    Ok(AppendRequest {
        vote: vote_from_wire(request.vote)?,
        prev_log_id,
        entries,
        leader_commit: optional_log_id(request.committed)?,
    })
}

pub(crate) fn append_reply_to_wire<RT: AsyncRuntime>(reply: AppendResult<RT>) -> pb::AppendReply {
    use pb::append_reply::Outcome;
    let outcome = match reply {
        Ok(matched) => Outcome::Matched(pb::Matched { log_id: matched.map(log_id_to_wire) }),
        Err(AppendError::Conflict { log_id, .. }) => Outcome::Conflict(log_id_to_wire(log_id)),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(vote_to_wire(&vote)),
    };
    pb::AppendReply { outcome: Some(outcome), reached: 0 }
}

pub(crate) fn append_reply_from_wire<RT: AsyncRuntime>(
    reply: pb::AppendReply,
) -> Result<AppendResult<RT>, BadMessage> {
    use pb::append_reply::Outcome;
    Ok(match present(reply.outcome, "outcome")? {
        Outcome::Matched(matched) => Ok(optional_log_id(matched.log_id)?),
        Outcome::Conflict(at) => {
            Err(AppendError::Conflict { log_id: log_id_from_wire(at)?, hint: None })
        }
        Outcome::HigherVote(vote) => Err(AppendError::HigherVote(vote_from_wire(Some(vote))?)),
    })
}

pub(crate) fn vote_request_to_wire<RT: AsyncRuntime>(request: &VoteRequest<RT>) -> pb::VoteRequest {
    pb::VoteRequest {
        vote: Some(vote_to_wire(&request.vote)),
        last_log_id: request.last_log_id.map(log_id_to_wire),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Ignores `leadership_transfer`, which `Elections::admit_vote` handles.
pub(crate) fn vote_request_from_wire<RT: AsyncRuntime>(
    request: pb::VoteRequest,
) -> Result<VoteRequest<RT>, BadMessage> {
    let vote = vote_from_wire(request.vote)?;
    Ok(VoteRequest::new(vote, optional_log_id(request.last_log_id)?))
}

pub(crate) fn vote_reply_to_wire<RT: AsyncRuntime>(reply: &VoteResponse<RT>) -> pb::VoteReply {
    pb::VoteReply {
        vote: Some(vote_to_wire(&reply.vote)),
        granted: reply.vote_granted,
        last_log_id: reply.last_log_id.map(log_id_to_wire),
    }
}

pub(crate) fn vote_reply_from_wire<RT: AsyncRuntime>(
    reply: pb::VoteReply,
) -> Result<VoteResponse<RT>, BadMessage> {
    let vote = vote_from_wire(reply.vote)?;
    Ok(VoteResponse::new(vote, optional_log_id(reply.last_log_id)?, reply.granted))
}

pub(crate) fn transfer_to_wire<RT: AsyncRuntime>(
    request: &TransferLeaderRequest<Types<RT>>,
) -> pb::TransferLeaderRequest {
    pb::TransferLeaderRequest {
        from_leader: Some(vote_to_wire(request.from_leader())),
        to_node_id: request.to_node_id().0,
        last_log_id: request.last_log_id().copied().map(log_id_to_wire),
    }
}

pub(crate) fn transfer_from_wire<RT: AsyncRuntime>(
    request: pb::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<Types<RT>>, BadMessage> {
    let from = vote_from_wire(request.from_leader)?;
    let last = optional_log_id(request.last_log_id)?;
    Ok(TransferLeaderRequest::new(from, NodeId(request.to_node_id), last))
}

pub(crate) fn transfer_reply_to_wire<RT: AsyncRuntime>(
    reply: TransferLeaderResponse<Types<RT>>,
) -> pb::TransferLeaderReply {
    use pb::transfer_leader_reply::Outcome;
    let outcome = match reply {
        Ok(()) => Outcome::Accepted(pb::Accepted {}),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            Outcome::VoteChanged(pb::VoteChanged {
                expected: Some(vote_to_wire(&expected)),
                actual: Some(vote_to_wire(&actual)),
            })
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            Outcome::LogNotFlushed(pb::LogNotFlushed {
                expected: expected.map(log_id_to_wire),
                actual: actual.map(log_id_to_wire),
            })
        }
    };
    pb::TransferLeaderReply { outcome: Some(outcome) }
}

pub(crate) fn transfer_reply_from_wire<RT: AsyncRuntime>(
    reply: pb::TransferLeaderReply,
) -> Result<TransferLeaderResponse<Types<RT>>, BadMessage> {
    use pb::transfer_leader_reply::Outcome;
    Ok(match present(reply.outcome, "outcome")? {
        Outcome::Accepted(pb::Accepted {}) => Ok(()),
        Outcome::VoteChanged(votes) => Err(TransferLeaderError::VoteChanged {
            expected: vote_from_wire(votes.expected)?,
            actual: vote_from_wire(votes.actual)?,
        }),
        Outcome::LogNotFlushed(ids) => Err(TransferLeaderError::LogNotFlushed {
            expected: optional_log_id(ids.expected)?,
            actual: optional_log_id(ids.actual)?,
        }),
    })
}

pub(crate) fn fault_to_wire(fault: &Fault) -> pb::ForwardFault {
    let metadata = fault.metadata().into_iter().map(|(name, value)| (name.to_owned(), value));
    pb::ForwardFault { reason: fault.reason().to_owned(), metadata: metadata.collect() }
}

/// Converts a fault from the leader into the fault that this node returns to its client. A reason
/// that this version does not know becomes [`Fault::OutcomeUnknown`].
pub(crate) fn fault_from_wire(fault: &pb::ForwardFault) -> Fault {
    match Fault::from_metadata(&fault.reason, &|name| fault.metadata.get(name).cloned()) {
        // The leader is stopping, not this node. Another node will lead.
        Some(Fault::ShuttingDown) => Fault::NoLeader { leader_address: None },
        Some(fault @ Fault::StorageFailed { .. }) => {
            Fault::OutcomeUnknown { why: format!("the leader reported: {fault}") }
        }
        Some(fault) => fault,
        None => Fault::OutcomeUnknown { why: format!("the leader reported {}", fault.reason) },
    }
}

#[cfg(test)]
mod tests {
    use openraft_rt_tokio::TokioRuntime;

    use super::*;

    fn request(previous: Option<u64>, indexes: &[u64]) -> pb::AppendRequest {
        let entry = |index: &u64| Entry {
            log_id: LogId::new(Leadership::new(3), *index),
            payload: EntryPayload::Blank,
        };
        append_to_wire(AppendRequest::<TokioRuntime> {
            vote: Vote::new_committed(3, NodeId(1)),
            prev_log_id: previous.map(|index| LogId::new(Leadership::new(3), index)),
            entries: indexes.iter().map(entry).collect(),
            leader_commit: None,
        })
    }

    #[test]
    fn a_storage_fault_or_an_unknown_fault_of_the_leader_means_an_unknown_outcome() {
        let storage = fault_to_wire(&Fault::StorageFailed { why: "full".to_owned() });
        for fault in [pb::ForwardFault { reason: "NEWER".to_owned(), ..storage.clone() }, storage] {
            assert!(matches!(fault_from_wire(&fault), Fault::OutcomeUnknown { .. }), "{fault:?}");
        }
    }

    #[test]
    fn non_contiguous_entries_are_refused() {
        let read =
            |request| append_from_wire::<TokioRuntime>(request).map(|read| read.entries.len());
        assert_eq!(read(request(Some(4), &[5, 6])), Ok(2));
        assert_eq!(read(request(None, &[0, 1])), Ok(2));
        assert_eq!(read(request(Some(4), &[])), Ok(0));
        let gap = BadMessage { field: "entries" };
        assert_eq!(read(request(Some(4), &[7, 8])), Err(gap));
        assert_eq!(read(request(Some(4), &[5, 7])), Err(gap));
        let beyond = BadMessage { field: "log id" };
        assert_eq!(read(request(Some(u64::MAX), &[u64::MAX])), Err(beyond));
        assert_eq!(read(request(Some(u64::MAX - 1), &[u64::MAX, 0])), Err(beyond));
    }
}
