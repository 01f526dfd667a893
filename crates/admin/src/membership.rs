//! Finds the leader, and gets the committed list of members from it.

use std::fmt;

use futures_util::StreamExt;
use futures_util::future::ready;
use futures_util::stream::FuturesUnordered;
use leasehold_api::pb::admin::v1::{ChangeMembersRequest, ChangeMembersResponse, ListedNode};
use leasehold_client::Error::Members;
use leasehold_net::for_cluster;
use leasehold_types::{ClusterId, MembersRefusal};
use serde::Serialize;

use crate::error::Error;
use crate::handle::{Admin, AdminService};
use crate::node::{Member, NodeConnection, NodeReport};
use crate::node_infos::NodeInfo;
use crate::progress::{Progress, transient_message};

/// A cluster and its members after an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterMembers {
    /// The id of the cluster.
    pub cluster_id: String,
    /// The members, in the order of their names.
    pub members: Vec<Member>,
    /// False if there was nothing to do.
    pub changed: bool,
}

impl fmt::Display for ClusterMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |member: &Member| match member.is_voter {
            true => member.name.clone(),
            false => format!("{} (not a voter yet)", member.name),
        };
        let names: Vec<String> = self.members.iter().map(name).collect();
        write!(f, "cluster {}: {}", self.cluster_id, names.join(", "))
    }
}

/// The committed members of a cluster, as its leader has confirmed them.
pub(crate) struct Membership {
    pub(crate) leader: NodeConnection,
    pub(crate) members: Vec<Member>,
    /// The nodes that were recently removed or are being removed, oldest first.
    pub(crate) leavers: Vec<Member>,
}

impl Membership {
    pub(crate) fn member(&self, node_id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.node_id == node_id)
    }

    pub(crate) fn is_voter(&self, node_id: u64) -> bool {
        self.member(node_id).is_some_and(|member| member.is_voter)
    }

    pub(crate) fn unknown_member_error(&self, text: &str) -> Error {
        Error::Usage(format!(
            "{text:?} is not a member of cluster {}; give the name, address or id of one of these: \
             {}",
            self.leader.report.cluster_id,
            format_members(&self.members)
        ))
    }

    pub(crate) fn into_members(self, changed: bool) -> ClusterMembers {
        ClusterMembers { cluster_id: self.leader.report.cluster_id, members: self.members, changed }
    }
}

impl Admin {
    pub(crate) async fn membership(&self, progress: &mut Progress) -> Result<Membership, Error> {
        self.commit(&[], &[], progress).await
    }

    /// Retries a membership change until the leader confirms that it is committed. The change
    /// identifies nodes by id, so that a retry cannot affect another node with the same name.
    pub(crate) async fn commit(
        &self,
        add: &[NodeInfo],
        remove: &[u64],
        progress: &mut Progress,
    ) -> Result<Membership, Error> {
        let (cluster_id, mut refused_since) = (self.cluster_id()?, None);
        let request = ChangeMembersRequest {
            add: add.iter().filter_map(|(_, node)| node.node.clone()).collect(),
            remove_node_ids: remove.to_vec(),
        };
        loop {
            let (refused_before, began) = (refused_since.take(), self.now());
            let Some(leader) = self.leader(cluster_id.as_ref()).await else {
                let state = "waiting for a leader (`leasehold status` says why there is none)";
                progress.wait(state.to_owned(), began).await?;
                continue;
            };
            let mut service = AdminService::new(leader.channel.clone());
            let answer = self.await_response(service.change_members(request.clone())).await;
            // Restart the timer, so that a hung leader does not use up the next leader's time.
            let since = self.now();
            let state = match answer {
                Ok(answer) if answer.done => {
                    let (mut members, leavers) =
                        (to_members(answer.members), to_members(answer.leavers));
                    members.sort_by(|one, other| one.name.cmp(&other.name));
                    return Ok(Membership { leader, members, leavers });
                }
                Ok(answer) => match self.first_unresponsive(add).await {
                    Some(missing) => missing,
                    None => {
                        let behind = answer.catching_up.iter().map(|it| it.entries_behind).sum();
                        progress.wait_for_change(describe_progress(&answer), behind).await?;
                        continue;
                    }
                },
                // Retry, because a new leader may not have heard from all members yet. Always retry
                // when adding members, because that change is already partly applied.
                Err(
                    error @ Error::Request(Members(MembersRefusal::MajorityWouldBeLost { .. })),
                ) if refused_before.is_none_or(|at| since < at + self.timeout() / 2)
                    || !add.is_empty() =>
                {
                    refused_since = refused_before.or(Some(since));
                    error.to_string()
                }
                Err(error) => transient_message(error)?,
            };
            progress.wait(state, since).await?;
        }
    }

    /// Finds a new member that no longer responds.
    async fn first_unresponsive(&self, new: &[NodeInfo]) -> Option<String> {
        for (address, node) in new {
            match self.node_info(address).await {
                Ok(now) if now.node_id == node.node_id => {}
                Ok(_) => return Some(format!("{address} now belongs to another node")),
                Err(why) => return Some(format!("waiting for {address} ({why})")),
            }
        }
        None
    }

    /// The first node that claims leadership. With a `cluster_id`, ignores other clusters.
    pub(crate) async fn leader(&self, cluster_id: Option<&ClusterId>) -> Option<NodeConnection> {
        let through = |endpoint| self.find_leader_via(endpoint, cluster_id);
        // Hedged, because the nodes may still report a hung node as the leader.
        let endpoints = || self.config.endpoints.iter().map(String::as_str);
        let search = self.hedged(|| first_found(endpoints().map(through).collect()));
        let NodeConnection { report, channel } = self.with_timeout(search).await??;
        Some(NodeConnection { report, channel: for_cluster(channel, cluster_id) })
    }

    /// Queries an endpoint, then the leader that it reports. If the leader is unknown, queries the
    /// listed members, because all endpoints may have been removed from the cluster.
    async fn find_leader_via(
        &self,
        endpoint: &str,
        cluster_id: Option<&ClusterId>,
    ) -> Option<NodeConnection> {
        let first = self.contact(endpoint).await.ok()?;
        let NodeReport { cluster_id: found, leader_id, members, .. } = &first.report;
        if cluster_id.is_some_and(|id| id.as_str() != found) {
            return None;
        } else if first.report.leads() {
            return Some(first);
        }
        let candidates = members.iter().filter(|member| match leader_id {
            Some(leader_id) => member.node_id == *leader_id,
            None => !self.config.endpoints.contains(&member.client_address),
        });
        let searches = candidates.map(|member| async {
            let other = self.contact(&member.client_address).await.ok();
            other.filter(|other| other.report.leads() && other.report.cluster_id == *found)
        });
        let searches = searches.collect();
        first_found(searches).await
    }
}

async fn first_found<T>(searches: FuturesUnordered<impl Future<Output = Option<T>>>) -> Option<T> {
    searches.filter_map(ready).next().await
}

pub(crate) fn format_members<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let each = members.into_iter().map(|Member { name, client_address, node_id, .. }| {
        format!("{name} ({client_address}, id {node_id})")
    });
    each.collect::<Vec<_>>().join(", ")
}

fn to_members(nodes: Vec<ListedNode>) -> Vec<Member> {
    let member = |ListedNode { node_id, name, client_address, is_voter }| Member {
        node_id,
        name,
        client_address,
        is_voter,
    };
    nodes.into_iter().map(member).collect()
}

fn describe_progress(answer: &ChangeMembersResponse) -> String {
    let lacking = answer.catching_up.iter();
    let lacking =
        lacking.map(|it| format!("{} is {} log entries behind", it.name, it.entries_behind));
    lacking.reduce(|all, one| format!("{all}, {one}")).unwrap_or("changing the members".into())
}
