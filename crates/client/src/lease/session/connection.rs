//! One Session stream to a node: connecting, sending and receiving.

use std::time::Duration;

use futures_util::StreamExt;
use leasehold_api::Problem;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_net::{endpoint, no_response_message};
use leasehold_types::{AccessRefusal, Address, Fault, with_causes};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::config::CheckedConfig;
use crate::error::{outcome_unknown, unreadable};
use crate::lease::rules::message::Command;
use crate::lease::session::wire::{self, NodeMessage, Welcome};
use crate::transport::channels::{CONNECT_TIMEOUTS_MAX, KEEPALIVE};

/// Capacity of the send queue. If the node or the network is slow, the queue fills up and attempts
/// time out.
const OUTGOING_MAX: usize = 256;

/// Interval of keepalive probes. With the default ttl, renewals come more often and detect a silent
/// node, so a holder sends no probes. The time limit for a response is still [`KEEPALIVE`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// An open stream, on which the node has already sent its welcome message.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) address: Address,
    outgoing: mpsc::Sender<pb::SessionRequest>,
    incoming: Streaming<pb::SessionResponse>,
}

impl Connection {
    /// Connects to a node and waits for its welcome message. Each of the two steps may take
    /// [`CONNECT_TIMEOUTS_MAX`] connect timeouts. The preceding DNS lookup has no time limit.
    ///
    /// # Errors
    /// [`Problem::Access`] if the node denies access. Otherwise a fault.
    pub(crate) async fn dial(
        config: &CheckedConfig,
        address: Address,
    ) -> Result<(Self, Welcome), Problem> {
        let CheckedConfig { connector, runtime, connect_timeout, .. } = config;
        let limit = *connect_timeout * CONNECT_TIMEOUTS_MAX;
        let unreachable = |why| Fault::Unreachable { why };
        let late = || unreachable(no_response_message(&address));
        connector.addresses(&address).await;
        let endpoint =
            endpoint(&address, limit, KEEPALIVE).http2_keep_alive_interval(KEEPALIVE_INTERVAL);
        let channel =
            runtime
                .timeout(limit, connector.connect(endpoint))
                .await
                .ok_or_else(late)?
                .map_err(|error| unreachable(format!("{address}: {}", with_causes(&error))))?;
        let (outgoing, requests) = mpsc::channel(OUTGOING_MAX);
        let greet = async {
            let mut client = LeaseServiceClient::new(channel);
            let answer = client.session(ReceiverStream::new(requests)).await;
            let mut incoming = answer.map_err(|status| Problem::from(&status))?.into_inner();
            loop {
                match read(incoming.next().await)? {
                    NodeMessage::Ignored => {}
                    first => return Ok::<_, Problem>((incoming, first)),
                }
            }
        };
        let (incoming, first) = runtime.timeout(limit, greet).await.ok_or_else(late)??;
        match first {
            NodeMessage::Welcome(welcome) => Ok((Self { address, outgoing, incoming }, welcome)),
            _ => {
                let why = format!("the first message from {address} was not a welcome message");
                Err(outcome_unknown(why).into())
            }
        }
    }

    /// Receives the next message. After an error the stream is unusable. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<NodeMessage, Fault> {
        read(self.incoming.next().await)
    }

    /// How many messages can be sent now.
    pub(crate) fn room(&self) -> usize {
        self.outgoing.capacity()
    }

    /// Like [`next`](Self::next), but returns `None` as soon as the send queue has room. Cancel
    /// safe.
    pub(crate) async fn next_or_writable(&mut self) -> Option<Result<NodeMessage, Fault>> {
        let Self { incoming, outgoing, .. } = self;
        tokio::select! {
            biased;
            message = incoming.next() => Some(read(message)),
            // The permit is dropped immediately. The capacity stays available, because no other
            // task sends.
            _ = outgoing.reserve() => None,
        }
    }

    /// Queues a message if there is [`room`](Self::room). On a broken stream the message is lost,
    /// and [`next`](Self::next) returns the error.
    pub(crate) fn send(&self, attempt: u64, command: Command) {
        if let Err(error) = self.outgoing.try_send(wire::request(attempt, command)) {
            tracing::debug!(address = %self.address, %error, "a message was not sent");
        }
    }
}

fn read(message: Option<Result<pb::SessionResponse, tonic::Status>>) -> Result<NodeMessage, Fault> {
    let message = match message {
        Some(Ok(response)) => wire::node_message(response).map_err(unreadable)?,
        Some(Err(status)) => return Err(fault(&status)),
        None => return Err(outcome_unknown("the node closed the stream")),
    };
    // A stream presents its credential only when it opens. So this refusal ends the stream, and
    // only the next dial shows whether the client's current credential is valid.
    if let NodeMessage::Answered(_, answer) = &message
        && let Some(Problem::Access(refusal @ AccessRefusal::NotAuthenticated { .. })) =
            answer.error()
    {
        return Err(outcome_unknown(refusal.to_string()));
    }
    Ok(message)
}

/// Converts the status that ended a stream. Anything but a fault counts as an unknown outcome.
fn fault(status: &tonic::Status) -> Fault {
    match Problem::from(status) {
        Problem::Fault(fault) => fault,
        other => outcome_unknown(other.to_string()),
    }
}
