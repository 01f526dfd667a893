//! Automatically replaces members whose disk was wiped.
//!
//! A node on a wiped disk has a new id and no cluster. If it has the name and address of a member
//! that has been unreachable for a long time, the leader replaces that member with it. This is for
//! orchestrators that restart nodes on empty disks.

use std::collections::BTreeSet;

use openraft_rt::AsyncRuntime;

use super::Members;
use crate::config::Member;

impl<RT: AsyncRuntime> Members<RT> {
    /// Takes the next step of an automatic replacement, if this node is the leader.
    pub(super) async fn replace_emptied(&self) {
        let timeout = self.replica.timing.replace_emptied_after;
        let Some(metrics) = self.as_leader().ok().filter(|_| !timeout.is_zero()) else { return };
        let members = metrics.membership_config.membership();
        let voters: BTreeSet<_> = members.voter_ids().collect();
        let learners = || members.nodes().filter(|(id, _)| !voters.contains(id));
        for old in voters.iter().filter(|id| **id != metrics.id) {
            let silent = self.replica.silence(*old);
            let Some(record) = members.get_node(old).filter(|_| silent >= timeout) else {
                continue;
            };
            let record = self.replica.member(record);
            let has_its_name =
                |node: &Member| node.name == record.name && node.disk_id != record.disk_id;
            let waiting =
                self.replica.peers.identify_node_at(&record, self.replica.timing.connect).await;
            // After the first step, the new node is a learner. If that node's disk was wiped too,
            // several learners have the same name.
            let learners = learners().filter(|(_, learner)| has_its_name(&learner.member));
            let learner = learners.min_by_key(|(id, _)| self.replica.silence(**id));
            let new = waiting.filter(has_its_name);
            let Some(new) = new.or_else(|| Some(learner?.1.member.clone())) else { continue };
            let same_name = members.nodes().filter(|(_, node)| node.member.name == record.name);
            let leave = same_name.map(|(id, _)| *id).filter(|id| *id != new.node_id()).collect();
            let name = &record.name;
            tracing::info!(%name, ?silent, "replacing a member whose disk was wiped");
            match self.change(vec![new], &leave).await {
                Ok(_) => return,
                Err(problem) => tracing::info!(%problem, "the member cannot be replaced yet"),
            }
        }
    }
}
