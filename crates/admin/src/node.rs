//! Asks one lease node for its status. The response is only a hint, because the node may be out of
//! date.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold_api::duration_from_response;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::{NodeRole, RenewRequest, StatusRequest, StatusResponse};
use leasehold_net::Channel;
use serde::Serialize;
use tonic::Code;

use crate::error::Error;
use crate::handle::Admin;
use crate::unreachable::timeout_error;

/// A node whose fsync takes this long counts as failed.
pub(crate) const FSYNC_HANG_US: u64 = 5_000_000;

/// A node's role in its cluster. Displayed in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Role(pub(crate) NodeRole);

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            NodeRole::Leader => "leader",
            NodeRole::Follower => "follower",
            NodeRole::Candidate => "candidate",
            NodeRole::Learner => "learner",
            NodeRole::Stopping => "stopping",
            NodeRole::Removed => "removed",
            NodeRole::Unspecified => "unknown",
        })
    }
}

impl Serialize for Role {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The status of a node, from the node's own point of view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[expect(missing_docs, reason = "the names say what the other fields are")]
pub struct NodeReport {
    pub cluster_id: String,
    pub node_id: u64,
    pub name: String,
    pub role: Role,
    pub term: u64,
    /// Id and name of the leader, as far as this node knows.
    pub leader_id: Option<u64>,
    pub leader: Option<String>,
    pub applied_index: u64,
    pub revision: u64,
    /// Number of claims, held and waiting.
    pub claims: u64,
    /// The largest token that the node knows of.
    pub last_token: u64,
    /// How many times the node was started.
    pub incarnation: u64,
    /// The members of its cluster; none before it is initialised.
    pub members: Vec<Member>,
    /// The peer addresses known to this node, including its own, keyed by node id.
    #[serde(skip)]
    pub peer_addresses: BTreeMap<u64, String>,
    /// How long the node's last writes to the log took.
    pub sync_us: u64,
    /// Round-trip times to the members that respond, by node id.
    pub round_trips_us: BTreeMap<u64, u64>,
    pub version: String,
    /// A hash of the access file. Empty if the node checks no permissions.
    pub access_digest: String,
    /// Whether the node accepts connections without TLS.
    pub accepts_plain_text: bool,
    /// The remaining grace period of a restored cluster.
    pub grace_period_remaining_ms: u64,
}

/// A member of a cluster, as a node reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[expect(missing_docs, reason = "the names say what the other fields are")]
pub struct Member {
    pub node_id: u64,
    pub name: String,
    pub client_address: String,
    /// False for a learner that is still catching up.
    pub is_voter: bool,
}

pub(crate) fn us(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl From<StatusResponse> for NodeReport {
    fn from(raw: StatusResponse) -> Self {
        let role = Role(raw.role());
        let member = |member: pb::Member| Member {
            node_id: member.node_id,
            name: member.name,
            client_address: member.client_address,
            is_voter: member.is_voter,
        };
        let peer_addresses = raw
            .members
            .iter()
            .map(|member| (member.node_id, member.peer_address.clone()))
            .collect();
        let mut members: Vec<Member> = raw.members.into_iter().map(member).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let leader = members.iter().find(|member| member.node_id == raw.leader_id);
        Self {
            role,
            leader_id: (raw.leader_id != 0).then_some(raw.leader_id),
            leader: leader.map(|leader| leader.name.clone()),
            name: raw.name,
            cluster_id: raw.cluster_id,
            node_id: raw.node_id,
            term: raw.term,
            applied_index: raw.applied_index,
            revision: raw.revision,
            claims: raw.claims,
            last_token: raw.last_token,
            incarnation: raw.incarnation,
            members,
            peer_addresses,
            sync_us: us(duration_from_response(raw.sync_duration)),
            round_trips_us: raw
                .round_trips
                .into_iter()
                .map(|(id, took)| (id, us(duration_from_response(Some(took)))))
                .collect(),
            version: raw.version,
            access_digest: raw.access_digest,
            accepts_plain_text: raw.accepts_plain_text,
            grace_period_remaining_ms: us(duration_from_response(raw.grace_period_remaining))
                / 1_000,
        }
    }
}

impl NodeReport {
    /// Whether the node claims leadership.
    pub fn leads(&self) -> bool {
        self.leader_id == Some(self.node_id)
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.role.0 == NodeRole::Removed
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_voter)
    }

    /// Whether this node has a stale peer address for the member `node_id`.
    pub(crate) fn has_stale_address(&self, node_id: u64, peer_address: &str) -> bool {
        self.peer_addresses.get(&node_id).is_some_and(|known| known != peer_address)
    }
}

/// A node's status, and the connection that returned it. Further calls use this connection, because
/// a new one needs another DNS lookup, and a load balancer may route it to another node.
#[derive(Clone, Debug)]
pub(crate) struct NodeConnection {
    pub(crate) report: NodeReport,
    pub(crate) channel: Channel,
}

/// The result of a test commit through a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Commit {
    pub(crate) took: Duration,
    /// The last token of the cluster. `None` if the node lags behind this commit.
    pub(crate) last_token: Option<u64>,
}

impl Admin {
    /// Asks the node at `address` for its status. Does not retry or ask other nodes.
    ///
    /// # Errors
    /// [`Error::NoAnswer`] with the reason, or [`Error::WrongService`].
    pub async fn node_status(&self, address: &str) -> Result<NodeReport, Error> {
        let contact = self.with_timeout(self.hedged(|| self.contact(address))).await;
        Ok(contact.ok_or_else(|| timeout_error(address))??.report)
    }

    /// The status of each endpoint that responds within `limit`.
    pub async fn answering_nodes(&self, limit: Duration) -> Vec<NodeReport> {
        let ask = |address| self.config.runtime.timeout(limit, self.node_status(address));
        let answers = join_all(self.config.endpoints.iter().map(String::as_str).map(ask)).await;
        answers.into_iter().flatten().flatten().collect()
    }

    /// Asks the node at `address`, without a time limit.
    pub(crate) async fn contact(&self, address: &str) -> Result<NodeConnection, Error> {
        self.contact_on(self.channel(address)?).await
    }

    pub(crate) async fn contact_on(&self, channel: Channel) -> Result<NodeConnection, Error> {
        match ClusterServiceClient::new(channel.clone()).status(StatusRequest {}).await {
            Ok(answer) => Ok(NodeConnection { report: answer.into_inner().into(), channel }),
            Err(status) if status.code() == Code::Unimplemented => Err(Error::WrongService),
            Err(status) => Err(self.explain(&status)),
        }
    }

    /// Commits an entry through a node, and checks that the node stores and applies entries itself.
    /// Updates the report.
    pub(crate) async fn test_node(&self, node: &mut NodeConnection) -> Result<Commit, Error> {
        let before = node.report.applied_index;
        let committed = self.test_commit(node.channel.clone()).await;
        // A follower may first have to finish a slow fsync.
        let committed_at = self.now();
        let until = committed_at + Duration::from_micros(FSYNC_HANG_US);
        let why = loop {
            // Refresh the status even after a failure, because the commit may have waited for an
            // election.
            *node = self.contact_on(node.channel.clone()).await?;
            let ((took, revision), report) = (committed.clone()?, &node.report);
            if report.sync_us >= FSYNC_HANG_US {
                break format!("its disk has not synced for {}s", report.sync_us / 1_000_000);
            } else if report.applied_index > before {
                let last_token = (report.revision >= revision).then_some(report.last_token);
                // Even the leader's status can trail the response. Without the last token, the
                // stores cannot be checked.
                if last_token.is_some() || self.now() > committed_at + straggler_wait(took) {
                    return Ok(Commit { took, last_token });
                }
            } else if self.now() > until {
                break format!("its log is stuck at entry {before}");
            }
            self.config.runtime.sleep(Duration::from_millis(10)).await;
        };
        Err(Error::NoAnswer(why))
    }

    /// Commits a log entry through the node on `channel`, and returns the latency and the revision.
    /// The entry renews an unused request id, because that changes nothing and needs no permission.
    pub(crate) async fn test_commit(&self, channel: Channel) -> Result<(Duration, u64), Error> {
        let id = self.config.random.draw().to_vec();
        let request = RenewRequest {
            tokens: Vec::new(),
            request_ids: vec![id.into()],
            max_commit_delay: None,
        };
        let began = self.now();
        let renewed = LeaseServiceClient::new(channel).renew(request).await;
        let revision = renewed.map_err(|status| self.explain(&status))?.get_ref().revision;
        Ok((self.now() - began, revision))
    }
}

/// How much longer to wait for slow servers once enough responses have arrived. `measured` is how
/// long those responses took.
pub(crate) fn straggler_wait(measured: Duration) -> Duration {
    Duration::from_secs(1) + measured * 2
}
