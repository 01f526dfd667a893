//! Diagnoses a cluster: asks each member for its status, commits through it, and derives from the
//! answers what is wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_api::pb::admin::v1::PingRequest;
use leasehold_client::internal::find_conflict;
use leasehold_net::Channel;
use leasehold_types::{Fault, Refusal};

use crate::error::Error;
use crate::handle::{Admin, AdminService, bare, human};
use crate::node::{Contact, Member, NodeReport, straggler_wait};
use crate::unreachable::NO_ANSWER;

/// A look-up, an answer or a commit that takes this long is named as slow.
const SLOW: Duration = Duration::from_millis(200);
/// How often an endpoint is asked until a node with a leader answers, because a balancer may first
/// choose one that is down or cut off.
const ATTEMPTS: usize = 3;
/// What to do about nodes that call each other at old addresses.
pub(crate) const MOVED: &str = "nodes have new addresses that the others do not know: run \
    `leasehold cluster readdress` with the addresses of all nodes";
/// What to do when the members that still have their disks are no majority.
const MAJORITY_LOST: &str = "no member can be replaced without one; if the disks are lost for \
    ever, empty the others too, and run `leasehold cluster init` or `restore` with \
    --grace-period, because clients may still hold leases";

/// The result of [`Admin::diagnose`]: the members of a cluster, each with its answer.
#[derive(Debug, Default)]
pub struct Diagnosis {
    nodes: Vec<(String, Result<NodeReport, Error>)>,
    /// For each node id, how long a commit through this node took, or why it failed.
    commits: BTreeMap<u64, Result<Duration, Error>>,
    /// The members that have answered another member.
    pinged: BTreeSet<u64>,
    /// What was slow, with the measured time.
    slow: Vec<String>,
    /// The configured id of the cluster, or else empty.
    pinned: String,
}

/// A finished step of a diagnosis.
enum Probe {
    /// An endpoint, and the addresses that it stands for.
    LookUp(String, Vec<String>),
    Answer(String, Result<Contact, Error>),
    /// The node's status after the commit, and the outcome.
    Commit(NodeReport, Result<Duration, Error>),
    /// The id of the member, if it has answered.
    Ping(Option<u64>),
}

/// What is wrong with a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the cluster still answers requests.
    pub serves: bool,
    /// What is wrong, and what to do.
    pub message: String,
}

impl Admin {
    /// Asks the endpoints and the members that they list, all at the same time, and commits an
    /// entry that changes nothing through each. Waits up to the request timeout, but only briefly
    /// once it is decided whether the cluster serves.
    pub async fn diagnose(&self) -> Diagnosis {
        let (began, endpoints) = (self.now(), &self.config.endpoints);
        let no_answer = || Error::NoAnswer(NO_ANSWER.to_owned());
        let nodes = endpoints.iter().map(|at| (at.clone(), Err(no_answer()))).collect();
        let pinned = self.config.cluster_id.clone();
        let mut found = Diagnosis { nodes, pinned, ..Diagnosis::default() };
        let mut probes: FuturesUnordered<_> =
            endpoints.iter().map(|at| self.probe_name(at).boxed()).collect();
        let (mut open_endpoints, mut open_commits) = (endpoints.len(), 0);
        let (mut untested, mut asked_at) = (Vec::new(), BTreeMap::new());
        let (mut measured, mut limit) = (Duration::ZERO, self.timeout());
        while let Some(Some(probe)) =
            self.config.runtime.timeout_at(began + limit, probes.next()).await
        {
            let now = self.now();
            if let Probe::Answer(_, Ok(_)) | Probe::Commit(_, Ok(_)) | Probe::Ping(Some(_)) = probe
            {
                measured = now - began;
            }
            match probe {
                Probe::LookUp(endpoint, addresses) => {
                    found.measure(format!("the look-up of {endpoint}"), now - began);
                    asked_at.insert(endpoint.clone(), now);
                    open_endpoints += addresses.len() - 1;
                    let ask = |at| self.probe_status(endpoint.clone(), at, ATTEMPTS).boxed();
                    probes.extend(addresses.into_iter().map(ask));
                }
                Probe::Answer(address, mut answer) => {
                    if endpoints.contains(&address) {
                        open_endpoints -= 1;
                    } else if let Ok(Contact { report, .. }) = &answer
                        && !report.cluster_id.is_empty()
                        && Some(report.cluster_id.as_str()) != found.cluster_id()
                    {
                        let why = format!("cluster {} answers there", report.cluster_id);
                        answer = Err(Error::NoAnswer(why));
                    }
                    let is_new =
                        answer.as_ref().is_ok_and(|it| !found.has_answered(it.report.node_id));
                    found.record(&address, answer.clone().map(|node| node.report));
                    if let Some(node) = answer.ok().filter(|it| is_new && !it.report.is_removed()) {
                        let what = format!("the answer of {} at {address}", node.report.name);
                        found.measure(what, now - asked_at[&address]);
                        let others = node.report.members.iter().map(|member| member.node_id);
                        let others = others.filter(|id| !found.has_answered(*id));
                        probes.extend(others.map(|id| ping(node.channel.clone(), id).boxed()));
                        untested.extend(Some(node).filter(|node| !node.report.members.is_empty()));
                    }
                }
                Probe::Commit(report, committed) => {
                    open_commits -= 1;
                    let took = committed.clone().unwrap_or_default();
                    found.measure(format!("a commit through {}", report.name), took);
                    found.commits.insert(report.node_id, committed);
                    let answers = found.nodes.iter_mut().flat_map(|(_, answer)| answer);
                    let outdated = answers.filter(|old| old.node_id == report.node_id);
                    outdated.for_each(|old| *old = report.clone());
                }
                Probe::Ping(answered) => found.pinged.extend(answered),
            }
            let is_mixed = found.conflict().is_some();
            // The list of a removed node counts only if no other endpoint answers.
            if !is_mixed && (open_endpoints == 0 || found.reports().next().is_some()) {
                for address in found.unasked() {
                    found.nodes.push((address.clone(), Err(no_answer())));
                    asked_at.insert(address.clone(), now);
                    probes.push(self.probe_status(address.clone(), address, 1).boxed());
                }
            }
            if !is_mixed && found.leader_id().is_some() {
                for node in untested.drain(..) {
                    open_commits += 1;
                    found.commits.insert(node.report.node_id, Err(no_answer()));
                    probes.push(self.probe_commit(node).boxed());
                }
            }
            if open_endpoints + open_commits == 0 && found.unheard().next().is_none() {
                break;
            }
            let is_decided = is_mixed || found.serves() || found.answering() >= found.majority();
            limit = match is_decided && open_commits == 0 {
                true => self.timeout().min(measured + straggler_wait(measured)),
                false => self.timeout(),
            };
        }
        for endpoint in endpoints.iter().filter(|endpoint| !asked_at.contains_key(*endpoint)) {
            let why = format!("the look-up takes more than {}", human(limit));
            found.record(endpoint, Err(Error::NoAnswer(why)));
        }
        found.keep_each_node_once(endpoints);
        found
    }

    async fn probe_name(&self, endpoint: &str) -> Probe {
        Probe::LookUp(endpoint.to_owned(), self.addresses_of(endpoint).await)
    }

    async fn probe_status(&self, name: String, address: String, attempts: usize) -> Probe {
        let mut answer = self.hedged(|| self.contact(&address)).await;
        for _ in 1..attempts {
            if answer.as_ref().is_ok_and(|node| node.report.leader_id.is_some()) {
                break;
            }
            let next = self.hedged(|| self.contact(&address)).await;
            let rank = |it: &Result<Contact, _>| Some(it.as_ref().ok()?.report.members.len());
            if rank(&next) >= rank(&answer) {
                answer = next;
            }
        }
        Probe::Answer(name, answer)
    }

    async fn probe_commit(&self, mut node: Contact) -> Probe {
        let committed = self.test_node(&mut node).await;
        Probe::Commit(node.report, committed)
    }
}

async fn ping(through: Channel, node_id: u64) -> Probe {
    let pinged = AdminService::new(through).ping(PingRequest { node_id }).await;
    Probe::Ping(pinged.is_ok_and(|pinged| pinged.get_ref().answered).then_some(node_id))
}

impl Diagnosis {
    fn measure(&mut self, what: String, took: Duration) {
        self.slow.extend((took >= SLOW).then(|| format!("slow: {what} took {}", human(took))));
    }

    /// Records an answer. One address can lead to several nodes, so only an error is replaced.
    fn record(&mut self, address: &str, answer: Result<NodeReport, Error>) {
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
            if self.error_at(&address).is_none() && self.lost_disks().all(|(at, _)| at != address) {
                self.nodes
                    .push((address, Err(Error::NoAnswer("another node answers there".into()))));
            }
        }
    }

    fn error_at(&self, address: &str) -> Option<&Error> {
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
    pub fn is_up(&self, address: &str) -> bool {
        self.member_at(address).is_some_and(|member| self.pinged.contains(&member.node_id))
    }

    /// How long a commit through this node took, if it succeeded.
    pub fn commit_time(&self, node_id: u64) -> Option<Duration> {
        self.commits.get(&node_id)?.clone().ok()
    }

    fn serves(&self) -> bool {
        self.commits.values().any(Result::is_ok)
    }

    /// What an operator should know, although it is no failure.
    pub fn remarks(&self) -> Vec<String> {
        let hidden = self.unheard().filter(|member| self.pinged.contains(&member.node_id));
        let hidden = hidden.filter_map(|Member { name, client_address, .. }| {
            let why = self.error_at(client_address)?;
            Some(format!(
                "{name} answers other nodes, but its announced address {client_address} cannot be \
                 reached from here ({why})"
            ))
        });
        let cut = self.reports().flat_map(|node| {
            let silent = node.cannot_call().filter(|member| self.has_answered(member.node_id));
            silent
                .map(|member| format!("{} does not answer the calls of {}", member.name, node.name))
        });
        let remarks: BTreeSet<_> =
            hidden.chain(cut).chain(self.reports().flat_map(NodeReport::slowness)).collect();
        remarks.into_iter().chain(self.slow.clone()).collect()
    }

    /// Each address at which a cluster has answered, with the id of the cluster.
    pub fn clusters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.nodes.iter().filter_map(|(address, answer)| {
            let node = answer.as_ref().ok().filter(|node| self.is_relevant(node))?;
            (!node.cluster_id.is_empty()).then_some((address.as_str(), node.cluster_id.as_str()))
        })
    }

    /// The fault if the nodes belong to several clusters, or not to the configured one.
    pub fn conflict(&self) -> Option<Fault> {
        find_conflict(Some(self.pinned.as_str()).filter(|id| !id.is_empty()), self.clusters())
    }

    /// The refusal that a restored cluster gives to all claims at first.
    pub fn grace_period(&self) -> Option<Refusal> {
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
            self.reports().flat_map(NodeReport::voters).map(|member| member.node_id).collect();
        let counts = |id: &u64| members.is_empty() || members.contains(id);
        let answering = self.reports().map(|node| node.node_id).chain(self.pinged.iter().copied());
        answering.filter(counts).collect::<BTreeSet<u64>>().len()
    }

    /// The number of members that the nodes report. If no node answers, the number of addresses
    /// asked.
    fn size(&self) -> usize {
        let known = self.reports().map(|node| node.voters().count()).max().unwrap_or(0);
        if known == 0 { self.nodes.len() } else { known }
    }

    fn majority(&self) -> usize {
        self.size() / 2 + 1
    }

    /// Each address that was asked, with the answer or the reason why there is none.
    pub fn nodes(&self) -> &[(String, Result<NodeReport, Error>)] {
        &self.nodes
    }

    /// The answers, without those of removed nodes, because their lists of members are out of date.
    fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.answers().filter(|node| !node.is_removed())
    }

    fn answers(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.iter().filter_map(|(_, answer)| answer.as_ref().ok())
    }

    /// The answer of a removed node is relevant only if no other node answers, because a removed
    /// node grants nothing.
    fn is_relevant(&self, node: &NodeReport) -> bool {
        !node.is_removed() || self.reports().next().is_none()
    }

    /// The member that has this address, as the node with the longest log knows it.
    pub fn member_at(&self, address: &str) -> Option<&Member> {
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
    pub fn leader_id(&self) -> Option<u64> {
        let named = self.reports().filter(|node| node.leader_id.is_some());
        named.max_by_key(|node| node.term)?.leader_id
    }

    /// The id of the cluster, as the nodes report it. `None` before it is initialised.
    pub fn cluster_id(&self) -> Option<&str> {
        let nodes = self.reports().chain(self.answers());
        nodes.map(|node| node.cluster_id.as_str()).find(|id| !id.is_empty())
    }

    /// Each address at which a node with an empty disk answers, with the member that has this
    /// address or this node's name.
    fn lost_disks(&self) -> impl Iterator<Item = (&str, &Member)> {
        self.nodes.iter().filter_map(|(address, answer)| {
            let empty = answer.as_ref().ok().filter(|node| node.members.is_empty())?;
            let is_down = |member: &&Member| !self.pinged.contains(&member.node_id);
            let namesake = || self.unheard().filter(is_down).find(|it| it.name == empty.name);
            Some((bare(address), self.member_at(address).or_else(namesake)?))
        })
    }

    /// What is wrong, if anything is.
    pub fn problem(&self) -> Option<Verdict> {
        if self.nodes.is_empty() {
            return None;
        }
        let (answering, size, majority) = (self.answering(), self.size(), self.majority());
        let silent = self.nodes.iter().filter_map(|(address, answer)| match answer {
            Ok(node) if node.is_removed() && answering == 0 => {
                Some(format!("{address} (removed from its cluster)"))
            }
            Err(why) if !self.is_up(address) => Some(format!("{address} ({why})")),
            _ => None,
        });
        let silent = silent.collect::<Vec<_>>().join(", ");
        let silence = match size.saturating_sub(answering) {
            0 => None,
            1 => Some(format!("1 of {size} nodes does not answer: {silent}")),
            missing => Some(format!("{missing} of {size} nodes do not answer: {silent}")),
        };
        let silence = match self.lost_disks().next() {
            Some((address, Member { name, client_address, .. })) if address != client_address => {
                Some(format!(
                    "{address} belongs to no cluster, but has the name of a member: if {name} lost \
                     its disk, run `leasehold cluster replace {name} {address}`"
                ))
            }
            Some((address, Member { name, .. })) => Some(format!(
                "{address} belongs to no cluster, but is the address of the member {name}: if \
                 {name} lost its disk, run `leasehold cluster replace {name}`"
            )),
            None => silence,
        };
        let failed = self.reports().filter_map(|node| {
            Some(format!("{} ({})", node.name, self.commits.get(&node.node_id)?.as_ref().err()?))
        });
        let failed = Some(failed.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty());
        let failed = failed.map(|nodes| format!("nothing is committed through {nodes}"));
        let serves = self.serves();
        let lost = self.lost_disks().map(|(_, member)| member);
        let lost = lost.filter(|member| member.is_voter && !self.has_answered(member.node_id));
        let lost: BTreeSet<&str> = lost.map(|member| member.name.as_str()).collect();
        let clauses = if answering == 0 {
            let question = "are the addresses right, and do the nodes run?".to_owned();
            [Some(format!("no lease node answers: {silent}")), Some(question)]
        } else if serves {
            let spare = if answering > majority { "" } else { ", but not if another node fails" };
            let wrong =
                silence.into_iter().chain(failed).reduce(|one, other| format!("{one}; {other}"))?;
            let wrong = if self.has_moved() { format!("{wrong}; {MOVED}") } else { wrong };
            [Some(wrong), Some(format!("the cluster still serves{spare}"))]
        } else if lost.len() > size - majority {
            let names = Vec::from_iter(lost).join(", ");
            let reason = format!("{names} have empty disks, so the cluster has no majority");
            [Some(reason), Some(MAJORITY_LOST.to_owned())]
        } else if self.has_moved() {
            [Some(MOVED.to_owned()), silence]
        } else if self.reports().all(|node| node.members.is_empty()) {
            let reason = "the nodes belong to no cluster yet: if other nodes have the cluster, put \
                them into --endpoints, and use `leasehold cluster replace` or `add`; otherwise run \
                `leasehold cluster init`, or `restore` for a lost cluster, once, with the \
                addresses of all nodes; if a cluster has lost its disks, add --grace-period, \
                because clients may still hold its leases";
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
                "{answering} of {size} nodes answer, but there is no leader; if this lasts, check \
                 that the nodes reach each other at their peer addresses"
            );
            [Some(reason), silence]
        };
        // The diagnosis may only have run out of time.
        let slow =
            [self.slow.first().cloned(), self.reports().flat_map(NodeReport::slowness).next()];
        let slow = slow.into_iter().filter(|_| !serves);
        let message = clauses.into_iter().chain(slow).flatten().collect::<Vec<_>>().join("; ");
        Some(Verdict { serves, message })
    }
}

#[cfg(test)]
mod tests {
    use leasehold_api::pb::lease::v1::NodeRole;

    use super::*;
    use crate::node::Role;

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
            role: Role(NodeRole::Follower),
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

    fn problem(answers: Vec<Result<NodeReport, &str>>) -> Option<Verdict> {
        let nodes = (1..).zip(answers);
        let nodes = nodes.map(|(n, answer)| {
            (format!("lease-{n}:7100"), answer.map_err(|why| Error::NoAnswer(why.into())))
        });
        let mut members = Diagnosis { nodes: nodes.collect(), ..Diagnosis::default() };
        let led = members.reports().filter(|node| node.leader_id.is_some());
        members.commits = led.map(|node| (node.node_id, Ok(Duration::ZERO))).collect();
        members.problem()
    }

    #[test]
    fn a_cluster_with_a_leader_serves_only_if_a_commit_succeeds() {
        let nodes = (1..=3).map(|id| (format!("lease-{id}:7100"), Ok(node(id, 3, Some(1)))));
        let commits = (1..=3).map(|id| (id, Err(Error::NoAnswer("no answer".into())))).collect();
        let mut members = Diagnosis { nodes: nodes.collect(), commits, ..Diagnosis::default() };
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
        let members = Diagnosis { nodes: nodes.into(), ..Diagnosis::default() };
        let disk = "slow: syncing the disk of node-1 takes 70ms";
        let link = "slow: the round trip from node-1 to node-2 takes 60ms";
        assert_eq!(members.remarks(), ["node-3 does not answer the calls of node-1", disk, link]);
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
        let message = "1 of 3 nodes does not answer: lease-2:7100 (connection refused); the \
            cluster still serves, but not if another node fails";
        assert_eq!(found, Some(Verdict { serves: true, message: message.to_owned() }));
    }

    #[test]
    fn a_lost_majority_is_told_in_numbers() {
        let found =
            problem(vec![Ok(node(1, 3, None)), Err("connection refused"), Err("no answer")]);
        let message = "2 of 3 nodes do not answer: lease-2:7100 (connection refused), lease-3:7100 \
            (no answer); one more is needed for a majority";
        assert_eq!(found, Some(Verdict { serves: false, message: message.to_owned() }));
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
    fn an_emptied_member_that_answers_at_another_address_is_recognised_by_its_name() {
        let lost = NodeReport { name: "node-2".to_owned(), ..node(9, 0, None) };
        let [one, three] = [1, 3].map(|id| Ok(node(id, 3, Some(1))));
        let found = problem(vec![one, Err("refused"), three, Ok(lost)]).expect("one is missing");
        assert!(found.message.contains("cluster replace node-2 lease-4:7100"), "{found:?}");
    }

    #[test]
    fn a_member_that_no_endpoint_names_is_asked_too() {
        let nodes = vec![("http://lease-1:7100".to_owned(), Ok(node(1, 2, Some(1))))];
        let members = Diagnosis { nodes, ..Diagnosis::default() };
        assert_eq!(members.unasked(), ["lease-2:7100"]);
    }
}
