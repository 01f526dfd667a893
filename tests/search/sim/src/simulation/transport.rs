//! The Raft transport over the simulated network. Each call is handled in the callee's process.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use leasehold_raft::transport::{
    IdentifiedFuture, IdentifiedResponse, Lane, Messages, PeerFault, PeerLink, PeerReply,
    PeerRequest, Transport,
};
use leasehold_raft::{AsyncRuntime, ClusterIdentity, Member, pb};
use tokio::sync::{mpsc, oneshot};

use super::members::machine_of;
use super::network::{Connection, Host, Network, pipe};
use super::process::{self, ProcessRuntime};

/// The transport of one machine. It finds the other machines by the addresses of the members.
#[derive(Clone, Debug)]
pub(crate) struct SimTransport {
    pub(crate) network: Network,
    pub(crate) node: u64,
}

impl Transport for SimTransport {
    fn link(&self, member: &Member, lane: Lane, _: &ClusterIdentity) -> Arc<dyn PeerLink> {
        let Self { network, node } = self.clone();
        // Messages on these lanes can arrive twice. A forwarded command cannot, because a second
        // copy would be a second request, and a real connection does not repeat messages.
        let repeats = matches!(lane, Lane::Urgent | Lane::Log | Lane::LinkTest);
        let to = machine_of(member);
        let connection = network.connection(Host::Node(node), Host::Node(to));
        Arc::new(Link { network, connection, from: node, to, repeats })
    }
}

#[derive(Clone)]
struct Link {
    network: Network,
    connection: Connection,
    from: u64,
    to: u64,
    repeats: bool,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "link from node {} to node {}", self.from, self.to)
    }
}

fn lost<E>(_: E) -> PeerFault {
    PeerFault::NoAnswer { why: "lost".to_owned() }
}

impl Link {
    /// Sends a stream over a connection from `here` to `there`. The task that sends it belongs to
    /// the calling process.
    fn pipe_stream<T: Send + 'static>(
        &self,
        here: Host,
        there: Host,
        mut items: Messages<T>,
    ) -> Messages<T> {
        let (mut inlet, arrived) = pipe(&self.network, Host::Node(self.from), here, there);
        drop(ProcessRuntime::spawn(async move {
            while let Some(item) = items.next().await {
                if !inlet.send(item) {
                    return;
                }
            }
        }));
        stream::unfold(arrived, |mut arrived: mpsc::UnboundedReceiver<T>| async move {
            arrived.recv().await.map(|item| (item, arrived))
        })
        .boxed()
    }

    /// Prepares a request for sending. Each stream gets its own connection.
    fn wrap_request(&self, request: PeerRequest) -> PeerRequest {
        let (here, there) = (Host::Node(self.from), Host::Node(self.to));
        match request {
            PeerRequest::StreamAppend(requests) => {
                PeerRequest::StreamAppend(self.pipe_stream(here, there, requests))
            }
            PeerRequest::InstallSnapshot(chunks) => {
                PeerRequest::InstallSnapshot(self.pipe_stream(here, there, chunks))
            }
            single => single,
        }
    }

    /// Prepares a reply for sending. Each stream gets its own connection.
    fn wrap_reply(&self, reply: PeerReply) -> PeerReply {
        let (here, there) = (Host::Node(self.from), Host::Node(self.to));
        match reply {
            PeerReply::StreamAppend(replies) => {
                PeerReply::StreamAppend(self.pipe_stream(there, here, replies))
            }
            PeerReply::Forward(replies) => {
                PeerReply::Forward(self.pipe_stream(there, here, replies))
            }
            single => single,
        }
    }
}

/// Copies a request for a network that delivers messages twice. Returns `None` for a stream, which
/// never arrives twice.
fn duplicate(request: &PeerRequest) -> Option<PeerRequest> {
    Some(match request {
        PeerRequest::Introduce(message) => PeerRequest::Introduce(message.clone()),
        PeerRequest::Append(message) => PeerRequest::Append(message.clone()),
        PeerRequest::Vote(message) => PeerRequest::Vote(*message),
        PeerRequest::PreVote(message) => PeerRequest::PreVote(*message),
        PeerRequest::TransferLeader(message) => PeerRequest::TransferLeader(*message),
        PeerRequest::Forward(message) => PeerRequest::Forward(message.clone()),
        PeerRequest::ReadIndex(message) => PeerRequest::ReadIndex(*message),
        PeerRequest::StreamAppend(_) | PeerRequest::InstallSnapshot(_) => return None,
    })
}

impl PeerLink for Link {
    fn closed(&self) -> BoxFuture<'static, ()> {
        self.connection.closed()
    }

    /// Runs the call in the process of the called node, and returns its reply.
    fn send(
        &self,
        call: pb::Call,
        request: PeerRequest,
        within: Duration,
    ) -> IdentifiedFuture<PeerReply> {
        let link = self.clone();
        let (here, there) = (Host::Node(self.from), Host::Node(self.to));
        let again = self.repeats.then(|| duplicate(&request)).flatten();
        let first = self.wrap_request(request);
        let answer = async move {
            link.connection.opened().await;
            let (requester, answer) = oneshot::channel();
            let to_deliver = parking_lot::Mutex::new((Some((requester, first)), again));
            let (network, far) = (link.network.clone(), link.clone());
            network.send(here, there, move || {
                let mut to_deliver = to_deliver.lock();
                let (requester, request) = match to_deliver.0.take() {
                    Some((requester, request)) => (Some(requester), request),
                    None => match to_deliver.1.as_ref().and_then(duplicate) {
                        Some(request) => (None, request),
                        None => return,
                    },
                };
                let peer = far.network.peer(far.to).filter(|_| !far.network.refuses(here, there));
                let Some((pid, handler)) = peer else {
                    if let Some(requester) = requester {
                        let why = format!("node {} refuses connections", far.to);
                        let fault = PeerFault::NotDelivered { why };
                        far.network.reply(there, here, requester, Err(fault));
                    }
                    return;
                };
                let (call, far) = (call.clone(), far.clone());
                process::spawn_in(pid, async move {
                    let reply = handler.handle(call, request).await;
                    let reply = reply.map(|reply| far.wrap_reply(reply));
                    let by = handler.peer_info();
                    if let Some(requester) = requester {
                        let reply = reply.map(|reply| IdentifiedResponse { by, reply });
                        far.network.reply(there, here, requester, reply);
                    }
                });
            });
            answer.await
        };
        async move {
            match ProcessRuntime::timeout(within, answer).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(gone)) => Err(lost(gone)),
                Err(late) => Err(lost(late)),
            }
        }
        .boxed()
    }
}
