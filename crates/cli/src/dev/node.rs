//! Asks one lease node for its status. The answer is only a hint, because the node may be out of
//! date.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::{NodeRole, RenewRequest, StatusRequest, StatusResponse};
use leasehold_api::status_text;
use leasehold_net::{Channel, slow_look_up};
use leasehold_types::Address;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use tonic::Code;
use tonic::transport::Endpoint;

use crate::connect::connector;

/// The error for a server that is not a lease node, such as a store.
pub(crate) const NOT_A_LEASE_NODE: &str = "not a lease node";

/// The error for a server that has not answered in time.
pub(crate) const NO_ANSWER: &str = "no answer";

/// After this time without an answer, a second attempt starts beside the first.
const HEDGE_AFTER: Duration = Duration::from_millis(500);

/// A disk or a link between nodes is named as slow from this time on, as in the logs of the nodes.
const SLOW_US: u64 = 50_000;
/// A node whose sync takes this long counts as failed.
const HANGS_US: u64 = 5_000_000;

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
    /// The members of its cluster; none before it is initialised.
    pub(crate) members: Vec<Member>,
    /// The addresses at which this node calls the members, by their ids. They include its own.
    #[serde(skip)]
    pub(crate) peer_addresses: BTreeMap<u64, String>,
    /// How long its last writes to the log took.
    pub(crate) sync_us: u64,
    /// The round trips to the members that answer it, by their ids.
    pub(crate) round_trips_us: BTreeMap<u64, u64>,
    pub(crate) version: String,
    /// A hash of the access file. Empty if the node checks no rights.
    pub(crate) access_digest: String,
    /// Whether the node accepts connections without TLS.
    pub(crate) accepts_plain_text: bool,
    /// For how much longer a restored cluster grants nothing.
    pub(crate) grace_period_ms: u64,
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
        let peer_addresses = said
            .members
            .iter()
            .map(|member| (member.node_id, member.peer_address.clone()))
            .collect();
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
            peer_addresses,
            sync_us: said.sync_us,
            round_trips_us: said.round_trips_us.into_iter().collect(),
            version: said.version,
            access_digest: said.access_digest,
            accepts_plain_text: said.accepts_plain_text,
            grace_period_ms: said.grace_period_ms,
        }
    }
}

impl NodeReport {
    /// Names this node's disk and links if they are slow, with the measured times.
    pub(crate) fn slowness(&self) -> impl Iterator<Item = String> {
        let links = self.members.iter().filter_map(|Member { node_id, name, .. }| {
            let took = self.round_trips_us.get(node_id)?;
            Some((format!("the round trip from {} to {name}", self.name), *took))
        });
        let all =
            [(format!("syncing the disk of {}", self.name), self.sync_us)].into_iter().chain(links);
        all.filter(|(_, us)| *us >= SLOW_US)
            .map(|(what, us)| format!("slow: {what} takes {}ms", us / 1_000))
    }

    /// The members that do not answer this node's calls.
    pub(crate) fn cannot_call(&self) -> impl Iterator<Item = &Member> {
        let others = self.members.iter().filter(|member| member.node_id != self.node_id);
        others.filter(|member| !self.round_trips_us.contains_key(&member.node_id))
    }

    /// Whether this node calls a member at another address than the member has now.
    pub(crate) fn misses(&self, node_id: u64, peer_address: &str) -> bool {
        self.peer_addresses.get(&node_id).is_some_and(|known| known != peer_address)
    }
}

/// A node's status, and the connection on which it came. Further calls use this connection, because
/// a new one needs another look-up, and a balancer may lead it to another node.
#[derive(Clone, Debug)]
pub(crate) struct Contact {
    pub(crate) report: NodeReport,
    pub(crate) channel: Channel,
}

impl Contact {
    /// Asks the node at `address`, without a time limit. The error is a text for people.
    pub(crate) async fn with(address: &str) -> Result<Self, String> {
        Self::on(dial(address).await?).await
    }

    /// Commits an entry through this node, and checks that the node stores and applies entries
    /// itself. Returns how long the commit took, and updates the report.
    pub(crate) async fn test(&mut self) -> Result<Duration, String> {
        let (before, committed) =
            (self.report.applied_index, test_commit(self.channel.clone()).await);
        let (began, limit) =
            (Instant::now(), straggler_wait(committed.clone().unwrap_or_default()));
        loop {
            // Also after a failure, because the commit may have waited for an election.
            *self = Self::on(self.channel.clone()).await?;
            let (took, NodeReport { applied_index, sync_us, .. }) =
                (committed.clone()?, &self.report);
            if *sync_us >= HANGS_US {
                return Err(format!("its disk has not synced for {}s", sync_us / 1_000_000));
            } else if *applied_index > before {
                return Ok(took);
            } else if began.elapsed() > limit {
                return Err(format!("its own log stays at entry {before}"));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn on(channel: Channel) -> Result<Self, String> {
        match ClusterServiceClient::new(channel.clone()).status(StatusRequest {}).await {
            Ok(said) => Ok(Self { report: said.into_inner().into(), channel }),
            Err(status) if status.code() == Code::Unimplemented => Err(NOT_A_LEASE_NODE.to_owned()),
            Err(status) => Err(explained(status_text(&status))),
        }
    }
}

/// Asks the node at `address`: `host:port`, with or without a scheme.
///
/// # Errors
/// The reason why there is no answer, as a text for people.
pub(crate) async fn ask(address: &str, timeout: Duration) -> Result<NodeReport, String> {
    let asked = tokio::time::timeout(timeout, hedged(|| Contact::with(address))).await;
    Ok(asked.map_err(|_| no_answer(address))??.report)
}

/// The error for an address that has not answered in time. Names a slow look-up.
pub(crate) fn no_answer(address: &str) -> String {
    let slowness = Address::new("address", bare(address)).ok().and_then(|it| slow_look_up(&it));
    slowness.map_or_else(|| NO_ANSWER.to_owned(), |slowness| format!("{NO_ANSWER}: {slowness}"))
}

/// The addresses that an endpoint stands for: one for each node behind a name.
pub(crate) async fn addresses_of(endpoint: &str) -> Vec<String> {
    match Address::new("endpoint", bare(endpoint)) {
        Ok(name) => connector().addresses(&name).await.iter().map(Address::to_string).collect(),
        Err(_) => vec![endpoint.to_owned()],
    }
}

/// Commits a log entry through the node on `channel`, and returns how long that took. The entry
/// renews a request id that no claim has, because that changes nothing and needs no right.
pub(crate) async fn test_commit(channel: Channel) -> Result<Duration, String> {
    let mut id = vec![0; 16];
    getrandom::fill(&mut id).map_err(|error| error.to_string())?;
    let request = RenewRequest { tokens: Vec::new(), request_ids: vec![id.into()] };
    let began = Instant::now();
    let renewed = LeaseServiceClient::new(channel).renew(request).await;
    renewed.map(|_| began.elapsed()).map_err(|status| status_text(&status))
}

/// A hedged request: starts further attempts at growing intervals, and returns the first result. A
/// slow attempt goes on.
pub(crate) async fn hedged<F: Future>(attempt: impl Fn() -> F) -> F::Output {
    let (mut attempts, mut interval) = (FuturesUnordered::new(), HEDGE_AFTER);
    loop {
        attempts.push(attempt());
        if let Ok(Some(result)) = tokio::time::timeout(interval, attempts.next()).await {
            return result;
        }
        interval += interval / 2;
    }
}

/// How much longer to wait for stragglers, when the answers that decide a question have taken
/// `measured`.
pub(crate) fn straggler_wait(measured: Duration) -> Duration {
    Duration::from_secs(1) + measured * 2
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
        Some(io::ErrorKind::TimedOut) => NO_ANSWER.to_owned(),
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
            "the server's certificate is from another CA than --ca"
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
    timeout: Duration,
) -> Vec<Result<NodeReport, String>> {
    futures_util::future::join_all(addresses.iter().map(|address| ask(address, timeout))).await
}
