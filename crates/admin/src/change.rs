//! Adds, removes and replaces members, and transfers leadership. A `member` argument is a member's
//! name, address or id.

use leasehold_api::pb::admin::v1::TransferLeaderRequest;
use leasehold_types::command_line;
use serde::Serialize;

use crate::error::Error;
use crate::handle::{Admin, AdminService, strip_scheme};
use crate::membership::{ClusterMembers, Membership, format_members};
use crate::node::{Member, NodeConnection, NodeReport, straggler_wait};
use crate::node_infos::NodeInfo;
use crate::progress::{Progress, transient_message};

/// The result of [`Admin::transfer_leader`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Transfer {
    /// The name of the leader.
    pub leader: String,
    /// False if this member was already the leader.
    pub changed: bool,
}

impl Admin {
    /// Adds the nodes at these addresses, and waits until they are voters.
    pub async fn add_members(&self, addresses: &[String]) -> Result<ClusterMembers, Error> {
        let (admin, progress) = (self.pinned_to_cluster().await?, &mut self.progress());
        let list = admin.membership(progress).await?;
        let add = admin.wait_for_new_nodes(addresses, progress).await?;
        admin.commit_if_needed(list, &add, &[], progress).await
    }

    /// Removes a member, dead or alive, given by its name, address or id.
    pub async fn remove_member(&self, member: &str) -> Result<ClusterMembers, Error> {
        let (admin, progress) = (self.pinned_to_cluster().await?, &mut self.progress());
        let list = admin.membership(progress).await?;
        let (members, _) = admin.matching_nodes(&list, member).await?;
        let remove = unique_member(member, &members)?.map(|member| member.node_id);
        admin.commit_if_needed(list, &[], remove.as_slice(), progress).await
    }

    /// Replaces a member with the node at `address`. If `address` is `None`, uses the new node that
    /// has the member's name or address.
    pub async fn replace_member(
        &self,
        member: &str,
        address: Option<&str>,
    ) -> Result<ClusterMembers, Error> {
        let (admin, progress) = (self.pinned_to_cluster().await?, &mut self.progress());
        let list = admin.membership(progress).await?;
        let (members, removed) = admin.matching_nodes(&list, member).await?;
        let old = members.iter().find(|member| member.is_voter).or(members.first());
        let old = old.or(removed.first()).expect("`named` finds at least one node");
        let address = match address {
            Some(address) => address.to_owned(),
            None => admin.address_of_successor(old).await,
        };
        let add = admin.wait_for_new_nodes(&[address], progress).await?;
        // Another command may have replaced the member while this one waited for the new node.
        let list = admin.membership(progress).await?;
        let (members, removed) = admin.matching_nodes(&list, member).await?;
        let remove = replaced_ids(&list, member, &members, !removed.is_empty(), &add[0])?;
        let voters = list.members.iter().filter(|member| member.is_voter);
        let expected: Vec<_> = voters.map(|it| it.node_id).chain([add[0].1.node_id]).collect();
        let after = admin.commit_if_needed(list, &add, &remove, progress).await?;
        if after.members.iter().any(|it| it.is_voter && !expected.contains(&it.node_id)) {
            return Err(Error::Failed(format!(
                "another command has added a member at the same time, so the cluster may have one \
                 too many: {}; remove it with `leasehold cluster remove`",
                format_members(&after.members)
            )));
        }
        Ok(after)
    }

    /// Finds the address of the node that replaces `old`. Also tries the endpoints, because the
    /// advertised address may be unreachable from this machine.
    async fn address_of_successor(&self, old: &Member) -> String {
        let wait = straggler_wait(self.timeout() / 10);
        for address in [&old.client_address].into_iter().chain(&self.config.endpoints) {
            let node = self.config.runtime.timeout(wait, self.node_status(address)).await;
            if node.is_some_and(|node| node.is_ok_and(|node| node.name == old.name)) {
                return address.clone();
            }
        }
        old.client_address.clone()
    }

    /// Transfers leadership to the member `to`, or to any other voter if `to` is `None`.
    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<Transfer, Error> {
        let (admin, progress) = (self.pinned_to_cluster().await?, &mut self.progress());
        let mut list = admin.membership(progress).await?;
        let first = list.leader.report.node_id;
        let to_node_id = match to {
            None => 0,
            Some(text) => {
                let member = unique_member(text, &admin.matching_nodes(&list, text).await?.0)?;
                member.ok_or_else(|| list.unknown_member_error(text))?.node_id
            }
        };
        let is_wanted = |id: u64| if to.is_some() { id == to_node_id } else { id != first };
        if !list.members.iter().any(|member| member.is_voter && is_wanted(member.node_id)) {
            let why = to
                .map_or("there is no other voter".into(), |to| format!("{to} is not a voter yet"));
            return Err(Error::Usage(format!("{why}; only a voter can become the leader")));
        }
        let (began, timeout) = (self.now(), self.timeout());
        // A member other than the target can win the election, so check the next confirmed leader,
        // and retry if needed.
        loop {
            let NodeConnection { report: NodeReport { name, node_id, .. }, channel } = list.leader;
            if is_wanted(node_id) {
                return Ok(Transfer { leader: name, changed: node_id != first });
            } else if self.now() > began + timeout {
                let why = format!(
                    "the leadership transfer timed out after {timeout:?}, and {name} \
                    is the leader; check `leasehold status`"
                );
                return Err(Error::NoProgress(why));
            }
            let (mut leader, request) =
                (AdminService::new(channel), TransferLeaderRequest { to_node_id });
            if let Err(error) = self.await_response(leader.transfer_leader(request)).await {
                progress.wait(transient_message(error)?, self.now()).await?;
            }
            list = admin.membership(progress).await?;
        }
    }

    /// Commits a membership change, unless `list` shows that it is already done.
    async fn commit_if_needed(
        &self,
        list: Membership,
        add: &[NodeInfo],
        remove: &[u64],
        progress: &mut Progress,
    ) -> Result<ClusterMembers, Error> {
        if remove.is_empty() && add.iter().all(|(_, node)| list.is_voter(node.node_id)) {
            return Ok(list.into_members(false));
        }
        Ok(self.commit(add, remove, progress).await?.into_members(true))
    }

    /// The nodes that have `text` as their name, id or address: first the members, then the removed
    /// nodes. Fails if there is none.
    async fn matching_nodes<'a>(
        &self,
        list: &'a Membership,
        text: &str,
    ) -> Result<(Vec<&'a Member>, Vec<&'a Member>), Error> {
        let is_named = |node: &Member| {
            node.name == text
                || node.node_id.to_string() == text
                || node.client_address == strip_scheme(text)
        };
        // The operator may reach a node at an address other than its advertised one.
        let mut reached = Vec::new();
        if text.contains(':') && !list.members.iter().any(is_named) {
            reached = self.node_infos(&[text.to_owned()]).await?.answering;
        }
        let is_reached = |node: &Member| reached.iter().any(|(_, it)| it.node_id == node.node_id);
        let matches = |node: &&Member| is_named(node) || is_reached(node);
        let members: Vec<_> = list.members.iter().filter(matches).collect();
        let removed = list.leavers.iter().rev().filter(|node| list.member(node.node_id).is_none());
        let removed: Vec<_> = removed.filter(matches).collect();
        match members.is_empty() && removed.is_empty() {
            true => Err(list.unknown_member_error(text)),
            false => Ok((members, removed)),
        }
    }

    /// Waits until the joining nodes respond. Refuses a node of another cluster.
    async fn wait_for_new_nodes(
        &self,
        addresses: &[String],
        progress: &mut Progress,
    ) -> Result<Vec<NodeInfo>, Error> {
        let cluster_id = &self.config.cluster_id;
        // The id of a cluster is its name and a random number.
        let cluster_name = cluster_id.rsplit_once('-').map_or("", |(name, _)| name);
        loop {
            let since = self.now();
            let nodes = self.node_infos(addresses).await?;
            for (address, node) in &nodes.answering {
                if node.cluster_id.is_empty() && node.cluster_name != cluster_name {
                    return Err(Error::Usage(format!(
                        "{address} has cluster_name = {:?} in its config, but this cluster is \
                         {cluster_name:?}; check the address, or correct the config",
                        node.cluster_name
                    )));
                }
                if !node.cluster_id.is_empty() && node.cluster_id != *cluster_id {
                    return Err(Error::Usage(format!(
                        "{address} belongs to cluster {}, not to {cluster_id}; check the address, \
                         or, to move the node, remove it from its cluster and empty its data \
                         directory",
                        node.cluster_id
                    )));
                }
            }
            let Some(missing) = nodes.describe_unresponsive(&[]) else {
                return Ok(nodes.answering);
            };
            progress.wait(format!("waiting for {missing}"), since).await?;
        }
    }
}

/// Fails if `text` matches more than one member.
fn unique_member<'a>(text: &str, members: &[&'a Member]) -> Result<Option<&'a Member>, Error> {
    match members {
        [] | [_] => Ok(members.first().copied()),
        _ => Err(Error::Usage(format!(
            "{text:?} matches several members; give the id of one of these: {}",
            format_members(members.iter().copied())
        ))),
    }
}

/// The ids of the members that `new` replaces. Empty if the replacement is already done. `members`
/// are the members that match `text`, and `was_removed` is true if a removed node matches too.
fn replaced_ids(
    list: &Membership,
    text: &str,
    members: &[&Member],
    was_removed: bool,
    (address, new): &NodeInfo,
) -> Result<Vec<u64>, Error> {
    // The new node often has the old member's name. A learner left by an interrupted command can
    // also have that name.
    let old = || members.iter().copied().filter(|member| member.node_id != new.node_id);
    unique_member(text, &old().filter(|member| member.is_voter).collect::<Vec<_>>())?;
    let is_leaving = |member: &Member| list.leavers.iter().any(|one| one.node_id == member.node_id);
    let why = match (old().next(), list.is_voter(new.node_id)) {
        (None, _) if !was_removed => format!(
            "{address} is the member {text} and still has its old disk; specify another node, or \
             restart this node with an empty data directory"
        ),
        (None, false) => format!(
            "{text} was already removed, so there is nothing to replace; to add a member, run `{}`",
            command_line("cluster add", &[address], "")
        ),
        (Some(_), true) if !old().all(is_leaving) => format!(
            "{address} is already a different member; specify a new node, or run `{}`",
            command_line("cluster remove", &[text], "")
        ),
        _ => return Ok(old().map(|member| member.node_id).collect()),
    };
    Err(Error::Usage(why))
}
