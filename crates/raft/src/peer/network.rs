//! Openraft's network interface, implemented with [`Peers`].

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{self, BoxFuture};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_types::NodeId;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
};
use openraft::{AnyError, LogIdOptionExt, OptionalSend, StorageError};
use openraft_rt::{AsyncRuntime, Instant, Select2};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::calls::Peers;
use super::directory::Directory;
use super::latency::Latencies;
use super::pacer::{Pacer, pace, yield_before_duplicate};
use super::piggyback::piggyback;
use super::transport::{Lane, Messages, PeerFault, Replies, Rpc, rpc};
use crate::config::Member;
use crate::config::timing::Timing;
use crate::leadership::quorum_gate::QuorumGate;
use crate::library::types::{
    AppendRequest, AppendResult, MemberRecord, Types, Vote, VoteRequest, VoteResponse,
};
use crate::library::wire::{self, BadMessage};
use crate::log::store::LogReader;
use crate::state_machine::snapshot::SnapshotData;
use crate::state_machine::{Snapshot, io_error};

type RpcResult<T, RT> = Result<T, RPCError<Types<RT>>>;

/// Creates a [`Network`] for each peer.
pub(crate) struct NetworkFactory<RT: AsyncRuntime>(pub(crate) Arc<Shared<RT>>);

/// State shared by the [`Network`]s of all peers.
pub(crate) struct Shared<RT: AsyncRuntime> {
    pub(crate) peers: Arc<Peers<RT>>,
    pub(crate) gate: Arc<QuorumGate<RT>>,
    pub(crate) latencies: Arc<Latencies<RT>>,
    pub(crate) directory: Directory,
    pub(crate) log: LogReader,
    pub(crate) timing: Timing,
    pub(crate) snapshot_chunk_bytes: usize,
    /// The largest log index that any follower has acknowledged.
    pub(crate) acknowledged_max: Arc<AtomicU64>,
    /// How many transfers to a peer have timed out since the last one that succeeded. A new term
    /// does not reset it.
    pub(crate) timeouts: Mutex<BTreeMap<(NodeId, Lane), u32>>,
}

impl<RT: AsyncRuntime> NetworkFactory<RT> {
    fn network(&self, node: &MemberRecord, pipelined: bool) -> Network<RT> {
        let (target, shared) = (node.member.clone(), self.0.clone());
        let (incarnations_version, acknowledged) = Default::default();
        Network { target, shared, pipelined, incarnations_version, acknowledged }
    }
}

/// The timeout of a transfer doubles at most this many times.
const DOUBLINGS_MAX: u32 = 4;

impl<RT: AsyncRuntime> Shared<RT> {
    async fn heartbeat(
        &self,
        target: &Member,
        received: &AtomicU64,
        request: pb::AppendRequest,
    ) -> RpcResult<AppendResult<RT>, RT> {
        let (id, rollback) = (target.node_id(), &self.peers.auth.rollback);
        let incarnations_version = received.load(Ordering::Relaxed);
        let (incarnations_version, known) =
            rollback.starts(id, incarnations_version).unwrap_or((incarnations_version, Vec::new()));
        let others = rollback.peer_positions(id);
        let request = pb::AppendRequest { known, others, ..request };
        let within = self.timing.quorum_timeout + self.latencies.allowance();
        let within = within.min(self.timing.rpc_timeout);
        let reply = self.peers.call(target, Lane::Urgent, rpc::Append(request), within).await;
        let reply = wire::append_reply_from_wire(reply.map_err(rpc_error)?).map_err(bad_reply)?;
        received.store(incarnations_version, Ordering::Relaxed);
        if !matches!(reply, Err(AppendError::HigherVote(_))) {
            self.gate.record_heartbeat_response(RT::Instant::now(), id);
        }
        Ok(reply)
    }

    /// The timeout for a transfer of entries or of a snapshot. It doubles each time a transfer
    /// times out, because the measured latencies do not reflect the bandwidth.
    fn timeout(&self, peer: NodeId, lane: Lane, first: Duration) -> Duration {
        let doublings = self.timeouts.lock().get(&(peer, lane)).copied().unwrap_or(0);
        first * (1 << doublings.min(DOUBLINGS_MAX))
    }

    /// Records the result of a transfer for [`Self::timeout`].
    fn record<T>(
        &self,
        peer: NodeId,
        lane: Lane,
        result: Result<T, PeerFault>,
    ) -> RpcResult<T, RT> {
        match &result {
            Ok(_) => drop(self.timeouts.lock().remove(&(peer, lane))),
            Err(PeerFault::NoAnswer { .. }) => {
                *self.timeouts.lock().entry((peer, lane)).or_default() += 1
            }
            Err(_) => {}
        }
        result.map_err(rpc_error)
    }
}

impl<RT: AsyncRuntime> RaftNetworkFactory<Types<RT>> for NetworkFactory<RT> {
    type Network = Network<RT>;

    async fn new_client(&mut self, _: NodeId, node: &MemberRecord) -> Network<RT> {
        self.network(node, true)
    }

    async fn new_heartbeat_client(&mut self, _: NodeId, node: &MemberRecord) -> Network<RT> {
        self.network(node, false)
    }
}

/// Sends openraft's messages to one peer.
pub(crate) struct Network<RT: AsyncRuntime> {
    /// The peer as the membership entry lists it.
    target: Member,
    shared: Arc<Shared<RT>>,
    /// Whether all appends are sent on one stream. True for replication. Heartbeats are single
    /// calls.
    pipelined: bool,
    /// The version of the members' boot history that the peer last received. Only a newer version
    /// is sent.
    incarnations_version: Arc<AtomicU64>,
    /// How many entries the peer has acknowledged.
    acknowledged: Arc<AtomicU64>,
}

impl<RT: AsyncRuntime> Network<RT> {
    /// The peer at its current address.
    fn target(&self) -> Member {
        self.shared.directory.member(&self.target)
    }

    async fn call<R: Rpc>(&self, lane: Lane, rpc: R) -> RpcResult<R::Reply, RT> {
        let within = self.shared.timing.rpc_timeout;
        self.shared.peers.call(&self.target(), lane, rpc, within).await.map_err(rpc_error)
    }

    /// Fails while the [`QuorumGate`] is closed.
    fn pass_gate(&self, vote: &Vote) -> RpcResult<(), RT> {
        if self.shared.gate.is_open(vote.leader_id.term) {
            return Ok(());
        }
        Err(Unreachable::from_string(
            "cannot reach a majority: the leader pauses to allow an election",
        )
        .into())
    }

    /// Sends a heartbeat, and sends another copy at each interval until one call completes.
    /// Openraft sends no further heartbeat meanwhile. Without the copies, a follower with a slow
    /// link would suspect its leader.
    async fn append_one(&self, request: AppendRequest<RT>) -> RpcResult<AppendResult<RT>, RT> {
        let (vote, request) = (request.vote, wire::append_to_wire(request));
        let (report, mut results) = mpsc::unbounded_channel();
        loop {
            self.pass_gate(&vote)?;
            let (shared, target, incarnations_version) =
                (self.shared.clone(), self.target(), self.incarnations_version.clone());
            let (request, report) = (request.clone(), report.clone());
            // Calls are never cancelled, because HTTP/2 closes a connection after many stream
            // resets.
            drop(RT::spawn(async move {
                drop(report.send(shared.heartbeat(&target, &incarnations_version, request).await));
            }));
            if let Ok(Some(result)) =
                RT::timeout(self.shared.timing.heartbeat, results.recv()).await
            {
                return result;
            }
        }
    }

    /// Sends appends on one stream.
    async fn append_stream(
        &self,
        mut requests: Messages<AppendRequest<RT>>,
    ) -> RpcResult<BoxStream<'static, RpcResult<AppendResult<RT>, RT>>, RT> {
        let Some(first) = requests.next().await else { return Ok(stream::empty().boxed()) };
        self.pass_gate(&first.vote)?;
        let sent = Arc::new(AtomicU64::new(0));
        let counter = sent.clone();
        let requests = stream::once(future::ready(first)).chain(requests);
        let pacer = Arc::new(Pacer::new());
        let requests = pace::<RT>(piggyback::<RT>(requests.boxed()), pacer.clone());
        let peers = self.shared.peers.clone();
        let requests = requests.map(move |request| {
            counter.fetch_add(1, Ordering::Relaxed);
            let reached = peers.auth.reached.get();
            pb::AppendRequest { reached, ..wire::append_to_wire(request) }
        });
        let (shared, target) = (self.shared.clone(), self.target());
        let id = target.node_id();
        let within = shared.timeout(id, Lane::Log, shared.timing.quorum_timeout);
        let call = rpc::StreamAppend(requests.boxed());
        let opens_within = within + shared.latencies.allowance();
        let opened = shared.peers.call(&target, Lane::Log, call, opens_within).await;
        let replies = opened.or_else(|fault| shared.record(id, Lane::Log, Err(fault)))?;
        let follower = shared.peers.auth.rollback.synced_group_counter(id);
        let acknowledged = self.acknowledged.clone();
        let replies = with_reply_timeout(replies, sent, within, shared.latencies.clone());
        let replies = yield_before_duplicate(replies, shared.acknowledged_max.clone());
        let replies = replies.map(move |reply| {
            let reply = reply.or_else(|fault| shared.record(id, Lane::Log, Err(fault)))?;
            follower.raise(reply.reached);
            let reply = wire::append_reply_from_wire(reply).map_err(bad_reply)?;
            // An empty append counts only as a heartbeat, because it succeeds even on a link that
            // drops large packets.
            let next = reply.as_ref().map(LogIdOptionExt::next_index).ok();
            if next.is_some_and(|next| acknowledged.fetch_max(next, Ordering::Relaxed) >= next) {
                shared.gate.record_heartbeat_response(RT::Instant::now(), id);
                return Ok(reply);
            }
            if let Some(next) = next {
                pacer.acknowledged(next, shared.log.committed().next_index());
            }
            shared.gate.record_append_response(RT::Instant::now(), id);
            shared.record(id, Lane::Log, Ok(reply))
        });
        Ok(replies.boxed())
    }

    fn snapshot_chunks(&self, vote: &Vote, document: &Bytes) -> Replies<pb::SnapshotChunk> {
        let size = self.shared.snapshot_chunk_bytes.max(1);
        let (vote, whole, document) = (wire::vote_to_wire(vote), document.len(), document.clone());
        let chunk = move |offset: usize| pb::SnapshotChunk {
            vote: (offset == 0).then_some(vote),
            size: if offset == 0 { whole as u64 } else { 0 },
            offset: offset as u64,
            data: document.slice(offset..document.len().min(offset + size)),
        };
        stream::iter((0..whole.max(1)).step_by(size).map(chunk).map(Ok)).boxed()
    }

    #[expect(clippy::result_large_err, reason = "openraft requires this error type")]
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Types<RT>>, StreamingError<Types<RT>>> {
        let (shared, target) = (&self.shared, self.target());
        let id = target.node_id();
        let _transfer = shared.gate.begin_snapshot(RT::Instant::now(), id);
        // Check that the follower is reachable before reading the snapshot file. Openraft retries
        // several times a second while the follower is down.
        self.call(Lane::Snapshot, rpc::Introduce(pb::IntroduceRequest::default())).await?;
        let read = || snapshot.snapshot.read().map_err(io_error);
        let read = shared.peers.execution.run::<RT, _, _>(read).await.flatten();
        let (document, bytes) =
            read.map_err(|error| StorageError::read_snapshot(None, AnyError::error(error)))?;
        // The file may hold a newer snapshot than openraft expects. That is harmless within one
        // term, because the leader then only underestimates the follower's log.
        if document.meta.last_log_id.is_some_and(|last| last.leader_id.term > vote.leader_id.term) {
            return Err(ReplicationClosed::new("the snapshot is from a later term").into());
        }
        let call = rpc::InstallSnapshot(self.snapshot_chunks(&vote, &bytes));
        let within = shared.timeout(id, Lane::Snapshot, shared.timing.snapshot_whole);
        let reply = shared.peers.call(&target, Lane::Snapshot, call, within).await;
        let reply = shared.record(id, Lane::Snapshot, reply)?;
        let vote = wire::vote_from_wire(reply.vote).map_err(bad_reply)?;
        Ok(SnapshotResponse::new(vote))
    }
}

impl<RT: AsyncRuntime> RaftNetworkV2<Types<RT>> for Network<RT> {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendRequest<RT>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<RT>, RT> {
        self.append_one(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<RT>, RT>>, RT>>
    where
        S: Stream<Item = AppendRequest<RT>> + OptionalSend + Unpin + 'static,
    {
        let this: &'s Self = self;
        if this.pipelined {
            return Box::pin(async move { this.append_stream(input.boxed()).await });
        }
        let one_by_one = input.then(move |request| this.append_one(request));
        Box::pin(async move { Ok(one_by_one.boxed()) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<RT>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<RT>, RT> {
        let reply =
            self.call(Lane::Urgent, rpc::Vote(wire::vote_request_to_wire(&request))).await?;
        wire::vote_reply_from_wire(reply).map_err(bad_reply)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types<RT>>, StreamingError<Types<RT>>> {
        match RT::select2(cancel, self.send_snapshot(vote, snapshot)).await {
            Select2::First(closed) => Err(StreamingError::Closed(closed)),
            Select2::Second(sent) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types<RT>>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types<RT>>, RT> {
        let request = rpc::TransferLeader(wire::transfer_to_wire(&request));
        let reply = self.call(Lane::Urgent, request).await?;
        wire::transfer_reply_from_wire(reply).map_err(bad_reply)
    }
}

/// Fails the stream if a request is pending and no reply arrives within the timeout `silence`, plus
/// the latency allowance. The check runs at intervals of half the timeout, so it may fire early by
/// one interval.
fn with_reply_timeout<RT: AsyncRuntime>(
    replies: Replies<pb::AppendReply>,
    sent: Arc<AtomicU64>,
    silence: Duration,
    latencies: Arc<Latencies<RT>>,
) -> Replies<pb::AppendReply> {
    let state = Some((replies, 0_u64, sent, latencies));
    stream::unfold(state, move |state| async move {
        let (mut replies, answered, sent, latencies) = state?;
        let next = loop {
            if let Ok(next) = RT::timeout(silence / 2, replies.next()).await {
                break Some(next);
            }
            if sent.load(Ordering::Relaxed) > answered {
                break latencies.timeout_at(RT::Instant::now() + silence / 2, replies.next()).await;
            }
        };
        let late = || PeerFault::NoAnswer { why: "an append request timed out".to_owned() };
        let reply = next.unwrap_or_else(|| Some(Err(late())))?;
        let state = reply.is_ok().then_some((replies, answered + 1, sent, latencies));
        Some((reply, state))
    })
    .boxed()
}

/// `Unreachable` makes openraft back off before the next attempt. After a `NetworkError` it retries
/// immediately.
fn rpc_error<RT: AsyncRuntime>(fault: PeerFault) -> RPCError<Types<RT>> {
    match fault {
        PeerFault::NoAnswer { .. } => NetworkError::new(&fault).into(),
        PeerFault::NotDelivered { .. } | PeerFault::Stopping { .. } => {
            Unreachable::new(&fault).into()
        }
        PeerFault::Rejected { .. }
        | PeerFault::Misdirected { .. }
        | PeerFault::AnswerRejected { .. }
        | PeerFault::Malformed { .. } => {
            tracing::warn!(%fault, "a peer refused a call, or its response was ignored");
            Unreachable::new(&fault).into()
        }
    }
}

fn bad_reply<RT: AsyncRuntime>(bad: BadMessage) -> RPCError<Types<RT>> {
    rpc_error(bad.into())
}
