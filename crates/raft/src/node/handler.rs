//! Handles calls from peers: verifies the caller, converts the message, and passes it to openraft
//! or to the queue of client commands.

use std::mem::take;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, future};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_types::NodeId;
use openraft::entry::EntryPayload;
use openraft::errors::{Fatal, RaftError};
use openraft_rt::AsyncRuntime;

use crate::leadership::election::Elections;
use crate::library::types::{AppendRequest, Types, Vote};
use crate::library::wire::{self, BadMessage};
use crate::log::store::Sealer;
use crate::membership::Members;
use crate::peer::auth::PeerAuth;
use crate::peer::rollback::{RollbackDetector, peer_info::parse_incarnation};
use crate::peer::transport::{
    Messages, PeerFault, PeerHandler, PeerReply, PeerRequest, Replies, ReplyFuture,
};
use crate::propose::forwarded;
use crate::replica::Replica;
use crate::state_machine::{Snapshot, snapshot};
use crate::status::NodeFailure;

/// Maximum size of a snapshot from a peer, in bytes. A snapshot is collected in memory before it is
/// installed.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;
/// At most this many bytes are preallocated for a snapshot. Preallocation helps, because growing a
/// buffer briefly doubles its memory.
const SNAPSHOT_BYTES_RESERVED: u64 = 256 << 20;

pub(crate) struct Handler<RT: AsyncRuntime> {
    pub(crate) replica: Arc<Replica<RT>>,
    pub(crate) members: Arc<Members<RT>>,
    pub(crate) elections: Arc<Elections<RT>>,
    pub(crate) sealer: Arc<Sealer<RT>>,
}

impl<RT: AsyncRuntime> PeerHandler for Arc<Handler<RT>> {
    fn peer_info(&self) -> pb::PeerInfo {
        self.replica.peers.auth.peer_info()
    }

    fn refuses(&self, call: &pb::Call) -> Option<PeerFault> {
        let auth = &self.replica.peers.auth;
        if self.may_reveal_identity(call) { None } else { auth.admit(call).err() }
    }

    fn handle(&self, call: pb::Call, request: PeerRequest) -> ReplyFuture<PeerReply> {
        if matches!(request, PeerRequest::Introduce(_)) && self.may_reveal_identity(&call) {
            let node = Some(wire::member_to_wire(self.replica.own()));
            let reply = pb::IntroduceReply { node, ..Default::default() };
            return Box::pin(future::ok(PeerReply::Introduce(reply)));
        }
        let (admitted, handler) = (self.replica.peers.auth.admit(&call), self.clone());
        Box::pin(async move {
            admitted?;
            let peers = &handler.replica.peers;
            let from = peers.auth.caller(&call)?.clone();
            let remembers = may_remember_caller::<RT>(&peers.auth, &request)?;
            let check = if remembers { RollbackDetector::verify } else { RollbackDetector::check };
            peers.verify(&from, move |auth| check(&auth.rollback, auth.caller(&call)?)).await?;
            handler.dispatch(NodeId(from.node_id), request).await
        })
    }
}

impl<RT: AsyncRuntime> Handler<RT> {
    /// Whether the call is an anonymous identity query, and this node may reveal its disk id.
    /// Anyone who knows that id can add the node to a cluster.
    fn may_reveal_identity(&self, call: &pb::Call) -> bool {
        let may_replace = !self.replica.timing.replace_emptied_after.is_zero();
        may_replace && *call == pb::Call::default() && self.replica.peers.auth.cluster().is_none()
    }

    /// Handles the request of a verified peer.
    async fn dispatch(&self, from: NodeId, request: PeerRequest) -> Result<PeerReply, PeerFault> {
        let (raft, read_indexes) = (&self.replica.raft, &self.members.read_indexes);
        Ok(match request {
            PeerRequest::Introduce(_) => PeerReply::Introduce(self.introduce()),
            PeerRequest::Append(request) => PeerReply::Append(self.append(request).await?),
            PeerRequest::StreamAppend(requests) => {
                PeerReply::StreamAppend(self.stream_append(from, requests))
            }
            PeerRequest::Vote(message) => {
                let mut request = wire::vote_request_from_wire(message)?;
                self.elections.admit_vote(&mut request, message.leadership_transfer);
                PeerReply::Vote(wire::vote_reply_to_wire(&raft.vote(request).await?))
            }
            PeerRequest::PreVote(request) => {
                let reply = self.elections.answer_pre_vote(&wire::vote_request_from_wire(request)?);
                PeerReply::PreVote(wire::vote_reply_to_wire(&reply))
            }
            PeerRequest::InstallSnapshot(chunks) => {
                PeerReply::InstallSnapshot(self.install_snapshot(chunks).await?)
            }
            PeerRequest::TransferLeader(request) => {
                let request = wire::transfer_from_wire(request)?;
                self.elections.expect_election();
                let reply = raft.handle_transfer_leader(request).await?;
                PeerReply::TransferLeader(wire::transfer_reply_to_wire::<RT>(reply))
            }
            PeerRequest::Forward(request) => {
                PeerReply::Forward(forwarded::propose(&read_indexes.queue, from, request)?)
            }
            PeerRequest::ReadIndex(_) => {
                use pb::read_index_reply::Outcome;
                let outcome = match read_indexes.as_leader().await {
                    Ok(at) => Outcome::ReadLogId(wire::log_id_to_wire(at)),
                    Err(fault) => Outcome::Fault(wire::fault_to_wire(&fault)),
                };
                PeerReply::ReadIndex(pb::ReadIndexReply { outcome: Some(outcome) })
            }
        })
    }

    fn introduce(&self) -> pb::IntroduceReply {
        let latencies = &self.replica.latencies;
        latencies.record_incoming_probe();
        let silent = latencies.report().round_trips.into_iter().filter(|(_, t)| t.is_none());
        let unreachable_node_ids = silent.map(|(id, _)| id.0).collect();
        let sync_us = u64::try_from(latencies.max_sync_latency().as_micros()).unwrap_or(u64::MAX);
        let removed = self.members.committed().map(|it| it.removed().map(|id| id.0).collect());
        let removed_node_ids = removed.unwrap_or_default();
        let applied_index = self.replica.progress.borrow().applied.map_or(0, |at| at.index);
        pb::IntroduceReply {
            node: None,
            sync_us,
            unreachable_node_ids,
            removed_node_ids,
            applied_index,
            priority: latencies.own_priority().0,
            uptime_ms: u64::try_from(self.replica.uptime().as_millis()).unwrap_or(u64::MAX),
        }
    }

    async fn append(&self, mut request: pb::AppendRequest) -> Result<pb::AppendReply, PeerFault> {
        let Replica { raft, peers, leader_view, .. } = &*self.replica;
        let (known, others) = (take(&mut request.known), take(&mut request.others));
        let request = read_append::<RT>(&peers.auth, request)?;
        leader_view.record_leader_contact(&request.vote);
        let starts = known.clone();
        let hear = move |auth: &PeerAuth| auth.rollback.record_starts(&starts);
        peers.with_auth(|auth| auth.rollback.has_new_start(&known), hear).await?;
        peers.auth.rollback.record_positions(&others);
        peers.save_if_due().await?;
        Ok(wire::append_reply_to_wire::<RT>(raft.append_entries(request).await?))
    }

    fn stream_append(
        &self,
        leader: NodeId,
        requests: Messages<pb::AppendRequest>,
    ) -> Replies<pb::AppendReply> {
        let (replica, auth) = (self.replica.clone(), self.replica.peers.auth.clone());
        let leader_reached = auth.rollback.synced_group_counter(leader);
        // An invalid message ends the stream. The leader notices this and opens a new one.
        let requests = requests.scan((), move |(), request| {
            let reached = request.reached;
            let read = read_append::<RT>(&replica.peers.auth, request);
            match &read {
                Ok(read) => {
                    replica.leader_view.record_leader_contact(&read.vote);
                    leader_reached.raise(reached);
                }
                Err(bad) => tracing::warn!(%bad, "an append message was malformed"),
            }
            future::ready(read.ok())
        });
        let replies = self.replica.raft.stream_append(requests.boxed()).map(move |reply| {
            let reply = wire::append_reply_to_wire::<RT>(reply?);
            Ok(pb::AppendReply { reached: auth.reached.get(), ..reply })
        });
        replies.boxed()
    }

    async fn install_snapshot(
        &self,
        chunks: Replies<pb::SnapshotChunk>,
    ) -> Result<pb::SnapshotReply, PeerFault> {
        let Replica { raft, peers, failure, .. } = &*self.replica;
        let (vote, document) = assemble_snapshot(chunks, SNAPSHOT_BYTES_MAX).await?;
        let bytes = document.clone();
        // Before installing the snapshot, check that it can be read, because a bad one would
        // stop this node.
        let checked = peers.execution.run::<RT, _, _>(move || snapshot::check(bytes)).await;
        let meta = checked
            .map_err(|error| PeerFault::Stopping { why: error.to_string() })?
            .map_err(|bad| PeerFault::Malformed { why: leasehold_types::with_causes(&bad) })?;
        peers.auth.check_members(meta.last_membership.membership())?;
        let snapshot = snapshot::SnapshotData::Received(document);
        let reply = raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await?;
        if let Err(error) = self.sealer.seal().await {
            // Recorded here, because openraft does not see this error.
            let why = format!("could not sync the log after installing a snapshot: {error}");
            failure.record(NodeFailure::Storage { why: why.clone() });
            return Err(PeerFault::Stopping { why });
        }
        Ok(pb::SnapshotReply { vote: Some(wire::vote_to_wire(&reply.vote)) })
    }
}

/// Validates a request before its caller's identity is stored, because a refused call must have no
/// side effects. Returns false if the request may still be refused later.
fn may_remember_caller<RT: AsyncRuntime>(
    auth: &PeerAuth,
    request: &PeerRequest,
) -> Result<bool, PeerFault> {
    match request {
        PeerRequest::PreVote(_) | PeerRequest::Forward(_) | PeerRequest::InstallSnapshot(_) => {
            return Ok(false);
        }
        PeerRequest::Append(request) => {
            request
                .known
                .iter()
                .try_for_each(|peer_info| parse_incarnation(peer_info).map(drop))?;
            read_append::<RT>(auth, request.clone())?;
        }
        PeerRequest::Vote(request) => _ = wire::vote_request_from_wire::<RT>(*request)?,
        PeerRequest::TransferLeader(request) => _ = wire::transfer_from_wire::<RT>(*request)?,
        PeerRequest::Introduce(_) | PeerRequest::StreamAppend(_) | PeerRequest::ReadIndex(_) => {}
    }
    Ok(true)
}

/// Converts an append, and checks its member lists before they are stored.
fn read_append<RT: AsyncRuntime>(
    auth: &PeerAuth,
    request: pb::AppendRequest,
) -> Result<AppendRequest<RT>, PeerFault> {
    let request = wire::append_from_wire::<RT>(request)?;
    for entry in &request.entries {
        if let EntryPayload::Membership(members) = &entry.payload {
            auth.check_members(members)?;
        }
    }
    Ok(request)
}

/// Reassembles a snapshot from its chunks, which must come in order and without gaps.
pub(crate) async fn assemble_snapshot(
    mut chunks: Replies<pb::SnapshotChunk>,
    size_max: u64,
) -> Result<(Vote, Bytes), PeerFault> {
    let incomplete = || PeerFault::Malformed { why: "the snapshot is incomplete".to_owned() };
    let first = chunks.next().await.ok_or_else(incomplete)??;
    let vote = wire::vote_from_wire(first.vote)?;
    let size = first.size;
    if size > size_max {
        let why = format!("a snapshot of {size} bytes; at most {size_max} are allowed");
        return Err(PeerFault::Malformed { why });
    }
    let mut document = BytesMut::with_capacity(size.min(SNAPSHOT_BYTES_RESERVED) as usize);
    let mut next = Some(first);
    while let Some(chunk) = next {
        let (at, len) = (document.len() as u64, chunk.data.len() as u64);
        if chunk.offset != at || at + len > size {
            let why = format!(
                "a snapshot chunk of {len} bytes at offset {}; expected offset {at} of {size}",
                chunk.offset
            );
            return Err(PeerFault::Malformed { why });
        }
        document.extend_from_slice(&chunk.data);
        next = chunks.next().await.transpose()?;
    }
    if document.len() as u64 != size {
        return Err(incomplete());
    }
    Ok((vote, document.freeze()))
}

impl From<BadMessage> for PeerFault {
    fn from(bad: BadMessage) -> Self {
        Self::Malformed { why: bad.to_string() }
    }
}

impl<RT: AsyncRuntime> From<Fatal<Types<RT>>> for PeerFault {
    fn from(fatal: Fatal<Types<RT>>) -> Self {
        Self::Stopping { why: fatal.to_string() }
    }
}

impl<RT: AsyncRuntime> From<RaftError<Types<RT>>> for PeerFault {
    fn from(error: RaftError<Types<RT>>) -> Self {
        Self::Stopping { why: error.to_string() }
    }
}
