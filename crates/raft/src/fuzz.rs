//! Entry points for the fuzz tests in `tests/search/fuzz/`: they parse bytes from peers and from the disk
//! without a running node. Compiled only with the feature `fuzz`.
//!
//! Each function converts its input into this crate's private types and back. So a fuzz test can
//! compare input and output without access to these types.
#![allow(
    missing_docs,
    reason = "only `tests/search/fuzz/` uses these items, and explains them there"
)]

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::LeaseState;
use leasehold_disk::{Disk, OwnedRecord, StreamOptions};
use leasehold_types::Fault;
use openraft::LogIdOptionExt;
use openraft_rt_tokio::TokioRuntime as RT;
use prost::Message;

use crate::library::wire::{self, fault_from_wire, fault_to_wire};
use crate::log::record::LogRecord;
use crate::state_machine::snapshot::{self, Document};

pub fn append_request(message: pb::AppendRequest) -> Result<pb::AppendRequest, String> {
    wire::append_from_wire::<RT>(message).map(wire::append_to_wire::<RT>).map_err(text)
}

pub fn append_reply(message: pb::AppendReply) -> Result<pb::AppendReply, String> {
    wire::append_reply_from_wire::<RT>(message).map(wire::append_reply_to_wire::<RT>).map_err(text)
}

pub fn vote_request(message: pb::VoteRequest) -> Result<pb::VoteRequest, String> {
    let read = wire::vote_request_from_wire::<RT>(message).map_err(text)?;
    let leadership_transfer = message.leadership_transfer;
    Ok(pb::VoteRequest { leadership_transfer, ..wire::vote_request_to_wire::<RT>(&read) })
}

pub fn vote_reply(message: pb::VoteReply) -> Result<pb::VoteReply, String> {
    let read = wire::vote_reply_from_wire::<RT>(message).map_err(text)?;
    Ok(wire::vote_reply_to_wire::<RT>(&read))
}

pub fn transfer_request(
    message: pb::TransferLeaderRequest,
) -> Result<pb::TransferLeaderRequest, String> {
    let read = wire::transfer_from_wire::<RT>(message).map_err(text)?;
    Ok(wire::transfer_to_wire::<RT>(&read))
}

pub fn transfer_reply(message: pb::TransferLeaderReply) -> Result<pb::TransferLeaderReply, String> {
    let read = wire::transfer_reply_from_wire::<RT>(message).map_err(text)?;
    Ok(wire::transfer_reply_to_wire::<RT>(read))
}

/// Converts a leader's fault message into the fault that a follower returns to its client, and that
/// fault back into a message.
pub fn forward_fault(message: pb::ForwardFault) -> (Fault, pb::ForwardFault) {
    let fault = fault_from_wire(&message);
    (fault.clone(), fault_to_wire(&fault))
}

/// Reassembles a snapshot from its chunks.
pub fn gather(chunks: Vec<pb::SnapshotChunk>, size_max: u64) -> Result<(pb::Vote, Bytes), String> {
    let chunks = stream::iter(chunks.into_iter().map(Ok)).boxed();
    let gathered = crate::node::handler::assemble_snapshot(chunks, size_max)
        .now_or_never()
        .expect("nothing to wait for");
    gathered.map(|(vote, bytes)| (wire::vote_to_wire(&vote), bytes)).map_err(text)
}

/// Decodes a log record and encodes it again.
pub fn log_record(kind: u8, payload: Bytes) -> Result<OwnedRecord, String> {
    LogRecord::decode(kind, payload).map(|record| record.encode()).map_err(text)
}

/// The contents of a recovered log.
#[derive(Clone, Debug, PartialEq)]
pub struct RecoveredLog {
    pub vote: Option<pb::Vote>,
    pub committed: Option<pb::LogId>,
    pub purged: Option<pb::LogId>,
    pub next_index_after_purged: u64,
    pub entries: Vec<pb::Entry>,
}

pub fn recover(disk: Arc<dyn Disk>, options: StreamOptions) -> Result<RecoveredLog, String> {
    let memory = crate::log::recover::recover(disk, options)
        .map_err(|error| leasehold_types::with_causes(&error))?
        .memory;
    Ok(RecoveredLog {
        vote: memory.vote.as_ref().map(wire::vote_to_wire),
        committed: memory.committed.map(wire::log_id_to_wire),
        purged: memory.purged().map(wire::log_id_to_wire),
        next_index_after_purged: memory.purged().next_index(),
        entries: memory.range(..).cloned().map(wire::entry_to_wire).collect(),
    })
}

/// Decodes a snapshot into its header and its state. Before initialisation there is no state.
pub fn open_snapshot(bytes: Bytes) -> Result<(pb::SnapshotHead, Option<LeaseState>), String> {
    let in_one_line = |error: snapshot::BadSnapshot| leasehold_types::with_causes(&error);
    let document = Document::open(bytes).map_err(in_one_line)?;
    let state = document.restore().map_err(in_one_line)?;
    Ok((snapshot::meta_to_head(&document.meta), state))
}

/// Encodes a snapshot.
pub fn make_snapshot(head: pb::SnapshotHead, state: Option<&LeaseState>) -> Result<Bytes, String> {
    let meta = snapshot::read_head(head.encode_to_vec().into()).ok_or("the head is invalid")?;
    Ok(snapshot::encode(&meta, state.map(LeaseState::freeze).as_ref()))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
