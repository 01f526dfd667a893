//! Answers calls from peers: verifies the caller, converts the message, and passes it to the
//! consensus library or to the queue of client commands.

use std::fmt;
use std::future::Future;
use std::mem::take;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::{self, ready};
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_types::NodeId;
use openraft::Raft;
use openraft::entry::EntryPayload;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesResponse, StreamAppendError};
use openraft_rt::AsyncRuntime;

use crate::barrier::ReadPoints;
use crate::config::execution::Execution;
use crate::leadership::election::Elections;
use crate::library::types::{AppendRequest, Types, Vote};
use crate::library::wire::{self, BadMessage};
use crate::log::store::Sealer;
use crate::membership::Members;
use crate::peer::auth::PeerAuth;
use crate::peer::transport::{
    Messages, PeerFault, PeerHandler, PeerReply, PeerRequest, Replies, ReplyFuture,
};
use crate::propose::{Intake, forwarded};
use crate::state_machine::snapshot::SnapshotFile;
use crate::state_machine::{Snapshot, StateMachine};

/// Bytes of the largest snapshot that a peer may send. It is collected in memory before it is
/// installed.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;

pub(crate) struct Handler<RT: AsyncRuntime> {
    pub(crate) raft: Raft<Types<RT>, StateMachine>,
    pub(crate) auth: Arc<PeerAuth>,
    pub(crate) members: Arc<Members<RT>>,
    pub(crate) elections: Arc<Elections<RT>>,
    pub(crate) sealer: Sealer<RT>,
    pub(crate) snapshots: SnapshotFile,
    pub(crate) intake: Intake<RT>,
    pub(crate) read_points: ReadPoints<RT>,
    pub(crate) execution: Execution,
}

impl<RT: AsyncRuntime> fmt::Debug for Handler<RT> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handler")
    }
}

impl<RT: AsyncRuntime> Handler<RT> {
    /// Whether a call only asks which node answers at this address, and this node may tell it the
    /// id of its disk. Everybody who knows this id can take the node into a cluster.
    fn may_say_who_answers(&self, call: &pb::Call) -> bool {
        let may_replace = !self.members.timing.replace_emptied.is_zero();
        may_replace && *call == pb::Call::default() && self.auth.cluster().is_none()
    }

    /// Runs `answer` if the caller's identity is valid.
    fn answer<T, F>(&self, call: &pb::Call, answer: F) -> ReplyFuture<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, PeerFault>> + Send + 'static,
    {
        let (admitted, peers) = (self.auth.admit(call), self.members.peers.clone());
        let (from, call) = (call.from.clone().unwrap_or_default(), call.clone());
        Box::pin(async move {
            admitted?;
            peers.verify(&from, move |auth| auth.verify_call(&call)).await?;
            answer.await
        })
    }
}

impl<RT: AsyncRuntime> PeerHandler for Handler<RT> {
    fn facts(&self) -> pb::Facts {
        self.auth.facts()
    }

    fn refuses(&self, call: &pb::Call) -> Option<PeerFault> {
        if self.may_say_who_answers(call) { None } else { self.auth.admit(call).err() }
    }

    fn handle(&self, call: pb::Call, request: PeerRequest) -> ReplyFuture<PeerReply> {
        match request {
            PeerRequest::Introduce(_) => self.introduce(call).map_ok(PeerReply::Introduce).boxed(),
            PeerRequest::Append(request) => {
                self.append(call, request).map_ok(PeerReply::Append).boxed()
            }
            PeerRequest::StreamAppend(requests) => {
                self.stream_append(call, requests).map_ok(PeerReply::StreamAppend).boxed()
            }
            PeerRequest::Vote(request) => self.vote(call, request).map_ok(PeerReply::Vote).boxed(),
            PeerRequest::PreVote(request) => {
                self.pre_vote(call, request).map_ok(PeerReply::PreVote).boxed()
            }
            PeerRequest::InstallSnapshot(chunks) => {
                self.install_snapshot(call, chunks).map_ok(PeerReply::InstallSnapshot).boxed()
            }
            PeerRequest::TransferLeader(request) => {
                self.transfer_leader(call, request).map_ok(PeerReply::TransferLeader).boxed()
            }
            PeerRequest::Forward(request) => {
                self.forward(call, request).map_ok(PeerReply::Forward).boxed()
            }
            PeerRequest::ReadIndex(_) => self.read_index(call).map_ok(PeerReply::ReadIndex).boxed(),
        }
    }
}

impl<RT: AsyncRuntime> Handler<RT> {
    fn introduce(&self, call: pb::Call) -> ReplyFuture<pb::IntroduceReply> {
        if self.may_say_who_answers(&call) {
            let node = Some(wire::member_to_wire(self.auth.own()));
            return ready(Ok(pb::IntroduceReply { node, ..Default::default() })).boxed();
        }
        let members = self.members.clone();
        self.answer(&call, async move {
            let latencies = &members.latencies;
            let silent = latencies.report().round_trips.into_iter().filter(|(_, t)| t.is_none());
            let unreachable_node_ids = silent.map(|(id, _)| id.0).collect();
            let sync_us = u64::try_from(latencies.own_sync().as_micros()).unwrap_or(u64::MAX);
            let members = members.committed().map(|list| pb::KnownMembers {
                node_ids: list.members.iter().map(|member| member.node_id().0).collect(),
                log_id: Some(wire::log_id_to_wire(list.set_by)),
                removed_node_ids: list.removed().map(|id| id.0).collect(),
            });
            Ok(pb::IntroduceReply { members, node: None, sync_us, unreachable_node_ids })
        })
    }

    fn append(
        &self,
        call: pb::Call,
        mut request: pb::AppendRequest,
    ) -> ReplyFuture<pb::AppendReply> {
        let (raft, leader_view) = (self.raft.clone(), self.read_points.leader_view.clone());
        let (auth, peers) = (self.auth.clone(), self.members.peers.clone());
        self.answer(&call, async move {
            let (known, others) = (take(&mut request.known), take(&mut request.others));
            let request = read_append::<RT>(&auth, request)?;
            leader_view.heard_leader_of(&request.vote);
            let told = known.clone();
            let hear = move |auth: &PeerAuth| auth.hear(&told);
            peers.with_auth(|auth| auth.is_news(&known), hear).await?;
            auth.hear_reach(&others);
            peers.note_if_due().await?;
            let previous = request.prev_log_id;
            let last = request.entries.last().map(|entry| entry.log_id).or(previous);
            let result = match raft.append_entries(request).await? {
                AppendEntriesResponse::Success => Ok(last),
                AppendEntriesResponse::PartialSuccess(matched) => Ok(matched),
                AppendEntriesResponse::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote)),
                AppendEntriesResponse::Conflict => {
                    Err(StreamAppendError::Conflict(wire::present(previous, "previous")?))
                }
            };
            Ok(wire::append_reply_to_wire::<RT>(result))
        })
    }

    fn stream_append(
        &self,
        call: pb::Call,
        requests: Messages<pb::AppendRequest>,
    ) -> ReplyFuture<Replies<pb::AppendReply>> {
        let (raft, leader_view) = (self.raft.clone(), self.read_points.leader_view.clone());
        let auth = self.auth.clone();
        let caller = NodeId(call.from.as_ref().map_or(0, |from| from.node_id));
        self.answer(&call, async move {
            let (leader, reader) = (auth.reached_by(caller), auth.clone());
            let requests = requests.map(move |request| {
                let reached = request.reached;
                let read = read_append::<RT>(&reader, request)?;
                leader_view.heard_leader_of(&read.vote);
                leader.raise(reached);
                Ok(read)
            });
            // An invalid message ends the stream. The leader notices this and opens a new one.
            let requests = requests.take_while(|read: &Result<_, PeerFault>| {
                if let Err(bad) = read {
                    tracing::warn!(%bad, "an append message was malformed");
                }
                future::ready(read.is_ok())
            });
            let requests = requests.filter_map(|read| future::ready(read.ok()));
            let replies = raft.stream_append(requests.boxed());
            let replies = replies.map(move |reply| {
                let reply = wire::append_reply_to_wire::<RT>(reply?);
                Ok(pb::AppendReply { reached: auth.own_reached(), ..reply })
            });
            Ok(replies.boxed())
        })
    }

    fn vote(&self, call: pb::Call, request: pb::VoteRequest) -> ReplyFuture<pb::VoteReply> {
        let elections = self.elections.clone();
        self.answer(&call, async move {
            let mut request = wire::vote_request_from_wire(request)?;
            elections.admit_vote(&mut request);
            Ok(wire::vote_reply_to_wire(&elections.raft.vote(request).await?))
        })
    }

    fn pre_vote(&self, call: pb::Call, request: pb::VoteRequest) -> ReplyFuture<pb::VoteReply> {
        let elections = self.elections.clone();
        self.answer(&call, async move {
            let reply = elections.answer_pre_vote(&wire::vote_request_from_wire(request)?);
            Ok(wire::vote_reply_to_wire(&reply))
        })
    }

    fn install_snapshot(
        &self,
        call: pb::Call,
        chunks: Replies<pb::SnapshotChunk>,
    ) -> ReplyFuture<pb::SnapshotReply> {
        let (raft, sealer) = (self.raft.clone(), self.sealer.clone());
        let (auth, snapshots) = (self.auth.clone(), self.snapshots.clone());
        let (execution, size_max) = (self.execution, SNAPSHOT_BYTES_MAX);
        self.answer(&call, async move {
            let (vote, document) = gather(chunks, size_max).await?;
            let bytes = document.clone();
            // Before installing the snapshot, check that it can be restored, because a bad one
            // would stop this node.
            let received = execution.run::<RT, _, _>(move || snapshots.receive(&bytes)).await;
            let received =
                received.map_err(|error| PeerFault::Stopping { why: error.to_string() })?;
            let received = received
                .map_err(|bad| PeerFault::Malformed { why: leasehold_types::with_causes(&bad) })?;
            let meta = received.meta.clone();
            auth.check_members(meta.last_membership.membership())?;
            let reply =
                raft.install_full_snapshot(vote, Snapshot { meta, snapshot: document }).await?;
            drop(received);
            if let Err(error) = sealer.seal().await {
                // Recorded here, because the consensus library does not see this error.
                let why = format!("could not sync the log after installing a snapshot: {error}");
                auth.cannot_store(&why);
                return Err(PeerFault::Stopping { why });
            }
            Ok(pb::SnapshotReply { vote: Some(wire::vote_to_wire(&reply.vote)) })
        })
    }

    fn transfer_leader(
        &self,
        call: pb::Call,
        request: pb::TransferLeaderRequest,
    ) -> ReplyFuture<pb::TransferLeaderReply> {
        let elections = self.elections.clone();
        self.answer(&call, async move {
            let request = wire::transfer_from_wire(request)?;
            elections.expect_election();
            let reply = elections.raft.handle_transfer_leader(request).await?;
            Ok(wire::transfer_reply_to_wire::<RT>(reply))
        })
    }

    fn forward(
        &self,
        call: pb::Call,
        request: pb::ForwardRequest,
    ) -> ReplyFuture<Replies<pb::ForwardReply>> {
        let intake = self.intake.clone();
        let follower = NodeId(call.from.as_ref().map_or(0, |from| from.node_id));
        self.answer(&call, async move { forwarded::propose(&intake, follower, request) })
    }

    fn read_index(&self, call: pb::Call) -> ReplyFuture<pb::ReadIndexReply> {
        use pb::read_index_reply::Outcome;
        let read_points = self.read_points.clone();
        self.answer(&call, async move {
            let outcome = match read_points.as_leader().await {
                Ok(at) => Outcome::ReadLogId(wire::log_id_to_wire(at)),
                Err(fault) => Outcome::Fault(wire::fault_to_wire(&fault)),
            };
            Ok(pb::ReadIndexReply { outcome: Some(outcome) })
        })
    }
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

/// Puts a snapshot together from its chunks, which must come in order and without gaps.
pub(crate) async fn gather(
    mut chunks: Replies<pb::SnapshotChunk>,
    size_max: u64,
) -> Result<(Vote, Bytes), PeerFault> {
    let broken_off = || PeerFault::Malformed { why: "the snapshot is incomplete".to_owned() };
    let first = chunks.next().await.ok_or_else(broken_off)??;
    let vote = wire::vote_from_wire(first.vote)?;
    let size = first.size;
    if size > size_max {
        let why = format!("a snapshot of {size} bytes; at most {size_max} are allowed");
        return Err(PeerFault::Malformed { why });
    }
    let mut document = BytesMut::new();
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
        return Err(broken_off());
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
