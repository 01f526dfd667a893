//! Repairs a cluster whose nodes have changed their addresses.

use futures_util::future::join_all;
use leasehold_api::pb::admin::v1::ReaddressRequest;
use leasehold_client::internal::{find_conflict, outcome_unknown};
use leasehold_net::for_cluster;
use leasehold_types::command_line;

use crate::error::Error;
use crate::handle::{Admin, AdminService};
use crate::membership::ClusterMembers;
use crate::node_infos::NodeInfos;
use crate::progress::{Progress, transient_message};
use crate::unreachable::NO_ANSWER;

impl Admin {
    /// Gives these nodes the new addresses of their peers, and waits until the cluster has
    /// committed the addresses. Skips nodes that do not respond within the request timeout.
    pub async fn readdress(&self, addresses: &[String]) -> Result<ClusterMembers, Error> {
        let progress = &mut self.progress();
        let nodes = self.nodes_of_one_cluster(addresses, progress).await?;
        let present: Vec<_> = nodes.answering.iter().map(|(at, _)| at.clone()).collect();
        let admin = self.with_endpoints(&present, &nodes.answering[0].1.cluster_id);
        let cluster_id = admin.cluster_id()?;
        let moved = nodes.answering.iter().filter_map(|(_, it)| it.node.clone());
        let request = ReaddressRequest { nodes: moved.collect() };
        let mut since = None;
        loop {
            let answers = join_all(present.iter().map(|address| async {
                let channel = for_cluster(self.channel(address)?, cluster_id.as_ref());
                self.await_response(AdminService::new(channel).readdress(request.clone())).await
            }));
            let answers = answers.await;
            let is_done = answers.iter().flatten().any(|answer| answer.done);
            let mut state =
                "waiting for a leader; an election needs the addresses of a majority of the members"
                    .to_owned();
            for error in answers.into_iter().filter_map(Result::err) {
                state = transient_message(error)?;
            }
            if is_done {
                break;
            }
            progress.wait(state, *since.get_or_insert(self.now())).await?;
        }
        let list = admin.membership(progress).await?;
        if let Some((address, _)) = nodes.non_members(&list.members).next() {
            return Err(list.unknown_member_error(address));
        }
        let committed = self.with_timeout(self.test_commit(list.leader.channel.clone())).await;
        let committed = committed.ok_or_else(|| outcome_unknown(NO_ANSWER))?;
        committed.map_err(|error| outcome_unknown(error.to_string()))?;
        Ok(list.into_members(since.is_some()))
    }

    /// Resolves `names` and waits for the nodes. On success, at least one node has responded.
    async fn nodes_of_one_cluster(
        &self,
        names: &[String],
        progress: &mut Progress,
    ) -> Result<NodeInfos, Error> {
        let (began, pinned) = (self.now(), self.cluster_id()?);
        let each =
            self.with_timeout(join_all(names.iter().map(|name| self.addresses_of(name)))).await;
        let addresses = each.map_or_else(|| names.to_vec(), |each| each.concat());
        loop {
            let nodes = self.node_infos(&addresses).await?;
            let seen = || nodes.answering.iter().map(|(at, node)| (at, node.cluster_id.as_str()));
            if let Some((address, _)) = seen().find(|(_, id)| id.is_empty()) {
                return Err(Error::Usage(format!(
                    "{address} has an empty disk, so it is not a member; omit it now, and \
                     afterwards run `{}`",
                    command_line("cluster replace", &["NAME", address], "")
                )));
            }
            if let Some(conflict) = find_conflict(pinned.as_ref().map(|id| id.as_str()), seen()) {
                return Err(conflict.into());
            }
            let missing = match nodes.describe_unresponsive(&[]) {
                None if nodes.answering.is_empty() => {
                    return Err(Error::Usage("specify at least one node".into()));
                }
                None => return Ok(nodes),
                Some(missing) => missing,
            };
            match progress.wait(format!("waiting for {missing}"), began).await {
                Ok(()) => {}
                Err(late) if nodes.answering.is_empty() => return Err(late),
                Err(_) => {
                    progress.report(format!(
                        "continuing without {missing}; run this again when all nodes are back"
                    ));
                    return Ok(nodes);
                }
            }
        }
    }
}
