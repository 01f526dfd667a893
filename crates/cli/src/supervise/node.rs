//! Asks one lease node for its status. The answer is only a hint, because the node may be out of date.

use std::error::Error;
use std::io;
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::{NodeRole, StatusRequest, StatusResponse};
use leasehold_api::status_text;
use leasehold_net::Channel;
use serde::Serialize;
use tonic::Code;
use tonic::transport::Endpoint;

use crate::connect::connector;

/// The error for a server that is not a lease node, such as a store.
pub(crate) const NOT_A_LEASE_NODE: &str = "not a lease node";

/// The role of a node that was removed from its cluster.
pub(crate) const REMOVED: &str = "removed";

/// The status of a node, from the node's own point of view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct NodeReport {
    pub(crate) cluster_id: String,
    pub(crate) node_id: u64,
    pub(crate) name: String,
    /// leader, follower, candidate, learner, stopping or removed.
    pub(crate) role: &'static str,
    pub(crate) term: u64,
    /// Id and name of the leader, as far as this node knows.
    pub(crate) leader_id: Option<u64>,
    pub(crate) leader: Option<String>,
    pub(crate) applied_index: u64,
    pub(crate) revision: u64,
    /// Number of claims, held and waiting.
    pub(crate) claims: u64,
    /// The largest token that the node knows of.
    pub(crate) last_token: u64,
    /// How many times the node was started.
    pub(crate) incarnation: u64,
    /// The members of its cluster; none before it is founded.
    pub(crate) members: Vec<Member>,
    pub(crate) version: String,
    /// A hash of the access file. Empty if the node checks no rights.
    pub(crate) access_digest: String,
    /// Whether the node accepts connections without TLS.
    pub(crate) accepts_plain_text: bool,
    /// For how much longer a restored cluster grants nothing.
    pub(crate) closed_for_ms: u64,
}

/// A member of a cluster, as a node reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Member {
    pub(crate) node_id: u64,
    pub(crate) name: String,
    pub(crate) client_address: String,
    /// False for a new member that does not have the whole log yet.
    pub(crate) is_voter: bool,
}

impl From<StatusResponse> for NodeReport {
    fn from(said: StatusResponse) -> Self {
        let role = match said.role() {
            NodeRole::Leader => "leader",
            NodeRole::Follower => "follower",
            NodeRole::Candidate => "candidate",
            NodeRole::Learner => "learner",
            NodeRole::Stopping => "stopping",
            NodeRole::Removed => REMOVED,
            NodeRole::Unspecified => "unknown",
        };
        let member = |member: pb::Member| Member {
            node_id: member.node_id,
            name: member.name,
            client_address: member.client_address,
            is_voter: member.is_voter,
        };
        let mut members: Vec<Member> = said.members.into_iter().map(member).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let leader = members.iter().find(|member| member.node_id == said.leader_id);
        Self {
            role,
            leader_id: (said.leader_id != 0).then_some(said.leader_id),
            leader: leader.map(|leader| leader.name.clone()),
            name: said.name,
            cluster_id: said.cluster_id,
            node_id: said.node_id,
            term: said.term,
            applied_index: said.applied_index,
            revision: said.revision,
            claims: said.claims,
            last_token: said.last_token,
            incarnation: said.incarnation,
            members,
            version: said.version,
            access_digest: said.access_digest,
            accepts_plain_text: said.accepts_plain_text,
            closed_for_ms: said.closed_for_ms,
        }
    }
}

/// Asks the node at `address`: `host:port`, with or without a scheme.
///
/// # Errors
/// The reason why there is no answer, as a text for people.
pub(crate) async fn ask(address: &str, patience: Duration) -> Result<NodeReport, String> {
    let asked = async {
        let channel = dial(address).await?;
        let answer = ClusterServiceClient::new(channel).status(StatusRequest {}).await;
        answer.map(|said| said.into_inner().into()).map_err(|status| match status.code() {
            Code::Unimplemented => NOT_A_LEASE_NODE.to_owned(),
            _ => explained(status_text(&status)),
        })
    };
    let timed = tokio::time::timeout(patience, asked).await;
    timed.unwrap_or_else(|_| Err("no answer".to_owned()))
}

/// Connects to the server at `address`: `host:port`, with or without a scheme.
///
/// # Errors
/// As [`connect`], or because the address is malformed.
pub(crate) async fn dial(address: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{}", bare(address)));
    connect(&endpoint.map_err(|error| error.to_string())?).await
}

/// Removes the scheme from an address.
pub(crate) fn bare(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, bare)| bare)
}

/// Connects to a server.
///
/// # Errors
/// The innermost cause, as a text for people.
pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Channel, String> {
    let error = match connector().connect(endpoint.clone()).await {
        Ok(channel) => return Ok(channel),
        Err(error) => error,
    };
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    Err(match cause.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => "connection refused".to_owned(),
        Some(io::ErrorKind::TimedOut) => "no answer".to_owned(),
        _ => explained(cause.to_string()),
    })
}

/// Adds what to do about an error of TLS.
pub(crate) fn explained(error: String) -> String {
    let is_encrypted = connector().is_encrypted();
    let advice = match error.as_str() {
        _ if error.contains("CertificateRequired") => {
            "the server asks for a certificate: pass --cert and --key"
        }
        _ if error.contains("UnknownIssuer") => {
            "the server's certificate is from another authority than --ca"
        }
        _ if error.contains("NotValidForName") => {
            "the server's certificate does not name this address"
        }
        _ if error.contains("InvalidContentType") || error.contains("UnexpectedMessage") => {
            "the server does not use TLS: leave out --ca"
        }
        _ if !is_encrypted
            && (error.contains("http2 error") || error.contains("frame with invalid size")) =>
        {
            "the server seems to use TLS: pass --ca"
        }
        _ => return error,
    };
    format!("{advice} ({error})")
}

pub(crate) async fn ask_all(
    addresses: &[String],
    patience: Duration,
) -> Vec<Result<NodeReport, String>> {
    futures_util::future::join_all(addresses.iter().map(|address| ask(address, patience))).await
}
