//! Records every message that a node gets from a peer, and every answer to it.

use std::sync::Arc;

use futures_util::{FutureExt, StreamExt};
use leasehold_api::seal;
use leasehold_raft::pb;
use leasehold_raft::transport::{PeerHandler, PeerReply, PeerRequest, ReplyFuture};
use prost::Message;

use crate::seeds::{Seeds, pieces};

/// The kinds of messages in the target `peer_messages`.
const APPEND: u8 = 0;
const APPENDED: u8 = 1;
const VOTE: u8 = 2;
const VOTED: u8 = 3;
const TRANSFER: u8 = 4;
const TRANSFERRED: u8 = 5;
const FAULT: u8 = 6;
const CHUNKS: u8 = 7;
const SEALED: u8 = 8;
const TARGET: &str = "peer_messages";

pub(crate) struct Notebook {
    pub(crate) node: Arc<dyn PeerHandler>,
    pub(crate) seeds: Seeds,
}

/// Records a request twice: as a message, and sealed as it is sent.
fn appended(seeds: &Seeds, request: &pb::AppendRequest) {
    seeds.message(TARGET, APPEND, request);
    seeds.take(TARGET, SEALED, &seal(request));
}

/// Records a request. A stream is recorded while it is read.
fn asked(seeds: Seeds, request: PeerRequest) -> PeerRequest {
    match &request {
        PeerRequest::Append(request) => appended(&seeds, request),
        PeerRequest::Vote(request) | PeerRequest::PreVote(request) => {
            seeds.message(TARGET, VOTE, request);
        }
        PeerRequest::TransferLeader(request) => seeds.message(TARGET, TRANSFER, request),
        PeerRequest::Forward(request) => {
            seeds.take_whole("core_codec", request.commands.to_vec());
        }
        _ => {}
    }
    match request {
        PeerRequest::StreamAppend(requests) => {
            let note = move |request: &pb::AppendRequest| appended(&seeds, request);
            PeerRequest::StreamAppend(requests.inspect(note).boxed())
        }
        PeerRequest::InstallSnapshot(chunks) => {
            let note = move |chunk: &Result<pb::SnapshotChunk, _>| {
                if let Ok(chunk) = chunk {
                    seeds.take(TARGET, CHUNKS, &pieces([&chunk.encode_to_vec()[..]]));
                }
            };
            PeerRequest::InstallSnapshot(chunks.inspect(note).boxed())
        }
        single => single,
    }
}

/// Records a reply. A stream is recorded while it is read.
fn answered(seeds: Seeds, reply: PeerReply) -> PeerReply {
    use pb::{forwarded_outcome, read_index_reply};
    match &reply {
        PeerReply::Append(reply) => seeds.message(TARGET, APPENDED, reply),
        PeerReply::Vote(reply) | PeerReply::PreVote(reply) => seeds.message(TARGET, VOTED, reply),
        PeerReply::TransferLeader(reply) => seeds.message(TARGET, TRANSFERRED, reply),
        PeerReply::ReadIndex(pb::ReadIndexReply {
            outcome: Some(read_index_reply::Outcome::Fault(fault)),
        }) => seeds.message(TARGET, FAULT, fault),
        _ => {}
    }
    match reply {
        PeerReply::StreamAppend(replies) => {
            let note = move |reply: &Result<pb::AppendReply, _>| {
                if let Ok(reply) = reply {
                    seeds.message(TARGET, APPENDED, reply);
                }
            };
            PeerReply::StreamAppend(replies.inspect(note).boxed())
        }
        PeerReply::Forward(replies) => {
            use forwarded_outcome::Outcome;
            let note = move |reply: &Result<pb::ForwardReply, _>| {
                let outcomes = reply.iter().flat_map(|reply| &reply.outcomes);
                for outcome in outcomes.filter_map(|outcome| outcome.outcome.as_ref()) {
                    match outcome {
                        Outcome::Applied(bytes) => seeds.take_whole("core_codec", bytes.to_vec()),
                        Outcome::Fault(fault) => seeds.message(TARGET, FAULT, fault),
                    }
                }
            };
            PeerReply::Forward(replies.inspect(note).boxed())
        }
        single => single,
    }
}

impl PeerHandler for Notebook {
    fn facts(&self) -> pb::Facts {
        self.node.facts()
    }

    fn handle(&self, call: pb::Call, request: PeerRequest) -> ReplyFuture<PeerReply> {
        let seeds = self.seeds.clone();
        let handled = self.node.handle(call, asked(seeds.clone(), request));
        async move { Ok(answered(seeds, handled.await?)) }.boxed()
    }
}
