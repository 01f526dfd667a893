//! Finds the leader and connects to it.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::lease::v1::{SessionRequest, SessionResponse};
use leasehold_net::{Channel, Connector, TcpConnector};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Endpoint;

/// Maximum number of messages that wait to be sent on a connection.
pub(crate) const OUTGOING_MAX: usize = 1_024;
/// Time limit for connecting to a node and receiving its welcome message.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The servers that a run sends its load to.
#[derive(Clone, Debug)]
pub struct Target {
    /// Addresses (`host:port`) of one or more lease nodes.
    pub endpoints: Vec<String>,
    /// Address (`host:port`) of the store.
    pub store: Option<String>,
    /// Opens the connections, with or without TLS.
    pub connector: Arc<dyn Connector>,
}

impl Default for Target {
    /// A target with no addresses and a plaintext connector.
    fn default() -> Self {
        Self { endpoints: Vec::new(), store: None, connector: Arc::new(TcpConnector) }
    }
}

/// An open Session stream, and the connection it is on.
pub(crate) struct Stream {
    cluster_id: String,
    pub(crate) node: Endpoint,
    pub(crate) channel: Channel,
    pub(crate) outgoing: mpsc::Sender<SessionRequest>,
    pub(crate) incoming: Streaming<SessionResponse>,
}

/// Connects to the leader that the first reachable endpoint reports. If the leader is unknown or
/// unreachable, stays with that endpoint. On failure, returns the last endpoint's error.
pub(crate) async fn dial_leader(target: &Target) -> Result<Stream, String> {
    let mut why = "no endpoints".to_owned();
    for endpoint in &target.endpoints {
        match dial(target, endpoint).await {
            Ok((stream, None)) => return Ok(stream),
            Ok((stream, Some(leader))) => {
                return Ok(match dial(target, &leader).await {
                    Ok((leading, _)) if leading.cluster_id == stream.cluster_id => leading,
                    _ => stream,
                });
            }
            Err(error) => why = format!("{endpoint}: {error}"),
        }
    }
    Err(why)
}

/// Connects to a node and opens a stream. Also returns the leader's address if another node is the
/// leader.
async fn dial(target: &Target, address: &str) -> Result<(Stream, Option<String>), String> {
    let late = |_| "no welcome message in time".to_owned();
    let welcomed = tokio::time::timeout(DIAL_TIMEOUT, async {
        let channel = connect(target, address).await?;
        let (outgoing, requests) = mpsc::channel(OUTGOING_MAX);
        let mut client = LeaseServiceClient::new(channel.clone());
        let answer = client.session(ReceiverStream::new(requests)).await;
        let mut incoming = answer.map_err(|status| status.message().to_owned())?.into_inner();
        let first = incoming.message().await.map_err(|status| status.message().to_owned())?;
        let Some(Message::Welcome(welcome)) = first.and_then(|response| response.message) else {
            return Err("the first message was not a welcome".to_owned());
        };
        let elsewhere = welcome.leader_id != welcome.node_id && !welcome.leader_address.is_empty();
        let leader = elsewhere.then_some(welcome.leader_address);
        let (node, cluster_id) = (endpoint(address)?, welcome.cluster_id);
        Ok((Stream { cluster_id, node, channel, outgoing, incoming }, leader))
    });
    welcomed.await.map_err(late)?
}

/// Opens a connection to `address`: `host:port`, with or without a scheme.
pub(crate) async fn connect(target: &Target, address: &str) -> Result<Channel, String> {
    target.connector.connect(endpoint(address)?).await.map_err(|_| "cannot connect".to_owned())
}

fn endpoint(address: &str) -> Result<Endpoint, String> {
    let bare = address.split_once("://").map_or(address, |(_, bare)| bare);
    let endpoint = Endpoint::from_shared(format!("http://{bare}"));
    let endpoint = endpoint.map_err(|error| error.to_string())?;
    Ok(endpoint.connect_timeout(DIAL_TIMEOUT).tcp_nodelay(true))
}
