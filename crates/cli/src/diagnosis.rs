//! Diagnoses a cluster: asks each member for its status, and derives from the answers what is wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_types::Refusal;

use crate::common::Common;
use crate::exit::{Failure, OTHER};
use crate::supervise::node::{Member, NodeReport, REMOVED, ask_all, bare};

/// How long a member may take to answer. A diagnosis asks in at most three rounds: the given addresses, the other members, and
/// a read. So it takes less than 2 s.
const MEMBER_PATIENCE: Duration = Duration::from_millis(600);
/// A resource that is never claimed. Reading it changes nothing, and succeeds only if there is a leader with
/// a majority.
const PROBE: &str = "leasehold/status";

/// The members of a cluster, each with its answer.
#[derive(Debug)]
pub(crate) struct Members {
    nodes: Vec<(String, Result<NodeReport, String>)>,
    /// Whether the cluster answered a read, although this machine cannot reach a majority of its members.
    answers: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    /// Whether the cluster still answers requests.
    pub(crate) serves: bool,
    /// What is wrong, and what to do.
    pub(crate) message: String,
}

impl Members {
    /// Asks the endpoints, and then the members that these nodes list and that were not asked yet.
    pub(crate) async fn ask(common: &Common) -> Self {
        let patience = common.timeout.min(MEMBER_PATIENCE);
        let answers = ask_all(&common.endpoints, patience).await;
        let nodes = common.endpoints.iter().cloned().zip(answers).collect();
        let mut members = Self { nodes, answers: false };
        if members.other_clusters(&common.cluster_id).is_some() {
            return members;
        }
        let (unasked, own) = (members.unasked(), members.cluster_id().map(str::to_owned));
        let answers = ask_all(&unasked, patience).await.into_iter().map(|answer| match answer {
            Ok(node) if !node.cluster_id.is_empty() && Some(&node.cluster_id) != own.as_ref() => {
                Err(format!("cluster {} answers there", node.cluster_id))
            }
            answer => answer,
        });
        members.nodes.extend(unasked.into_iter().zip(answers));
        if members.is_doubtful()
            && let Ok(client) = (Common { timeout: patience, ..common.clone() }).client()
        {
            members.answers = client.get(PROBE).await.is_ok();
        }
        members
    }

    /// The error if the nodes belong to several clusters, or not to the one with the id `pinned`, unless that is empty.
    pub(crate) fn other_clusters(&self, pinned: &str) -> Option<Failure> {
        let mut clusters = BTreeMap::<&str, Vec<&str>>::new();
        let counts = |node: &&NodeReport| !node.cluster_id.is_empty() && self.is_relevant(node);
        for (address, answer) in &self.nodes {
            if let Some(node) = answer.as_ref().ok().filter(counts) {
                clusters.entry(&node.cluster_id).or_default().push(address);
            }
        }
        let each = clusters.iter().map(|(id, nodes)| format!("{id} ({})", nodes.join(", ")));
        let each = each.collect::<Vec<_>>().join(", ");
        let message = match clusters.len() {
            0 => return None,
            1 if pinned.is_empty() || clusters.contains_key(pinned) => return None,
            1 => format!(
                "the endpoints belong to cluster {each}, not to {pinned}; check --endpoints and --cluster-id"
            ),
            count => format!(
                "the endpoints belong to {count} clusters, whose leases do not exclude each other: {each}; name only the nodes of \
                 one, and stop a cluster that was founded by mistake"
            ),
        };
        Some(Failure::new(OTHER, "OTHER_CLUSTER", message))
    }

    /// The refusal that a restored cluster gives to all claims at first.
    pub(crate) fn embargo(&self) -> Option<Refusal> {
        // A node that lags reports too much.
        let founded = self.reports().filter(|node| !node.cluster_id.is_empty());
        let remaining_ms = founded.map(|node| node.closed_for_ms).min()?;
        (remaining_ms > 0).then_some(Refusal::Embargo { remaining_ms })
    }

    /// Whether a node names a leader although no majority answers. Either this machine cannot reach the other
    /// nodes, or the leader has just lost its majority. A read through the cluster shows which.
    fn is_doubtful(&self) -> bool {
        self.leader_id().is_some() && self.answering() < self.majority()
    }

    fn answering(&self) -> usize {
        let members: BTreeSet<u64> =
            self.reports().flat_map(voters).map(|member| member.node_id).collect();
        let counts = |id: &u64| members.is_empty() || members.contains(id);
        let answering: BTreeSet<u64> =
            self.reports().map(|node| node.node_id).filter(counts).collect();
        answering.len()
    }

    /// The number of members that the nodes report. If no node answers, the number of addresses asked.
    fn size(&self) -> usize {
        let known = self.reports().map(|node| voters(node).count()).max().unwrap_or(0);
        if known == 0 { self.nodes.len() } else { known }
    }

    fn majority(&self) -> usize {
        self.size() / 2 + 1
    }

    /// Each address that was asked, with the answer or the reason why there is none.
    pub(crate) fn nodes(&self) -> &[(String, Result<NodeReport, String>)] {
        &self.nodes
    }

    /// The answers, without those of removed nodes, because their lists of members are out of date.
    fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.answers().filter(|node| node.role != REMOVED)
    }

    fn answers(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.iter().filter_map(|(_, answer)| answer.as_ref().ok())
    }

    /// The answer of a removed node is relevant only if no other node answers, because a removed node grants nothing.
    fn is_relevant(&self, node: &NodeReport) -> bool {
        node.role != REMOVED || self.reports().next().is_none()
    }

    /// The member that has this address, as the node with the longest log knows it.
    pub(crate) fn member_at(&self, address: &str) -> Option<&Member> {
        let newest = self.reports().max_by_key(|node| node.applied_index)?;
        let there = newest.members.iter().filter(|member| member.client_address == bare(address));
        there.max_by_key(|member| member.is_voter)
    }

    /// The addresses of listed members that were not asked yet. Leaves out members that have already answered
    /// at another address.
    fn unasked(&self) -> Vec<String> {
        let answered: BTreeSet<u64> = self.reports().map(|node| node.node_id).collect();
        let asked: BTreeSet<&str> = self.nodes.iter().map(|(address, _)| bare(address)).collect();
        let known =
            self.answers().filter(|node| self.is_relevant(node)).flat_map(|node| &node.members);
        let missing = known.filter(|member| {
            !answered.contains(&member.node_id) && !asked.contains(bare(&member.client_address))
        });
        let addresses: BTreeSet<&String> = missing.map(|member| &member.client_address).collect();
        addresses.into_iter().cloned().collect()
    }

    /// The current leader, as far as the nodes know. If they disagree, the node with the latest term is
    /// right.
    pub(crate) fn leader_id(&self) -> Option<u64> {
        let named = self.reports().filter(|node| node.leader_id.is_some());
        named.max_by_key(|node| node.term)?.leader_id
    }

    /// The id of the cluster, as the nodes report it. `None` before it is founded.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        let nodes = self.reports().chain(self.answers());
        nodes.map(|node| node.cluster_id.as_str()).find(|id| !id.is_empty())
    }

    /// A member that answers with an empty disk: its name and address.
    fn lost_disk(&self) -> Option<(&str, &str)> {
        let empty = self
            .nodes
            .iter()
            .filter(|(_, answer)| answer.as_ref().is_ok_and(|node| node.members.is_empty()));
        let mut empty = empty.map(|(address, _)| bare(address));
        empty.find_map(|address| Some((self.member_at(address)?.name.as_str(), address)))
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        if self.nodes.is_empty() {
            return None;
        }
        let (answering, size, majority) = (self.answering(), self.size(), self.majority());
        let silent = self.nodes.iter().filter_map(|(address, answer)| {
            let why = match answer {
                Ok(node) if node.role == REMOVED && answering == 0 => "removed from its cluster",
                Ok(_) => return None,
                Err(why) => why.as_str(),
            };
            Some(format!("{address} ({why})"))
        });
        let silent = silent.collect::<Vec<_>>().join(", ");
        let silence = match size.saturating_sub(answering) {
            0 => None,
            1 => Some(format!("1 of {size} nodes does not answer: {silent}")),
            missing => Some(format!("{missing} of {size} nodes do not answer: {silent}")),
        };
        let silence = match self.lost_disk() {
            Some((name, address)) => Some(format!(
                "{address} belongs to no cluster, but is the address of the member {name}: if {name} lost its disk, \
                 run `leasehold cluster replace {name}`"
            )),
            None => silence,
        };
        let serves = self.leader_id().is_some() && (answering >= majority || self.answers);
        let clauses = if answering == 0 {
            let question = "are the addresses right, and do the nodes run?".to_owned();
            [Some(format!("no lease node answers: {silent}")), Some(question)]
        } else if serves {
            let spare = if answering > majority { "" } else { ", but not if another node fails" };
            [Some(silence?), Some(format!("the cluster still serves{spare}"))]
        } else if self.reports().all(|node| node.members.is_empty()) {
            let reason = "the nodes belong to no cluster yet: if other nodes have the cluster, put them into --endpoints, and \
                          use `leasehold cluster replace` or `add`; otherwise run `leasehold cluster found`, or `restore` for a \
                          lost cluster, once, with the addresses of all nodes";
            [Some(reason.to_owned()), silence]
        } else if answering < majority {
            let needed = match majority - answering {
                1 => "one more is needed for a majority".to_owned(),
                needed => format!("{needed} more are needed for a majority"),
            };
            [silence, Some(needed)]
        } else {
            let reason = format!(
                "{answering} of {size} nodes answer, but there is no leader: an election takes less than a \
                 second; if this lasts, check that the nodes reach each other at their peer addresses"
            );
            [Some(reason), silence]
        };
        let message = clauses.into_iter().flatten().collect::<Vec<_>>().join("; ");
        Some(Problem { serves, message })
    }
}

/// The members that vote, as a node reports them.
fn voters(node: &NodeReport) -> impl Iterator<Item = &Member> {
    node.members.iter().filter(|member| member.is_voter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node_id: u64) -> Member {
        let (name, client_address) = (format!("node-{node_id}"), format!("lease-{node_id}:7100"));
        Member { node_id, name, client_address, is_voter: true }
    }

    /// The status of a node that knows `members` members and names `leader` as the leader.
    fn node(node_id: u64, members: u64, leader: Option<u64>) -> NodeReport {
        NodeReport {
            cluster_id: "test".to_owned(),
            node_id,
            name: format!("node-{node_id}"),
            role: "follower",
            term: 1,
            leader_id: leader,
            leader: None,
            applied_index: 0,
            revision: 0,
            claims: 0,
            last_token: 0,
            incarnation: 1,
            members: (1..=members).map(member).collect(),
            version: "0".to_owned(),
            access_digest: String::new(),
            accepts_plain_text: true,
            closed_for_ms: 0,
        }
    }

    fn problem(answers: Vec<Result<NodeReport, &str>>) -> Option<Problem> {
        let nodes = (1..).zip(answers);
        let nodes =
            nodes.map(|(n, answer)| (format!("lease-{n}:7100"), answer.map_err(str::to_owned)));
        Members { nodes: nodes.collect(), answers: false }.problem()
    }

    #[test]
    fn a_whole_cluster_with_a_leader_has_no_problem() {
        assert_eq!(problem((1..=3).map(|id| Ok(node(id, 3, Some(2)))).collect()), None);
    }

    #[test]
    fn a_missing_member_is_a_problem_of_a_cluster_that_serves() {
        let refused = Err("connection refused");
        let found = problem(vec![Ok(node(1, 3, Some(1))), refused, Ok(node(3, 3, Some(1)))]);
        let message = "1 of 3 nodes does not answer: lease-2:7100 (connection refused); the cluster \
                       still serves, but not if another node fails";
        assert_eq!(found, Some(Problem { serves: true, message: message.to_owned() }));
    }

    #[test]
    fn a_lost_majority_is_told_in_numbers() {
        let found =
            problem(vec![Ok(node(1, 3, None)), Err("connection refused"), Err("no answer")]);
        let message = "2 of 3 nodes do not answer: lease-2:7100 (connection refused), lease-3:7100 (no \
                       answer); one more is needed for a majority";
        assert_eq!(found, Some(Problem { serves: false, message: message.to_owned() }));
    }

    #[test]
    fn a_cluster_that_nobody_reaches_and_one_that_is_not_founded_are_told_apart() {
        let nobody = problem(vec![Err("no such host")]).expect("nobody answers");
        assert!(nobody.message.contains("no lease node answers: lease-1:7100 (no such host)"));
        let waiting = problem(vec![Ok(node(1, 0, None)), Err("no answer")]).expect("it waits");
        assert!(waiting.message.contains("belong to no cluster yet"), "{}", waiting.message);
    }

    #[test]
    fn a_member_that_lost_its_disk_is_named_with_what_to_do() {
        let lost = NodeReport { members: Vec::new(), ..node(9, 0, None) };
        let found = problem(vec![Ok(node(1, 3, Some(1))), Ok(lost), Ok(node(3, 3, Some(1)))]);
        let found = found.expect("a member is missing");
        assert!(found.serves && found.message.contains("leasehold cluster replace node-2"));
    }

    #[test]
    fn a_member_that_no_endpoint_names_is_asked_too() {
        let nodes = vec![("http://lease-1:7100".to_owned(), Ok(node(1, 2, Some(1))))];
        let members = Members { nodes, answers: false };
        assert_eq!(members.unasked(), ["lease-2:7100"]);
    }
}
