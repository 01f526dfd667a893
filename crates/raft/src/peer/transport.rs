//! The interface for calls between nodes, without sockets. The messages are those of `peer.proto`.
//!
//! A [`Transport`] creates a [`PeerLink`] to a member. The [`PeerHandler`] of that member answers
//! the calls. [`crate::grpc`] connects links and handlers over the network; tests and the simulator
//! connect them in memory.
//!
//! Every call and every response carries the identity of its sender ([`pb::PeerInfo`]). The
//! receiver verifies this identity first. On an untrusted network, the transport must also
//! authenticate both sides.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_types::{Address, NodeId};

use crate::config::Member;
use crate::identity::ClusterIdentity;

/// Creates links to peers.
pub trait Transport: Send + Sync + Debug + 'static {
    /// Creates a link to `member`. The link connects at its first use, and reconnects after a
    /// failure.
    fn link(&self, member: &Member, lane: Lane, own: &ClusterIdentity) -> Arc<dyn PeerLink>;
}

/// A class of messages between nodes. Each lane has its own connection, so that no lane delays
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Log replication.
    Log,
    /// Heartbeats, votes and read indexes: small and urgent.
    Urgent,
    /// Snapshot transfers.
    Snapshot,
    /// Client commands that a follower passes to the leader.
    Forward,
    /// The large message of a [link test](crate::LinkTest). Each test opens a new connection.
    LinkTest,
}

/// A response with the identity of its sender.
#[derive(Clone, Debug)]
pub struct IdentifiedResponse<T> {
    /// The responding node. Verify it before using `reply`.
    pub by: pb::PeerInfo,
    /// The reply message.
    pub reply: T,
}

/// A future that resolves to the result of a call.
pub type IdentifiedFuture<T> = BoxFuture<'static, Result<IdentifiedResponse<T>, PeerFault>>;

/// A stream of messages.
pub type Messages<T> = BoxStream<'static, T>;

/// A stream of replies. It ends after the first fault.
pub type Replies<T> = BoxStream<'static, Result<T, PeerFault>>;

/// A type of call between nodes. The request type determines the reply type.
pub trait Rpc: Send + 'static {
    /// The reply to this call.
    type Reply: Send + 'static;
    /// Wraps the request in the enum that links carry.
    fn into_request(self) -> PeerRequest;
    /// Unwraps the reply. `None` if `reply` answers another type of call.
    fn from_reply(reply: PeerReply) -> Option<Self::Reply>;
}

macro_rules! rpcs {
    ($($(#[$about:meta])* $name:ident($request:ty) -> $reply:ty;)*) => {
        /// A request of any type, as links carry it.
        pub enum PeerRequest {
            $($(#[$about])* $name($request),)*
        }

        /// A reply of any type, as links carry it.
        pub enum PeerReply {
            $(#[doc = concat!("Answers [`PeerRequest::", stringify!($name), "`].")] $name($reply),)*
        }

        /// One type for each call between nodes.
        pub mod rpc {
            use super::*;

            $(
                $(#[$about])*
                pub struct $name(pub $request);

                impl Rpc for $name {
                    type Reply = $reply;

                    fn into_request(self) -> PeerRequest {
                        PeerRequest::$name(self.0)
                    }

                    fn from_reply(reply: PeerReply) -> Option<Self::Reply> {
                        match reply {
                            PeerReply::$name(reply) => Some(reply),
                            _ => None,
                        }
                    }
                }
            )*
        }
    };
}

rpcs! {
    /// Probes a peer: exchanges identities, and returns the peer's health and the removed members.
    Introduce(pb::IntroduceRequest) -> pb::IntroduceReply;
    /// Appends entries in a single call. Heartbeats use it.
    Append(pb::AppendRequest) -> pb::AppendReply;
    /// A stream of appends, answered in order. It ends when the caller disconnects.
    StreamAppend(Messages<pb::AppendRequest>) -> Replies<pb::AppendReply>;
    /// Asks for a vote.
    Vote(pb::VoteRequest) -> pb::VoteReply;
    /// Asks whether a vote would be granted.
    PreVote(pb::VoteRequest) -> pb::VoteReply;
    /// Sends a snapshot in chunks. An `Err` among the chunks means that the transfer was
    /// interrupted.
    InstallSnapshot(Replies<pb::SnapshotChunk>) -> pb::SnapshotReply;
    /// Announces a leadership transfer and its target.
    TransferLeader(pb::TransferLeaderRequest) -> pb::TransferLeaderReply;
    /// Passes client commands to the leader, which answers each when its outcome is known.
    Forward(pb::ForwardRequest) -> Replies<pb::ForwardReply>;
    /// Asks the leader for a read index: the log position that a node must apply before a
    /// linearizable read.
    ReadIndex(pb::ReadIndexRequest) -> pb::ReadIndexReply;
}

/// Sends calls to one peer.
pub trait PeerLink: Send + Sync + Debug + 'static {
    /// Sends a request. `within` limits the time until the reply arrives, or until a reply stream
    /// opens.
    fn send(
        &self,
        call: pb::Call,
        request: PeerRequest,
        within: Duration,
    ) -> IdentifiedFuture<PeerReply>;

    /// Resolves when the connection of the last call has closed. The future does not keep that
    /// connection open.
    fn closed(&self) -> BoxFuture<'static, ()>;
}

impl dyn PeerLink {
    /// Sends a call and returns the reply to it.
    pub async fn call<R: Rpc>(
        &self,
        call: pb::Call,
        rpc: R,
        within: Duration,
    ) -> Result<IdentifiedResponse<R::Reply>, PeerFault> {
        let IdentifiedResponse { by, reply } = self.send(call, rpc.into_request(), within).await?;
        Ok(IdentifiedResponse { by, reply: unwrap_reply::<R>(reply)? })
    }
}

/// Handles calls from peers; see [`crate::Node::peer_handler`].
///
/// The receiving end of a transport passes each call to this handler, and sends
/// [`PeerHandler::peer_info`] with each response. It must call that method after the response is
/// ready, because the result includes the synced log position.
pub trait PeerHandler: Send + Sync + 'static {
    /// This node's identity, and its synced log position.
    fn peer_info(&self) -> pb::PeerInfo;

    /// Refuses a caller of another cluster before its message is read. `None` does not
    /// mean that the caller is accepted: [`PeerHandler::handle`] still checks it.
    fn refuses(&self, _: &pb::Call) -> Option<PeerFault> {
        None
    }

    /// Handles a request.
    fn handle(&self, call: pb::Call, request: PeerRequest) -> ReplyFuture<PeerReply>;
}

impl dyn PeerHandler {
    /// Handles a call and returns its typed reply.
    pub async fn answer<R: Rpc>(&self, call: pb::Call, rpc: R) -> Result<R::Reply, PeerFault> {
        unwrap_reply::<R>(self.handle(call, rpc.into_request()).await?)
    }
}

fn unwrap_reply<R: Rpc>(reply: PeerReply) -> Result<R::Reply, PeerFault> {
    let other = || PeerFault::Malformed { why: "the reply does not match the call".to_owned() };
    R::from_reply(reply).ok_or_else(other)
}

/// A future that resolves to a handler's reply.
pub type ReplyFuture<T> = BoxFuture<'static, Result<T, PeerFault>>;

/// Why a call between nodes failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerFault {
    /// The peer could not be reached, so the request was not sent.
    #[error("not delivered: {why}")]
    NotDelivered {
        /// What went wrong.
        why: String,
    },
    /// No response came. The request may have taken effect.
    #[error("no answer: {why}")]
    NoAnswer {
        /// What went wrong.
        why: String,
    },
    /// The peer refused the call, for example because of a wrong secret, or a wiped or copied disk
    /// on one side. The request had no effect.
    #[error("{why}")]
    Rejected {
        /// The reason.
        why: String,
    },
    /// A node of this cluster responded, but it is the wrong one or advertises a different address.
    /// The request was not sent.
    #[error("found node {node_id} at this address, but its `advertise_peer_address` is {address}")]
    Misdirected {
        /// The node that answers.
        node_id: NodeId,
        /// The peer address that the node advertises.
        address: Address,
    },
    /// The responding node failed the identity check, so its response is ignored. The request may
    /// have taken effect.
    #[error("the response was ignored: {why}")]
    AnswerRejected {
        /// Why the check failed.
        why: String,
    },
    /// A message violates the protocol. The request had no effect.
    #[error("malformed message: {why}")]
    Malformed {
        /// The violation.
        why: String,
    },
    /// The peer is stopping or has failed.
    #[error("the node is stopping: {why}")]
    Stopping {
        /// The reason.
        why: String,
    },
}
