//! Planted bugs: a node that answers candidates or the leader wrongly.

use std::sync::Arc;

use futures_util::future::ready;
use futures_util::{FutureExt, StreamExt};
use leasehold_raft::pb;
use leasehold_raft::transport::{PeerFault, PeerHandler, PeerReply, PeerRequest, ReplyFuture, rpc};
use parking_lot::Mutex;

/// What the node does wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) enum VoterBug {
    /// The node does not answer candidates.
    Silent,
    /// The node votes for any candidate of a later term, although it still hears from a leader. It
    /// also grants every pre-vote, and reports the later term to the leader.
    IgnoresLeader,
    /// The node acknowledges log entries without storing them.
    DropsEntries,
}

/// Wraps a node's peer handler, and intercepts the requests that the bug affects.
pub(crate) struct FaultyVoter {
    node: Arc<dyn PeerHandler>,
    voter_bug: VoterBug,
    /// The latest vote that a candidate has asked for.
    asked: Mutex<Option<pb::Vote>>,
}

impl FaultyVoter {
    pub(crate) fn new(node: Arc<dyn PeerHandler>, voter_bug: VoterBug) -> Self {
        Self { node, voter_bug, asked: Mutex::default() }
    }

    fn note(&self, vote: Option<pb::Vote>) {
        let mut asked = self.asked.lock();
        if term(vote) > term(*asked) {
            *asked = vote;
        }
    }

    /// The latest requested vote, if its term is later than the leader's. Reporting this vote makes
    /// the leader step down.
    fn newer_vote(&self, leader: Option<pb::Vote>) -> Option<pb::Vote> {
        let asked = *self.asked.lock();
        asked.filter(|_| term(asked) > term(leader))
    }
}

fn term(vote: Option<pb::Vote>) -> u64 {
    vote.map_or(0, |vote| vote.term)
}

/// The response of a node that has stored all entries of a request.
fn success_reply(request: &pb::AppendRequest) -> pb::AppendReply {
    let last = request.entries.last().and_then(|entry| entry.log_id);
    let matched = pb::Matched { log_id: last.or(request.previous) };
    pb::AppendReply { outcome: Some(pb::append_reply::Outcome::Matched(matched)), reached: 0 }
}

impl PeerHandler for FaultyVoter {
    fn peer_info(&self) -> pb::PeerInfo {
        self.node.peer_info()
    }

    fn handle(&self, call: pb::Call, request: PeerRequest) -> ReplyFuture<PeerReply> {
        match (self.voter_bug, request) {
            (VoterBug::Silent, PeerRequest::Vote(_) | PeerRequest::PreVote(_)) => {
                let why = "the node ignores vote requests".to_owned();
                ready(Err(PeerFault::NoAnswer { why })).boxed()
            }
            // Disguise the request as a leadership transfer, because then the node votes although
            // it still hears from its leader.
            (VoterBug::IgnoresLeader, PeerRequest::Vote(request)) => {
                self.note(request.vote);
                let request = pb::VoteRequest { leadership_transfer: true, ..request };
                self.node.handle(call, PeerRequest::Vote(request))
            }
            (VoterBug::IgnoresLeader, PeerRequest::PreVote(request)) => {
                let node = self.node.clone();
                async move {
                    let reply = node.answer(call, rpc::PreVote(request)).await?;
                    Ok(PeerReply::PreVote(pb::VoteReply { granted: true, ..reply }))
                }
                .boxed()
            }
            (VoterBug::DropsEntries, PeerRequest::Append(request)) => {
                ready(Ok(PeerReply::Append(success_reply(&request)))).boxed()
            }
            (VoterBug::DropsEntries, PeerRequest::StreamAppend(requests)) => {
                let replies = requests.map(|request| Ok(success_reply(&request)));
                ready(Ok(PeerReply::StreamAppend(replies.boxed()))).boxed()
            }
            (_, PeerRequest::Append(request)) => match self.newer_vote(request.vote) {
                Some(vote) => {
                    let outcome = Some(pb::append_reply::Outcome::HigherVote(vote));
                    let reply = pb::AppendReply { outcome, reached: 0 };
                    ready(Ok(PeerReply::Append(reply))).boxed()
                }
                None => self.node.handle(call, PeerRequest::Append(request)),
            },
            (_, request) => self.node.handle(call, request),
        }
    }
}
