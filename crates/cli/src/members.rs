//! Initialises a cluster and changes its members, with the calls for operators. Each request is
//! repeated until it is done, so an interrupted command can simply be run again. A command succeeds
//! only with members that a leader has confirmed as committed ([`commit`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join_all, ready, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::admin::v1::{
    BackupRequest, BackupResponse, ChangeMembersRequest, ChangeMembersResponse, ConfigureRequest,
    InitRequest, ListedNode, NodeInfoRequest, NodeInfoResponse, ReaddressRequest,
    TransferLeaderRequest,
};
use leasehold_clock::{clocks_differ, first_token_now, time_of_first_token};
use leasehold_net::{Channel, for_cluster};
use leasehold_types::{ClusterId, Fault, FencingToken, MembersRefusal};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::common::Common;
use crate::dev::node::{
    Contact, Member, NO_ANSWER, NodeReport, addresses_of, ask, ask_all, bare, dial, hedged,
    no_answer, straggler_wait, test_commit,
};
use crate::diagnosis::MOVED;
use crate::exit::{Failure, UNAVAILABLE};
use crate::output::{human, ms};

/// How often new numbers in a text of progress are reported.
const REPORT_EVERY: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How many tokens an earlier cluster may have issued after the operator noted its last one. At
/// 100,000 leases a second, this is enough for four months.
const TOKENS_SKIPPED: u64 = 1 << 40;

/// A cluster and its members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ClusterMembers {
    pub(crate) cluster_id: String,
    pub(crate) members: Vec<Member>,
    /// False if the command has found its work done.
    pub(crate) changed: bool,
}

/// With what a new cluster begins.
#[derive(Clone, Debug, Default)]
pub(crate) struct Beginning {
    /// Every token is larger than this.
    pub(crate) above: u64,
    /// The first token is `above` + 1, and the clocks are ignored. Only for clusters whose tokens
    /// no store has seen before.
    pub(crate) ignores_clock: bool,
    /// For how long the cluster grants nothing.
    pub(crate) grace_period: Duration,
    /// Settings that replace those of the nodes' configs.
    pub(crate) settings: BTreeMap<String, String>,
    /// The id of the cluster whose place the new one takes.
    pub(crate) lost_cluster: Option<String>,
}

impl Beginning {
    /// Fails unless the cluster of this node began as requested.
    fn check_initialised(&self, address: &str, node: &NodeInfoResponse) -> Result<(), Failure> {
        let grace_period = Duration::from_millis(node.grace_period_ms);
        let differs =
            |(name, value): &(&String, &String)| node.first_settings.get(*name) != Some(*value);
        let why = if self.lost_cluster.as_ref() == Some(&node.cluster_id) {
            "of which this is a backup".to_owned()
        } else if node.first_token <= self.above {
            format!("whose tokens begin with {}", node.first_token)
        } else if grace_period < self.grace_period {
            format!("which had a straggler_wait period of {}", human(grace_period))
        } else if let Some((name, value)) = self.settings.iter().find(differs) {
            format!("which did not begin with {name} = {value}")
        } else {
            return Ok(());
        };
        Err(Failure::usage(format!(
            "{address} already belongs to cluster {}, {why}; check the addresses, or, to give that cluster up, empty \
             the data directories of all its nodes",
            node.cluster_id
        )))
    }

    /// The token of the first grant. It follows from the latest of all clocks, and the clocks must
    /// agree.
    fn first_token(&self, nodes: &[(String, NodeInfoResponse)]) -> Result<u64, Failure> {
        let after = self.above.saturating_add(1);
        if self.ignores_clock {
            return Ok(after);
        }
        let mut clocks = vec![("this machine", first_token_now().unwrap_or_default())];
        clocks.extend(nodes.iter().map(|(address, node)| (address.as_str(), node.first_token_now)));
        if let Some((wrong, _)) = clocks.iter().find(|(_, token)| *token == 0) {
            return Err(Failure::usage(format!(
                "the clock of {wrong} shows a time before this version was built; tokens must be larger than those of \
                 every earlier cluster, and the first one follows from the time: set the clock and try again"
            )));
        }
        clocks.sort_unstable_by_key(|(_, token)| *token);
        let (early, late) = (clocks[0], clocks[clocks.len() - 1]);
        if clocks_differ(early.1, late.1) {
            let show = |(address, token): (&str, u64)| {
                let time = humantime::format_rfc3339_seconds(time_of_first_token(token));
                format!("{address} shows {time}")
            };
            return Err(Failure::usage(format!(
                "the clocks differ by more than a minute: {}, {}; the first token follows from the time: set the clocks \
                 and try again",
                show(early),
                show(late)
            )));
        }
        // Otherwise the tokens of an earlier cluster were ahead of the time, and it may have issued
        // more of them.
        Ok(if late.1 > self.above { late.1 } else { after.saturating_add(TOKENS_SKIPPED) })
    }
}

/// Reports progress to the user. A text of which only the numbers have changed is reported every
/// [`REPORT_EVERY`].
#[derive(Debug)]
pub(crate) struct Progress {
    report: fn(&str),
    last: String,
    changed: Instant,
    reported: String,
    reported_at: Instant,
}

impl Progress {
    pub(crate) fn new(report: fn(&str)) -> Self {
        let now = Instant::now();
        let (last, reported) = (String::new(), String::new());
        Self { report, last, changed: now, reported, reported_at: now }
    }

    pub(crate) fn note(&mut self, text: String) {
        if self.last != text {
            self.last.clone_from(&text);
            self.changed = Instant::now();
        }
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        let is_due = words(&self.reported) != words(&text)
            || self.reported != text && self.reported_at.elapsed() >= REPORT_EVERY;
        if is_due {
            (self.report)(&text);
            self.reported = text;
            self.reported_at = Instant::now();
        }
    }

    /// Reports a state that has lasted `since` then, and waits a moment. Fails if the state has
    /// lasted for `timeout`.
    async fn wait(
        &mut self,
        state: String,
        since: Instant,
        timeout: Duration,
    ) -> Result<(), Failure> {
        self.note(state);
        self.changed = self.changed.min(since);
        if self.changed.elapsed() > timeout {
            let why = format!(
                "no progress within {timeout:?}: {}; the outcome is unknown, so run the command again",
                self.last
            );
            return Err(Failure::new(UNAVAILABLE, "NO_PROGRESS", why));
        }
        sleep(LOOK_EVERY).await;
        Ok(())
    }
}

pub(crate) type Admin = AdminServiceClient<Channel>;

/// Asks a node to describe itself. Fails if the node denies the call, because a retry cannot help.
async fn node_info(address: &str, timeout: Duration) -> Result<NodeInfoResult, Failure> {
    let ask = async || Ok(Admin::new(dial(address).await?).node_info(NodeInfoRequest {}).await);
    match tokio::time::timeout(timeout, hedged(ask))
        .await
        .unwrap_or_else(|_| Err(no_answer(address)))
    {
        Ok(Ok(answer)) => Ok(Ok(answer.into_inner())),
        Ok(Err(status)) => match Problem::from(&status) {
            denied @ Problem::Access(_) => Err(denied.into()),
            _ if status.code() == tonic::Code::Unimplemented => {
                Ok(Err("not a lease node's port for clients".to_owned()))
            }
            _ => Ok(Err(status.message().to_owned())),
        },
        Err(why) => Ok(Err(why)),
    }
}

/// A node's description, or the reason why there is none.
type NodeInfoResult = Result<NodeInfoResponse, String>;

/// Asks nodes to describe themselves. Fails if two addresses lead to the same node.
async fn node_infos(
    addresses: &[String],
    timeout: Duration,
) -> Result<Vec<NodeInfoResult>, Failure> {
    let nodes = try_join_all(addresses.iter().map(|address| node_info(address, timeout))).await?;
    let mut seen = BTreeMap::new();
    for (address, node) in answering(addresses, &nodes) {
        if let Some(first) = seen.insert(node.node_id, address) {
            let why = format!("{first} and {address} are the same node; name each node once");
            return Err(Failure::usage(why));
        }
    }
    Ok(nodes)
}

fn answering<'a>(
    addresses: &'a [String],
    nodes: &'a [NodeInfoResult],
) -> impl Iterator<Item = (&'a String, &'a NodeInfoResponse)> {
    addresses.iter().zip(nodes).filter_map(|(address, node)| Some((address, node.as_ref().ok()?)))
}

/// The addresses that do not answer and that `matter`, each with the reason.
fn silent(
    addresses: &[String],
    nodes: &[NodeInfoResult],
    matters: impl Fn(&str) -> bool,
) -> Option<String> {
    let all = addresses.iter().zip(nodes).filter(|(address, _)| matters(address));
    let each =
        all.filter_map(|(address, node)| Some(format!("{address} ({})", node.as_ref().err()?)));
    Some(each.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
}

/// Initialises a cluster of the nodes at these addresses, and waits until it has a leader. If they
/// are the members of a cluster already, this changes nothing. `endpoints` may lead to a cluster
/// that exists.
pub(crate) async fn init(
    addresses: &[String],
    mut endpoints: &[String],
    beginning: &Beginning,
    timeout: Duration,
    progress: &mut Progress,
) -> Result<ClusterMembers, Failure> {
    let mut changed = false;
    loop {
        let mut since = Instant::now();
        let (leader, nodes) =
            tokio::join!(leader(endpoints, None, timeout), node_infos(addresses, timeout));
        let nodes = nodes?;
        let wait = straggler_wait(since.elapsed()).min(timeout);
        let living = match leader {
            Some(leader) => Some(leader.report),
            None => node_with_majority(endpoints, wait).await,
        };
        if let Some(living) = living {
            refuse_emptied_members(&living, endpoints, addresses, &nodes, wait).await?;
        }
        // Only once, because later the endpoints may lead to the new cluster.
        endpoints = &[];
        let state = match look(addresses, &nodes)? {
            Look::Initialised { address, node } => {
                beginning.check_initialised(address, node)?;
                let cluster_id = &node.cluster_id;
                // The node's own list comes first, because a cluster that has lost its majority
                // confirms nothing.
                let report = ask(address, timeout).await.ok();
                let is_cut_off = report.as_ref().is_some_and(|report| is_cut_off(report, &nodes));
                let listed = report.map(|report| report.members).unwrap_or_default();
                if listed.is_empty() {
                    since = Instant::now();
                    format!("cluster {cluster_id} is initialised and elects its leader")
                } else if let Some(missing) = unlisted(cluster_id, &listed, addresses, &nodes)? {
                    format!("waiting for {missing}")
                } else if is_cut_off {
                    format!("cluster {cluster_id} is initialised, but {MOVED}")
                } else {
                    let initialised =
                        Endpoints { addresses, cluster_id: ClusterId::new(cluster_id)? };
                    let list = commit(&initialised, &Request::default(), timeout, progress).await?;
                    match unlisted(cluster_id, &list.members, addresses, &nodes)? {
                        None => return Ok(list.into_members(changed)),
                        Some(missing) => format!("waiting for {missing}"),
                    }
                }
            }
            Look::Missing(missing) => format!("waiting for {missing}"),
            Look::Ready(nodes) => {
                changed = true;
                since = Instant::now();
                match start_init(nodes, beginning, timeout).await? {
                    Ok(()) => continue,
                    Err(problem) if may_pass(&problem) => problem.to_string(),
                    Err(problem) => return Err(problem.into()),
                }
            }
        };
        progress.wait(state, since, timeout).await?;
    }
}

/// A node of a cluster whose majority answers at `endpoints`. Such a cluster is not lost, even if
/// it is electing its leader.
async fn node_with_majority(endpoints: &[String], timeout: Duration) -> Option<NodeReport> {
    let alive: Vec<_> = ask_all(endpoints, timeout).await.into_iter().flatten().collect();
    let answers = |member: &&Member| alive.iter().any(|node| node.node_id == member.node_id);
    let has_majority = |node: &&NodeReport| {
        let voters = || node.members.iter().filter(|member| member.is_voter);
        voters().filter(answers).count() > voters().count() / 2
    };
    alive.iter().find(has_majority).cloned()
}

/// Whether a node has no leader, and calls one of `nodes` at an old address.
fn is_cut_off(report: &NodeReport, nodes: &[NodeInfoResult]) -> bool {
    let mut nodes =
        nodes.iter().flatten().filter_map(|one| Some((one.node_id, one.node.as_ref()?)));
    report.leader_id.is_none() && nodes.any(|(id, node)| report.misses(id, &node.peer_address))
}

/// The state of the nodes that are to form a cluster.
enum Look<'a> {
    /// Some of them belong to a cluster, among them this one.
    Initialised { address: &'a str, node: &'a NodeInfoResponse },
    /// None of those that answer belongs to a cluster. The text names the others.
    Missing(String),
    /// All answer, and none belongs to a cluster.
    Ready(Vec<(String, NodeInfoResponse)>),
}

fn look<'a>(addresses: &'a [String], nodes: &'a [NodeInfoResult]) -> Result<Look<'a>, Failure> {
    let known = || answering(addresses, nodes);
    let disagree = |what: &str, says: fn(&NodeInfoResponse) -> &str| {
        let all: BTreeSet<&str> =
            known().map(|(_, node)| says(node)).filter(|said| !said.is_empty()).collect();
        let each = || known().map(|(address, node)| format!("{address}: {:?}", says(node)));
        match all.len() {
            0 | 1 => Ok(()),
            _ => Err(Failure::usage(format!(
                "{what}: {}; check the addresses",
                each().collect::<Vec<_>>().join(", ")
            ))),
        }
    };
    disagree("the nodes belong to different clusters", |node| &node.cluster_id)?;
    disagree("the configs of the nodes name different clusters", |node| &node.cluster_name)?;
    if let Some((address, node)) = known().find(|(_, node)| !node.cluster_id.is_empty()) {
        return Ok(Look::Initialised { address, node });
    }
    let ready =
        || Look::Ready(known().map(|(address, node)| (address.clone(), node.clone())).collect());
    Ok(silent(addresses, nodes, |_| true).map_or_else(ready, Look::Missing))
}

/// Fails if a node answers that is not among `members`. Returns the silent addresses that no member
/// has.
fn unlisted(
    cluster_id: &str,
    members: &[Member],
    addresses: &[String],
    nodes: &[NodeInfoResult],
) -> Result<Option<String>, Failure> {
    let is_member = |id: u64| members.iter().any(|member| member.node_id == id);
    match answering(addresses, nodes).find(|(_, node)| !is_member(node.node_id)) {
        Some((address, _)) => Err(initialised_without(cluster_id, members, address)),
        None => Ok(silent(addresses, nodes, |address| {
            members.iter().all(|member| member.client_address != bare(address))
        })),
    }
}

fn initialised_without(cluster_id: &str, members: &[Member], address: &str) -> Failure {
    Failure::usage(format!(
        "cluster {cluster_id} is initialised already, without {address}; its members are {}. If this node has lost its \
         disk, run `leasehold cluster replace NAME {address}`; if it is new, run `leasehold cluster add {address}`. \
         To give the cluster up, empty the data directories of all its nodes",
        listing(members)
    ))
}

/// Fails if one of these nodes has taken over the address of a member of the cluster at
/// `endpoints`. A new cluster at that address would serve the same clients.
async fn refuse_emptied_members(
    NodeReport { cluster_id, members, .. }: &NodeReport,
    endpoints: &[String],
    addresses: &[String],
    nodes: &[NodeInfoResult],
    timeout: Duration,
) -> Result<(), Failure> {
    let is_member = |id| members.iter().any(|member| member.node_id == id);
    for (address, node) in answering(addresses, nodes).filter(|(_, node)| !is_member(node.node_id))
    {
        // A member that answers has not lost its disk. Its address only leads elsewhere from this
        // machine.
        let alive: Vec<_> = ask_all(endpoints, timeout).await.into_iter().flatten().collect();
        let mut lost =
            members.iter().filter(|member| alive.iter().all(|one| one.node_id != member.node_id));
        let own = node.node.as_ref().map(|node| &node.client_address);
        if lost.any(|member| Some(&member.client_address) == own) {
            return Err(initialised_without(cluster_id, members, address));
        }
    }
    Ok(())
}

/// Asks the nodes to initialise the cluster, in the order of their ids. So two commands at the same
/// time ask the same node.
async fn start_init(
    mut nodes: Vec<(String, NodeInfoResponse)>,
    beginning: &Beginning,
    timeout: Duration,
) -> Result<Result<(), Problem>, Failure> {
    nodes.sort_unstable_by_key(|(_, node)| node.node_id);
    let request = InitRequest {
        members: nodes.iter().filter_map(|(_, node)| node.node.clone()).collect(),
        first_token: beginning.first_token(&nodes)?,
        grace_period_ms: ms(beginning.grace_period),
        settings: beginning.settings.clone().into_iter().collect(),
    };
    let mut refused = Ok(());
    for (address, _) in &nodes {
        let request = request.clone();
        match step(dial(address), timeout, async |mut admin| admin.init(request).await).await {
            Err(Problem::Members(MembersRefusal::HasVoted)) => {
                refused = Err(MembersRefusal::HasVoted.into());
            }
            answer => return Ok(answer.map(drop)),
        }
    }
    Ok(refused)
}

/// Whether a problem may pass without a change by the operator.
fn may_pass(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::Fault(_)
            | Problem::Members(
                MembersRefusal::AlreadyInitialised { .. } | MembersRefusal::CannotJoin { .. }
            )
    )
}

/// Makes one call to a node.
async fn step<T>(
    connect: impl Future<Output = Result<Channel, String>>,
    timeout: Duration,
    call: impl AsyncFnOnce(Admin) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, Problem> {
    let unknown = |why: String| Problem::from(Fault::OutcomeUnknown { why });
    let asked = async {
        let admin = Admin::new(connect.await.map_err(unknown)?);
        call(admin).await.map(tonic::Response::into_inner).map_err(|status| Problem::from(&status))
    };
    let late = || unknown(format!("the node did not answer within {}", human(timeout)));
    tokio::time::timeout(timeout, asked).await.unwrap_or_else(|_| Err(late()))
}

/// The committed members of a cluster, as its leader has confirmed them.
struct Committed {
    /// The connection to the leader.
    channel: Channel,
    leader: NodeReport,
    members: Vec<Member>,
    /// The last nodes whose removal was begun, the oldest first.
    leavers: Vec<Member>,
}

impl Committed {
    fn member(&self, node_id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.node_id == node_id)
    }

    fn votes(&self, node_id: u64) -> bool {
        self.member(node_id).is_some_and(|member| member.is_voter)
    }

    /// The nodes that have `text` as their name, id or address: first the members, then the removed
    /// nodes. Fails if there is none.
    async fn named(
        &self,
        text: &str,
        timeout: Duration,
    ) -> Result<(Vec<&Member>, Vec<&Member>), Failure> {
        let is_named = |node: &Member| {
            node.name == text
                || node.node_id.to_string() == text
                || node.client_address == bare(text)
        };
        // The operator may reach a node at another address than the one that it announces.
        let reached = match text.contains(':') && !self.members.iter().any(is_named) {
            true => node_info(text, timeout).await?.ok().map(|node| node.node_id),
            false => None,
        };
        let matches = |node: &&Member| is_named(node) || reached == Some(node.node_id);
        let members: Vec<_> = self.members.iter().filter(matches).collect();
        let removed = self.leavers.iter().rev().filter(|node| self.member(node.node_id).is_none());
        let removed: Vec<_> = removed.filter(matches).collect();
        match members.is_empty() && removed.is_empty() {
            true => Err(self.no_member(text)),
            false => Ok((members, removed)),
        }
    }

    fn no_member(&self, text: &str) -> Failure {
        Failure::usage(format!(
            "{text:?} is not a member of cluster {}; give the name, address or id of one of these: {}",
            self.leader.cluster_id,
            listing(&self.members)
        ))
    }

    fn into_members(self, changed: bool) -> ClusterMembers {
        ClusterMembers { cluster_id: self.leader.cluster_id, members: self.members, changed }
    }
}

fn listing<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let each = members.into_iter().map(|Member { name, client_address, node_id, .. }| {
        format!("{name} ({client_address}, id {node_id})")
    });
    each.collect::<Vec<_>>().join(", ")
}

/// Refuses a text that names more than one member.
fn at_most_one<'a>(text: &str, members: &[&'a Member]) -> Result<Option<&'a Member>, Failure> {
    match members {
        [] | [_] => Ok(members.first().copied()),
        _ => Err(Failure::usage(format!(
            "{text:?} names several members; give the id of one of these: {}",
            listing(members.iter().copied())
        ))),
    }
}

/// A change of members by their ids, so that a retry cannot hit another node with the same name.
/// The default changes nothing.
#[derive(Default)]
struct Request {
    /// The new members, each with the address at which it has described itself.
    add: Vec<(String, NodeInfoResponse)>,
    remove: Vec<u64>,
}

impl Request {
    /// Names a new member that no longer answers.
    async fn missing(&self, timeout: Duration) -> Option<String> {
        for (address, node) in &self.add {
            match node_info(address, timeout).await.unwrap_or_else(|denied| Err(denied.message)) {
                Ok(now) if now.node_id == node.node_id => {}
                Ok(_) => return Some(format!("another node answers at {address} now")),
                Err(why) => return Some(format!("waiting for {address} ({why})")),
            }
        }
        None
    }
}

/// Repeats a request until the leader of the cluster at `endpoints` confirms that it is committed.
async fn commit(
    endpoints: &Endpoints<'_>,
    request: &Request,
    timeout: Duration,
    progress: &mut Progress,
) -> Result<Committed, Failure> {
    let mut refused_since = None;
    let Endpoints { addresses, cluster_id } = endpoints;
    let wire = ChangeMembersRequest {
        add: request.add.iter().filter_map(|(_, node)| node.node.clone()).collect(),
        remove_node_ids: request.remove.clone(),
    };
    loop {
        let refused_before: Option<Instant> = refused_since.take();
        let mut since = Instant::now();
        let state = match leader(addresses, Some(cluster_id), timeout).await {
            None => "waiting for a leader".to_owned(),
            Some(Contact { report: leader, channel }) => {
                let ask = async |mut admin: Admin| admin.change_members(wire.clone()).await;
                let answer = step(ready(Ok(channel.clone())), timeout, ask).await;
                // If this leader hangs, the next one gets its own time.
                since = Instant::now();
                match answer {
                    Ok(answer) if answer.done && answer.members.is_empty() => {
                        return Err(Failure::other(format!(
                            "the leader {} runs an older version, which does not confirm its members; upgrade all nodes first",
                            leader.name
                        )));
                    }
                    Ok(answer) if answer.done => {
                        let (mut members, leavers) =
                            (listed(answer.members), listed(answer.leavers));
                        members.sort_by(|one, other| one.name.cmp(&other.name));
                        return Ok(Committed { channel, leader, members, leavers });
                    }
                    Ok(answer) => match request.missing(timeout).await {
                        Some(missing) => missing,
                        // A large snapshot can take longer than `timeout`, and shows no progress.
                        None => {
                            progress.note(describe_progress(&answer));
                            sleep(LOOK_EVERY).await;
                            continue;
                        }
                    },
                    Err(problem) if may_pass(&problem) => problem.to_string(),
                    // A new leader has not heard from all members yet. An addition is half done by
                    // now, so it is not refused.
                    Err(problem @ Problem::Members(MembersRefusal::MajorityWouldBeLost { .. }))
                        if refused_before.is_none_or(|since| since.elapsed() < timeout / 2)
                            || !wire.add.is_empty() =>
                    {
                        refused_since = refused_before.or(Some(Instant::now()));
                        problem.to_string()
                    }
                    Err(problem) => return Err(problem.into()),
                }
            }
        };
        progress.wait(state, since, timeout).await?;
    }
}

fn listed(nodes: Vec<ListedNode>) -> Vec<Member> {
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
        lacking.map(|one| format!("{} lacks {} log entries", one.name, one.entries_behind));
    match answer.catching_up.is_empty() {
        true => "changing the members".to_owned(),
        false => lacking.collect::<Vec<_>>().join(", "),
    }
}

/// A change of members, as the operator has written it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change<'a> {
    Add { addresses: &'a [String] },
    Remove { member: &'a str },
    Replace { member: &'a str, address: Option<&'a String> },
}

/// Changes the members of the cluster at `endpoints`. Returns the members after the change.
pub(crate) async fn change(
    endpoints: &Endpoints<'_>,
    change: Change<'_>,
    timeout: Duration,
    progress: &mut Progress,
) -> Result<ClusterMembers, Failure> {
    let mut list = commit(endpoints, &Request::default(), timeout, progress).await?;
    let mut request = Request::default();
    match change {
        Change::Add { addresses } => {
            request.add = new_nodes(&list, addresses, timeout, progress).await?;
        }
        Change::Remove { member } => {
            let (members, _) = list.named(member, timeout).await?;
            request.remove.extend(at_most_one(member, &members)?.map(|member| member.node_id));
        }
        Change::Replace { member, address } => {
            let (members, removed) = list.named(member, timeout).await?;
            let old = members.iter().find(|member| member.is_voter);
            let old = old.or(members.first()).or(removed.first());
            let address = address.or(old.map(|old| &old.client_address));
            let addresses: Vec<String> = address.into_iter().cloned().collect();
            request.add = new_nodes(&list, &addresses, timeout, progress).await?;
            // Another command may have replaced the member while this one waited for the new node.
            list = commit(endpoints, &Request::default(), timeout, progress).await?;
            let (members, removed) = list.named(member, timeout).await?;
            for new in &request.add {
                request.remove = replaced(&list, member, &members, !removed.is_empty(), new)?;
            }
        }
    }
    if request.remove.is_empty() && request.add.iter().all(|(_, node)| list.votes(node.node_id)) {
        return Ok(list.into_members(false));
    }
    let after = commit(endpoints, &request, timeout, progress).await?;
    let is_asked = |id| list.votes(id) || request.add.iter().any(|(_, new)| new.node_id == id);
    if matches!(change, Change::Replace { .. })
        && after.members.iter().any(|member| member.is_voter && !is_asked(member.node_id))
    {
        return Err(Failure::other(format!(
            "another command has added a member at the same time, so the cluster may have one too many: {}; remove it with \
             `leasehold cluster remove`",
            listing(&after.members)
        )));
    }
    Ok(after.into_members(true))
}

/// The ids of the members whose place the node `new` takes. Empty if it has taken the place
/// already. `text` has named `members`, and also a removed node if `was_removed`.
fn replaced(
    list: &Committed,
    text: &str,
    members: &[&Member],
    was_removed: bool,
    (address, new): &(String, NodeInfoResponse),
) -> Result<Vec<u64>, Failure> {
    // The new node often has the old name. So has a learner that an interrupted command has left.
    let old = || members.iter().copied().filter(|member| member.node_id != new.node_id);
    at_most_one(text, &old().filter(|member| member.is_voter).collect::<Vec<_>>())?;
    let is_leaving = |member: &Member| list.leavers.iter().any(|one| one.node_id == member.node_id);
    let why = match (old().next(), list.votes(new.node_id)) {
        (None, _) if !was_removed => format!(
            "{address} is {text} itself, on its old disk; name another node, or stop this one, empty its data \
             directory and start it"
        ),
        (None, false) => format!(
            "{text} was removed before, so there is nothing to replace; to add a member, run `leasehold cluster add {address}`"
        ),
        (Some(_), true) if !old().all(is_leaving) => format!(
            "{address} is another member already; name a new node, or run `leasehold cluster remove {text}`"
        ),
        _ => return Ok(old().map(|member| member.node_id).collect()),
    };
    Err(Failure::usage(why))
}

/// Waits until the nodes that are to become members answer. Refuses a node of another cluster.
async fn new_nodes(
    list: &Committed,
    addresses: &[String],
    timeout: Duration,
    progress: &mut Progress,
) -> Result<Vec<(String, NodeInfoResponse)>, Failure> {
    let cluster_id = &list.leader.cluster_id;
    // The id of a cluster is its name and a random number.
    let cluster_name = cluster_id.rsplit_once('-').map_or("", |(name, _)| name);
    loop {
        let since = Instant::now();
        let nodes = node_infos(addresses, timeout).await?;
        for (address, node) in answering(addresses, &nodes) {
            if node.cluster_id.is_empty() && node.cluster_name != cluster_name {
                return Err(Failure::usage(format!(
                    "{address} has cluster_name = {:?} in its config, but this cluster is {cluster_name:?}; check the \
                     address, or correct the config",
                    node.cluster_name
                )));
            }
            if !node.cluster_id.is_empty() && node.cluster_id != *cluster_id {
                return Err(Failure::usage(format!(
                    "{address} belongs to cluster {}, not to {cluster_id}; check the address, or, to move the node, \
                     remove it from its cluster and empty its data directory",
                    node.cluster_id
                )));
            }
        }
        let Some(missing) = silent(addresses, &nodes, |_| true) else {
            return Ok(addresses.iter().cloned().zip(nodes.into_iter().flatten()).collect());
        };
        progress.wait(format!("waiting for {missing}"), since, timeout).await?;
    }
}

/// Tells the nodes at these addresses where the others listen now, and waits until the cluster has
/// committed the addresses. Leaves out nodes that are silent for `--timeout`.
pub(crate) async fn readdress(
    common: &Common,
    addresses: &[String],
    progress: &mut Progress,
) -> Result<ClusterMembers, Failure> {
    let (began, timeout) = (Instant::now(), common.timeout);
    let mut pinned = ClusterId::if_told(&common.cluster_id)?;
    let each =
        tokio::time::timeout(timeout, join_all(addresses.iter().map(|name| addresses_of(name))))
            .await;
    let addresses = &each.map_or_else(|_| addresses.to_vec(), |each| each.concat());
    let (nodes, cluster_id) = loop {
        let nodes = node_infos(addresses, timeout).await?;
        for (address, NodeInfoResponse { cluster_id, .. }) in answering(addresses, &nodes) {
            if cluster_id.is_empty() {
                return Err(Failure::usage(format!(
                    "{address} belongs to no cluster, because its disk is empty; leave it out, and give it the place of its \
                     member afterwards with `leasehold cluster replace NAME {address}`"
                )));
            }
            let expected = pinned.get_or_insert(ClusterId::new(cluster_id)?).to_string();
            if *cluster_id != expected {
                let (address, found) = (address.clone(), cluster_id.clone());
                return Err(Fault::OtherCluster { address, found, expected }.into());
            }
        }
        if let Some(missing) = silent(addresses, &nodes, |_| true) {
            match progress.wait(format!("waiting for {missing}"), began, timeout).await {
                Ok(()) => continue,
                Err(late) if nodes.iter().all(Result::is_err) => return Err(late),
                Err(_) => progress
                    .note(format!("going on without {missing}; run this again when all are back")),
            }
        }
        break (nodes, pinned.expect("a node has answered"));
    };
    let present: Vec<String> = answering(addresses, &nodes).map(|(at, _)| at.clone()).collect();
    let endpoints = Endpoints { addresses: &present, cluster_id };
    let request = ReaddressRequest {
        nodes: nodes.iter().flatten().filter_map(|one| one.node.clone()).collect(),
    };
    let (mut changed, mut since) = (false, None);
    loop {
        let tell = async |mut admin: Admin| admin.readdress(request.clone()).await;
        let answers =
            join_all(present.iter().map(|address| step(endpoints.dial(address), timeout, &tell)))
                .await;
        let is_done = answers.iter().flatten().any(|answer| answer.done);
        let mut state =
            "waiting for a leader, which needs the addresses of a majority of the members"
                .to_owned();
        for problem in answers.into_iter().filter_map(Result::err) {
            state =
                if may_pass(&problem) { problem.to_string() } else { return Err(problem.into()) };
        }
        if is_done {
            break;
        }
        changed = true;
        progress.wait(state, *since.get_or_insert_with(Instant::now), timeout).await?;
    }
    let list = commit(&endpoints, &Request::default(), timeout, progress).await?;
    if let Some((address, _)) =
        answering(addresses, &nodes).find(|(_, node)| list.member(node.node_id).is_none())
    {
        return Err(list.no_member(address));
    }
    let committed = tokio::time::timeout(timeout, test_commit(list.channel.clone())).await;
    committed
        .unwrap_or_else(|_| Err(NO_ANSWER.to_owned()))
        .map_err(|why| Fault::OutcomeUnknown { why })?;
    Ok(list.into_members(changed))
}

/// Makes the member `to`, or any other one, the leader. Returns the name of the leader, and whether
/// it is a new one.
pub(crate) async fn transfer_leader(
    endpoints: &Endpoints<'_>,
    to: Option<&str>,
    timeout: Duration,
    progress: &mut Progress,
) -> Result<(String, bool), Failure> {
    let mut list = commit(endpoints, &Request::default(), timeout, progress).await?;
    let first = list.leader.node_id;
    let to_node_id = match to {
        None => 0,
        Some(text) => {
            let member = at_most_one(text, &list.named(text, timeout).await?.0)?;
            member.ok_or_else(|| list.no_member(text))?.node_id
        }
    };
    let is_wanted = |id: u64| if to.is_some() { id == to_node_id } else { id != first };
    if !list.members.iter().any(|member| member.is_voter && is_wanted(member.node_id)) {
        let wanted =
            to.map_or("no other member votes".to_owned(), |to| format!("{to} does not vote yet"));
        return Err(Failure::usage(format!("{wanted}; only a member that votes can lead")));
    }
    let deadline = Instant::now() + timeout;
    // Another member than the wanted one can win the election, so only the next confirmed leader
    // counts.
    while !is_wanted(list.leader.node_id) {
        if Instant::now() > deadline {
            let why =
                format!("{} leads after {timeout:?}; check `leasehold status`", list.leader.name);
            return Err(Failure::new(UNAVAILABLE, "NO_PROGRESS", why));
        }
        let transfer = TransferLeaderRequest { to_node_id };
        match step(ready(Ok(list.channel.clone())), timeout, async |mut admin| {
            admin.transfer_leader(transfer).await
        })
        .await
        {
            Ok(_) => {}
            Err(problem) if may_pass(&problem) => {
                progress.note(problem.to_string());
                sleep(LOOK_EVERY).await;
            }
            Err(problem) => return Err(problem.into()),
        }
        list = commit(endpoints, &Request::default(), timeout, progress).await?;
    }
    Ok((list.leader.name, list.leader.node_id != first))
}

/// Changes one of the cluster's settings, or only reads them. Returns all settings.
pub(crate) async fn configure(
    endpoints: &Endpoints<'_>,
    setting: &str,
    value: &str,
    timeout: Duration,
) -> Result<BTreeMap<String, String>, Failure> {
    let request = ConfigureRequest { setting: setting.to_owned(), value: value.to_owned() };
    let ask = async |mut admin: Admin| admin.configure(request.clone()).await;
    Ok(ask_leader(endpoints, timeout, ask).await?.settings.into_iter().collect())
}

/// Makes one call to the leader, and repeats it while the problem may pass.
pub(crate) async fn ask_leader<T>(
    endpoints: &Endpoints<'_>,
    timeout: Duration,
    call: impl AsyncFn(Admin) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, Failure> {
    let Endpoints { addresses, cluster_id } = endpoints;
    let deadline = Instant::now() + timeout;
    loop {
        let answer = match leader(addresses, Some(cluster_id), timeout).await {
            Some(leader) => step(ready(Ok(leader.channel)), timeout, &call).await,
            None if Instant::now() >= deadline => {
                Err(Fault::NoLeader { leader_address: None }.into())
            }
            // Without a leader, any node says what is wrong.
            None => step(endpoints.dial(&addresses[0]), timeout, &call).await,
        };
        let problem = match answer {
            Ok(answer) => return Ok(answer),
            Err(problem) => problem,
        };
        if !may_pass(&problem) || Instant::now() > deadline {
            return Err(problem.into());
        }
        sleep(LOOK_EVERY).await;
    }
}

/// What a new cluster must know of this one.
pub(crate) async fn backup(
    endpoints: &Endpoints<'_>,
    timeout: Duration,
) -> Result<BackupResponse, Failure> {
    ask_leader(endpoints, timeout, async |mut admin| admin.backup(BackupRequest {}).await).await
}

/// The id of the cluster at `endpoints`, and its first token.
pub(crate) async fn identity(
    endpoints: &Endpoints<'_>,
    timeout: Duration,
) -> Result<(String, FencingToken), Failure> {
    let ask = async |mut admin: Admin| admin.node_info(NodeInfoRequest {}).await;
    let leader = ask_leader(endpoints, timeout, ask).await?;
    Ok((leader.cluster_id, FencingToken::from_wire(leader.first_token)?))
}

/// Addresses of nodes, and the cluster that they must belong to.
#[derive(Debug)]
pub(crate) struct Endpoints<'a> {
    addresses: &'a [String],
    cluster_id: ClusterId,
}

impl Endpoints<'_> {
    /// Connects to a node. A node of another cluster refuses each call.
    fn dial(&self, address: &str) -> impl Future<Output = Result<Channel, String>> {
        dial(address).map_ok(|channel| for_cluster(channel, Some(&self.cluster_id)))
    }
}

/// The endpoints in the options. Waits until one answers. Fails if they belong to several clusters,
/// or not to --cluster-id.
pub(crate) async fn endpoints(common: &Common) -> Result<Endpoints<'_>, Failure> {
    Ok(Endpoints { addresses: &common.endpoints, cluster_id: common.client()?.cluster_id().await? })
}

/// The first node that says that it leads. Asks the endpoints, and then the leader that they name.
/// If they name none, asks the members that they list, because the endpoints may have been removed.
/// With a `cluster_id`, ignores the nodes of other clusters.
async fn leader(
    endpoints: &[String],
    cluster_id: Option<&ClusterId>,
    timeout: Duration,
) -> Option<Contact> {
    let leads = |node: &NodeReport| node.leader_id == Some(node.node_id);
    let through = async |endpoint: &String| {
        let first = Contact::with(endpoint).await.ok()?;
        let NodeReport { cluster_id: found, leader_id, members, .. } = &first.report;
        if cluster_id.is_some_and(|id| id.as_str() != found) {
            return None;
        }
        if leads(&first.report) {
            return Some(first);
        }
        let may_lead = |member: &&Member| match leader_id {
            Some(leader_id) => member.node_id == *leader_id,
            None => !endpoints.contains(&member.client_address),
        };
        let ask = async |member: &Member| {
            let other = Contact::with(&member.client_address).await.ok();
            other.filter(|other| leads(&other.report) && other.report.cluster_id == *found)
        };
        first_found(members.iter().filter(may_lead).map(ask)).await
    };
    // Hedged, because the nodes may still name a leader that hangs.
    let search = hedged(|| first_found(endpoints.iter().map(&through)));
    let Contact { report, channel } = tokio::time::timeout(timeout, search).await.ok()??;
    Some(Contact { report, channel: for_cluster(channel, cluster_id) })
}

async fn first_found<T>(searches: impl Iterator<Item: Future<Output = Option<T>>>) -> Option<T> {
    searches.collect::<FuturesUnordered<_>>().filter_map(ready).next().await
}

#[cfg(test)]
mod beginning_tests {
    use super::*;

    #[test]
    fn the_first_token_follows_the_latest_clock_and_is_above_the_earlier_cluster() {
        let now = first_token_now().expect("the clock is right");
        let first_token = |above, clocks: [u64; 3]| {
            let node = |first_token_now| NodeInfoResponse { first_token_now, ..Default::default() };
            let nodes = clocks.map(|clock| ("node".to_owned(), node(clock)));
            let beginning = Beginning { above, ..Beginning::default() };
            beginning.first_token(&nodes).map_err(|failure| failure.message)
        };
        let (late, hour) = (now + (59 << 20), 3_600 << 20);
        for place in 0..3 {
            let with = |clock| [0, 1, 2].map(|at| if at == place { clock } else { now });
            for (above, first) in [(0, late), (late - 1, late), (late, late + 1 + (1 << 40))] {
                assert_eq!(first_token(above, with(late)), Ok(first));
            }
            for (clock, why) in [(0, "was built"), (now - hour, "differ"), (now + hour, "differ")] {
                assert!(first_token(0, with(clock)).expect_err(why).contains(why));
            }
        }
        assert!(first_token(0, [now - hour; 3]).is_err(), "this machine's clock counts, too");
    }

    #[test]
    fn an_initialisation_counts_as_done_only_if_the_cluster_began_as_requested() {
        let settings = || [("a", "1"), ("b", "2")].map(|(key, value)| (key.into(), value.into()));
        let node = NodeInfoResponse {
            cluster_id: "new".to_owned(),
            first_token: 100,
            grace_period_ms: 5_000,
            first_settings: settings().into(),
            ..NodeInfoResponse::default()
        };
        let is_done = |change: fn(&mut Beginning)| {
            let mut beginning = Beginning {
                above: 99,
                ignores_clock: false,
                grace_period: Duration::from_secs(5),
                settings: settings().into(),
                lost_cluster: Some("lost".to_owned()),
            };
            change(&mut beginning);
            beginning.check_initialised("node", &node).is_ok()
        };
        assert!(is_done(|_| ()) && is_done(|asked| *asked = Beginning::default()));
        assert!(!is_done(|asked| asked.above += 1));
        assert!(!is_done(|asked| asked.grace_period += Duration::from_millis(1)));
        assert!(!is_done(|asked| drop(asked.settings.insert("b".into(), "3".into()))));
        assert!(!is_done(|asked| asked.lost_cluster = Some("new".to_owned())));
    }
}
