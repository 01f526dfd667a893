//! Diagnoses a cluster: asks each member for its status, commits through it, and derives from the
//! answers what is wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_api::pb::admin::v1::PingRequest;
use leasehold_net::Channel;
use leasehold_types::Refusal;
use tokio::time::{Instant, timeout_at};

use crate::common::Common;
use crate::dev::node::{
    Contact, Member, NO_ANSWER, NodeReport, REMOVED, addresses_of, bare, hedged, straggler_wait,
};
use crate::exit::{Failure, OTHER};
use crate::members::Admin;
use crate::output::human;

/// A look-up, an answer or a commit that takes this long is named as slow.
const SLOW: Duration = Duration::from_millis(200);
/// How often an endpoint is asked until a node with a leader answers, because a balancer may first
/// choose one that is down or cut off.
const ATTEMPTS: usize = 3;
/// What to do about nodes that call each other at old addresses.
pub(crate) const MOVED: &str = "nodes have new addresses that the others do not know: run `leasehold cluster readdress` with \
                                the addresses of all nodes";

/// The members of a cluster, each with its answer.
#[derive(Debug, Default)]
pub(crate) struct Members {
    nodes: Vec<(String, Result<NodeReport, String>)>,
    /// For each node id, how long a commit through this node took, or why it failed.
    commits: BTreeMap<u64, Result<Duration, String>>,
    /// The members that have answered another member.
    pinged: BTreeSet<u64>,
    /// What was slow, with the measured time.
    slow: Vec<String>,
}

/// A finished step of a diagnosis.
enum Step {
    /// An endpoint, and the addresses that it stands for.
    LookUp(String, Vec<String>),
    Answer(String, Result<Contact, String>),
    /// The node's status after the commit, and the outcome.
    Commit(NodeReport, Result<Duration, String>),
    /// The id of the member, if it has answered.
    Ping(Option<u64>),
}

impl Step {
    async fn look_up(endpoint: String) -> Self {
        let addresses = addresses_of(&endpoint).await;
        Self::LookUp(endpoint, addresses)
    }

    async fn ask(name: String, address: String, attempts: usize) -> Self {
        let mut answer = Err(String::new());
        for _ in 0..attempts {
            let next = hedged(|| Contact::with(&address)).await;
            let rank = |it: &Result<Contact, _>| Some(it.as_ref().ok()?.report.members.len());
            if answer.is_err() || rank(&next) >= rank(&answer) {
                answer = next;
            }
            if answer.as_ref().is_ok_and(|node| node.report.leader_id.is_some()) {
                break;
            }
        }
        Self::Answer(name, answer)
    }

    async fn commit(mut node: Contact) -> Self {
        let committed = node.test().await;
        Self::Commit(node.report, committed)
    }

    async fn ping(through: Channel, node_id: u64) -> Self {
        let pinged = Admin::new(through).ping(PingRequest { node_id }).await;
        Self::Ping(pinged.is_ok_and(|pinged| pinged.get_ref().answered).then_some(node_id))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    /// Whether the cluster still answers requests.
    pub(crate) serves: bool,
    /// What is wrong, and what to do.
    pub(crate) message: String,
}

impl Members {
    /// Asks the endpoints and the members that they list, all at the same time. Waits up to
    /// `--timeout`. When it is decided whether the cluster serves, the nodes that are still silent
    /// get only a [`straggler_wait`].
    pub(crate) async fn ask(common: &Common) -> Self {
        let (began, endpoints) = (Instant::now(), &common.endpoints);
        let silent = |address: &String| (address.clone(), Err(NO_ANSWER.to_owned()));
        let mut members = Self { nodes: endpoints.iter().map(silent).collect(), ..Self::default() };
        let mut steps: FuturesUnordered<_> = endpoints
            .iter()
            .map(|endpoint| Step::look_up(endpoint.clone()).boxed_local())
            .collect();
        let (mut open_endpoints, mut open_commits) = (endpoints.len(), 0);
        let (mut untested, mut asked_at) = (Vec::new(), BTreeMap::new());
        let (mut measured, mut limit) = (Duration::ZERO, common.timeout);
        while let Ok(Some(step)) = timeout_at(began + limit, steps.next()).await {
            if let Step::Answer(_, Ok(_)) | Step::Commit(_, Ok(_)) | Step::Ping(Some(_)) = step {
                measured = began.elapsed();
            }
            match step {
                Step::LookUp(endpoint, addresses) => {
                    members.measure(format!("the look-up of {endpoint}"), began.elapsed());
                    asked_at.insert(endpoint.clone(), Instant::now());
                    open_endpoints += addresses.len() - 1;
                    let ask =
                        |address| Step::ask(endpoint.clone(), address, ATTEMPTS).boxed_local();
                    steps.extend(addresses.into_iter().map(ask));
                }
                Step::Answer(address, mut answer) => {
                    if endpoints.contains(&address) {
                        open_endpoints -= 1;
                    } else if let Ok(Contact { report: NodeReport { cluster_id, .. }, .. }) =
                        &answer
                        && !["", members.cluster_id().unwrap_or_default()]
                            .contains(&cluster_id.as_str())
                    {
                        answer = Err(format!("cluster {cluster_id} answers there"));
                    }
                    let is_new = answer
                        .as_ref()
                        .is_ok_and(|node| !members.has_answered(node.report.node_id));
                    members.record(&address, answer.clone().map(|node| node.report));
                    if let Some(node) =
                        answer.ok().filter(|node| is_new && node.report.role != REMOVED)
                    {
                        let what = format!("the answer of {} at {address}", node.report.name);
                        members.measure(what, asked_at[&address].elapsed());
                        let others = node.report.members.iter().map(|member| member.node_id);
                        let others = others.filter(|id| !members.has_answered(*id));
                        steps.extend(
                            others.map(|id| Step::ping(node.channel.clone(), id).boxed_local()),
                        );
                        untested.extend(Some(node).filter(|node| !node.report.members.is_empty()));
                    }
                }
                Step::Commit(report, committed) => {
                    open_commits -= 1;
                    let took = committed.clone().unwrap_or_default();
                    members.measure(format!("a commit through {}", report.name), took);
                    members.commits.insert(report.node_id, committed);
                    let answers = members.nodes.iter_mut().flat_map(|(_, answer)| answer);
                    answers
                        .filter(|old| old.node_id == report.node_id)
                        .for_each(|old| *old = report.clone());
                }
                Step::Ping(answered) => members.pinged.extend(answered),
            }
            let is_mixed = members.other_clusters(&common.cluster_id).is_some();
            // The list of a removed node counts only if no other endpoint answers.
            if !is_mixed && (open_endpoints == 0 || members.reports().next().is_some()) {
                for address in members.unasked() {
                    members.nodes.push(silent(&address));
                    asked_at.insert(address.clone(), Instant::now());
                    steps.push(Step::ask(address.clone(), address, 1).boxed_local());
                }
            }
            if !is_mixed && members.leader_id().is_some() {
                for node in untested.drain(..) {
                    open_commits += 1;
                    members.commits.insert(node.report.node_id, Err(NO_ANSWER.to_owned()));
                    steps.push(Step::commit(node).boxed_local());
                }
            }
            if open_endpoints + open_commits == 0 && members.unheard().next().is_none() {
                break;
            }
            let is_decided =
                is_mixed || members.serves() || members.answering() >= members.majority();
            limit = match is_decided && open_commits == 0 {
                true => common.timeout.min(measured + straggler_wait(measured)),
                false => common.timeout,
            };
        }
        for endpoint in endpoints.iter().filter(|endpoint| !asked_at.contains_key(*endpoint)) {
            members.record(endpoint, Err(format!("the look-up takes more than {}", human(limit))));
        }
        members.keep_each_node_once(endpoints);
        members
    }

    fn measure(&mut self, what: String, took: Duration) {
        self.slow.extend((took >= SLOW).then(|| format!("slow: {what} took {}", human(took))));
    }

    /// Records an answer. One address can lead to several nodes, so only an error is replaced.
    fn record(&mut self, address: &str, answer: Result<NodeReport, String>) {
        match self.nodes.iter_mut().find(|(known, old)| known == address && old.is_err()) {
            Some((_, old)) => *old = answer,
            None if answer.is_ok() => self.nodes.push((address.to_owned(), answer)),
            None => {}
        }
    }

    /// Drops second answers of a member, and the errors of announced addresses whose members have
    /// answered elsewhere. Adds an error for a member at whose address another member answers.
    fn keep_each_node_once(&mut self, endpoints: &[String]) {
        let unheard: BTreeSet<String> =
            self.unheard().map(|member| member.client_address.clone()).collect();
        let mut seen = BTreeSet::new();
        self.nodes.retain(|(address, answer)| match answer {
            Ok(node) => {
                seen.insert(node.node_id) || node.members.is_empty() && unheard.contains(address)
            }
            Err(_) => endpoints.contains(address) || unheard.contains(address),
        });
        for address in unheard {
            if self.error_at(&address).is_none()
                && self.lost_disk().is_none_or(|(_, at)| at != address)
            {
                self.nodes.push((address, Err("another node answers there".to_owned())));
            }
        }
    }

    fn error_at(&self, address: &str) -> Option<&String> {
        let there = self.nodes.iter().filter(|(known, _)| bare(known) == address);
        there.filter_map(|(_, answer)| answer.as_ref().err()).next()
    }

    fn has_answered(&self, node_id: u64) -> bool {
        self.answers().any(|node| node.node_id == node_id)
    }

    /// The listed members that have not answered this machine. A member occurs once for each node
    /// that lists it.
    fn unheard(&self) -> impl Iterator<Item = &Member> {
        let listed =
            self.answers().filter(|node| self.is_relevant(node)).flat_map(|node| &node.members);
        listed.filter(|member| !self.has_answered(member.node_id))
    }

    /// Whether the member at this address has answered another member.
    pub(crate) fn is_up(&self, address: &str) -> bool {
        self.member_at(address).is_some_and(|member| self.pinged.contains(&member.node_id))
    }

    /// How long a commit through this node took, if it succeeded.
    pub(crate) fn commit_time(&self, node_id: u64) -> Option<Duration> {
        self.commits.get(&node_id)?.clone().ok()
    }

    fn serves(&self) -> bool {
        self.commits.values().any(Result::is_ok)
    }

    /// What an operator should know, although it is no failure.
    pub(crate) fn notes(&self) -> Vec<String> {
        let hidden = self.unheard().filter(|member| self.pinged.contains(&member.node_id));
        let hidden = hidden.filter_map(|Member { name, client_address, .. }| {
            let why = self.error_at(client_address)?;
            Some(format!(
                "{name} answers other nodes, but its announced address {client_address} cannot be reached from here ({why})"
            ))
        });
        let cut = self.reports().flat_map(|node| {
            let silent = node.cannot_call().filter(|member| self.has_answered(member.node_id));
            silent
                .map(|member| format!("{} does not answer the calls of {}", member.name, node.name))
        });
        let notes: BTreeSet<_> =
            hidden.chain(cut).chain(self.reports().flat_map(NodeReport::slowness)).collect();
        notes.into_iter().chain(self.slow.clone()).collect()
    }

    /// The error if the nodes belong to several clusters, or not to the one with the id `pinned`,
    /// unless that is empty.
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
                 one, and stop a cluster that was initialised by mistake"
            ),
        };
        Some(Failure::new(OTHER, "OTHER_CLUSTER", message))
    }

    /// The refusal that a restored cluster gives to all claims at first.
    pub(crate) fn grace_period(&self) -> Option<Refusal> {
        // A node that lags reports too much.
        let initialised = self.reports().filter(|node| !node.cluster_id.is_empty());
        let remaining_ms = initialised.map(|node| node.grace_period_ms).min()?;
        (remaining_ms > 0).then_some(Refusal::GracePeriod { remaining_ms })
    }

    /// Whether a node calls another one at an address that the other one no longer has.
    fn has_moved(&self) -> bool {
        let mut own =
            self.reports().filter_map(|node| node.peer_addresses.get_key_value(&node.node_id));
        own.any(|(node_id, address)| self.reports().any(|other| other.misses(*node_id, address)))
    }

    /// The number of voters that answer this machine or another member.
    fn answering(&self) -> usize {
        let members: BTreeSet<u64> =
            self.reports().flat_map(voters).map(|member| member.node_id).collect();
        let counts = |id: &u64| members.is_empty() || members.contains(id);
        let answering = self.reports().map(|node| node.node_id).chain(self.pinged.iter().copied());
        answering.filter(counts).collect::<BTreeSet<u64>>().len()
    }

    /// The number of members that the nodes report. If no node answers, the number of addresses
    /// asked.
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

    /// The answer of a removed node is relevant only if no other node answers, because a removed
    /// node grants nothing.
    fn is_relevant(&self, node: &NodeReport) -> bool {
        node.role != REMOVED || self.reports().next().is_none()
    }

    /// The member that has this address, as the node with the longest log knows it.
    pub(crate) fn member_at(&self, address: &str) -> Option<&Member> {
        let newest = self.reports().max_by_key(|node| node.applied_index)?;
        let there = newest.members.iter().filter(|member| member.client_address == bare(address));
        there.max_by_key(|member| (!self.has_answered(member.node_id), member.is_voter))
    }

    /// The addresses of listed members that were not asked yet. Leaves out members that have
    /// already answered at another address.
    fn unasked(&self) -> Vec<String> {
        let asked: BTreeSet<&str> = self.nodes.iter().map(|(address, _)| bare(address)).collect();
        let missing = self.unheard().filter(|member| !asked.contains(bare(&member.client_address)));
        let addresses: BTreeSet<&String> = missing.map(|member| &member.client_address).collect();
        addresses.into_iter().cloned().collect()
    }

    /// The current leader, as far as the nodes know. If they disagree, the node with the latest
    /// term is right.
    pub(crate) fn leader_id(&self) -> Option<u64> {
        let named = self.reports().filter(|node| node.leader_id.is_some());
        named.max_by_key(|node| node.term)?.leader_id
    }

    /// The id of the cluster, as the nodes report it. `None` before it is initialised.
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
                Err(_) if self.is_up(address) => return None,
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
        let failed = self.reports().filter_map(|node| {
            Some(format!("{} ({})", node.name, self.commits.get(&node.node_id)?.as_ref().err()?))
        });
        let failed = Some(failed.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty());
        let failed = failed.map(|nodes| format!("nothing is committed through {nodes}"));
        let serves = self.serves();
        let clauses = if answering == 0 {
            let question = "are the addresses right, and do the nodes run?".to_owned();
            [Some(format!("no lease node answers: {silent}")), Some(question)]
        } else if serves {
            let spare = if answering > majority { "" } else { ", but not if another node fails" };
            let wrong =
                silence.into_iter().chain(failed).reduce(|one, other| format!("{one}; {other}"))?;
            let wrong = if self.has_moved() { format!("{wrong}; {MOVED}") } else { wrong };
            [Some(wrong), Some(format!("the cluster still serves{spare}"))]
        } else if self.has_moved() {
            [Some(MOVED.to_owned()), silence]
        } else if self.reports().all(|node| node.members.is_empty()) {
            let reason = "the nodes belong to no cluster yet: if other nodes have the cluster, put them into --endpoints, and \
                          use `leasehold cluster replace` or `add`; otherwise run `leasehold cluster init`, or `restore` for a \
                          lost cluster, once, with the addresses of all nodes";
            [Some(reason.to_owned()), silence]
        } else if answering < majority {
            let needed = match majority - answering {
                1 => "one more is needed for a majority".to_owned(),
                needed => format!("{needed} more are needed for a majority"),
            };
            [silence, Some(needed)]
        } else if let Some(failed) = failed {
            [
                Some(format!("{answering} of {size} nodes answer, but {failed}; check their logs")),
                silence,
            ]
        } else {
            let reason = format!(
                "{answering} of {size} nodes answer, but there is no leader; if this lasts, check that the nodes \
                 reach each other at their peer addresses"
            );
            [Some(reason), silence]
        };
        // The diagnosis may only have run out of time.
        let slow =
            [self.slow.first().cloned(), self.reports().flat_map(NodeReport::slowness).next()];
        let slow = slow.into_iter().filter(|_| !serves);
        let message = clauses.into_iter().chain(slow).flatten().collect::<Vec<_>>().join("; ");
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
            peer_addresses: BTreeMap::new(),
            sync_us: 0,
            round_trips_us: (1..=members).map(|id| (id, 100)).collect(),
            version: "0".to_owned(),
            access_digest: String::new(),
            accepts_plain_text: true,
            grace_period_ms: 0,
        }
    }

    fn problem(answers: Vec<Result<NodeReport, &str>>) -> Option<Problem> {
        let nodes = (1..).zip(answers);
        let nodes =
            nodes.map(|(n, answer)| (format!("lease-{n}:7100"), answer.map_err(str::to_owned)));
        let mut members = Members { nodes: nodes.collect(), ..Members::default() };
        let led = members.reports().filter(|node| node.leader_id.is_some());
        members.commits = led.map(|node| (node.node_id, Ok(Duration::ZERO))).collect();
        members.problem()
    }

    #[test]
    fn a_cluster_with_a_leader_serves_only_if_a_commit_succeeds() {
        let nodes = (1..=3).map(|id| (format!("lease-{id}:7100"), Ok(node(id, 3, Some(1)))));
        let commits = (1..=3).map(|id| (id, Err("no answer".to_owned()))).collect();
        let mut members = Members { nodes: nodes.collect(), commits, ..Members::default() };
        assert!(members.problem().is_some_and(|problem| !problem.serves));
        members.commits.insert(1, Ok(Duration::ZERO));
        let found = members.problem().expect("two nodes commit nothing");
        assert!(found.serves && found.message.contains("through node-2 (no answer), node-3"));
    }

    #[test]
    fn a_slow_disk_a_slow_link_and_a_cut_link_are_named() {
        let round_trips_us = [(2, 60_000)].into();
        let slow = NodeReport { sync_us: 70_000, round_trips_us, ..node(1, 3, None) };
        let nodes = [slow, node(2, 3, None), node(3, 3, None)];
        let nodes = nodes.map(|node| (format!("lease-{}:7100", node.node_id), Ok(node)));
        let members = Members { nodes: nodes.into(), ..Members::default() };
        let disk = "slow: syncing the disk of node-1 takes 70ms";
        let link = "slow: the round trip from node-1 to node-2 takes 60ms";
        assert_eq!(members.notes(), ["node-3 does not answer the calls of node-1", disk, link]);
        assert!(members.problem().is_some_and(|problem| problem.message.ends_with(disk)));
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
    fn a_cluster_that_nobody_reaches_and_one_that_is_not_initialised_are_told_apart() {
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
        let members = Members { nodes, ..Members::default() };
        assert_eq!(members.unasked(), ["lease-2:7100"]);
    }
}
