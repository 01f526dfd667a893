//! `leasehold status`: shows the state of every node and of the store, and what is wrong with the
//! cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use leasehold_admin::{Diagnosis, Error, Member, NodeReport, StoreMismatch, Verdict};
use leasehold_client::StoreStatus;
use leasehold_types::{Fault, StoreRefusal};
use serde::Serialize;

use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE};
use crate::output::{Format, Show, aligned, ms, print_line};
use crate::unanswered::store_reason;

/// Show the nodes, the leader and the store
///
/// Asks the nodes in --endpoints, the other members of their cluster, and the store in --store. One
/// of the two options is enough. Commits an entry that changes nothing through each node, and shows
/// how long that took. Waits up to --timeout, but only briefly for a silent node once the others
/// have shown whether the cluster serves.
///
/// Text: a table. JSON: one line per node (kind "node"), one for the store (kind "store"), and one
/// for the cluster (kind "cluster": cluster_id, leader_id, majority, problem, notes). Exits with 1
/// if the cluster works but a member is down or commits nothing, if a node or the store belongs to
/// another cluster, or if the store knows a token that the cluster has not issued. Exits with 69 if
/// the cluster cannot commit now, a restored cluster grants nothing yet, or the store does not
/// answer or is unbound.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold status
  leasehold status --endpoints 10.0.0.1:7100,10.0.0.2:7100,10.0.0.3:7100 --store 10.0.0.9:7300
  leasehold --output json status | jq 'select(.kind == \"cluster\").leader_id'")]
pub(crate) struct StatusArgs {}

#[derive(Debug, Serialize)]
struct Node<'a> {
    kind: &'static str,
    address: &'a str,
    reachable: bool,
    /// Whether the node answers this machine or another member.
    up: bool,
    commit_ms: Option<u64>,
    #[serde(flatten)]
    report: Option<&'a NodeReport>,
    /// A member that does not answer, as the others know it.
    #[serde(flatten)]
    member: Option<&'a Member>,
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Store<'a> {
    kind: &'static str,
    address: &'a str,
    reachable: bool,
    #[serde(flatten)]
    report: Option<StoreStatus>,
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Cluster<'a> {
    kind: &'static str,
    cluster_id: Option<&'a str>,
    leader_id: Option<u64>,
    majority: bool,
    problem: Option<&'a str>,
    notes: Vec<String>,
}

pub(crate) async fn run(common: &Common, _args: &StatusArgs) -> Result<Exit, Failure> {
    if common.endpoints.is_empty() && common.store.is_empty() {
        return Err(Failure::usage("no server given: pass --endpoints, --store or both"));
    }
    // Create a client only to check the endpoints: a malformed one is a usage error.
    if !common.endpoints.is_empty() {
        common.client()?;
    }
    let admin = common.admin();
    let (mut members, stores) = tokio::join!(admin.diagnose(), ask_stores(common));
    let stores = stores?;
    let known = stores.iter().flat_map(|(_, store)| store).map(StoreStatus::last_known_token).max();
    if last_token(&members).is_some_and(|last| Some(last) < known) {
        // The cluster may have issued that token after it has answered.
        members = admin.diagnose().await;
    }
    let mut remarks = members.remarks();
    remarks.extend(protection(members.nodes(), &stores));
    let cluster = show_cluster(common, &members);
    let databases: BTreeSet<_> =
        stores.iter().filter_map(|(_, asked)| Some(asked.as_ref().ok()?.database_id)).collect();
    let mut store = match databases.len() {
        0 | 1 => Ok(()),
        _ => Err(StoreRefusal::WrongDatabase.into()),
    };
    let cluster_id = Some(common.cluster_id.as_str()).filter(|id| !id.is_empty());
    let cluster_id = cluster_id.or(members.cluster_id());
    for (common, asked) in stores {
        let shown = match asked {
            Err(failure) => show_missing_store(&common, failure),
            Ok(status) => show_store(&common, status, cluster_id, last_token(&members)),
        };
        store = store.and(shown);
    }
    if common.output == Format::Text {
        remarks.iter().try_for_each(|line| print_line(line))?;
    }
    match (cluster, store) {
        (Err(cluster), Err(store)) => {
            let (message, code) = (format!("{cluster}; {store}"), cluster.code.max(store.code));
            Err(Failure { message, code, ..store })
        }
        (cluster, store) => cluster.and(store).map(|()| Exit::Done),
    }
}

/// What an operator must know about the protection of these servers: which of them accept plain
/// text from other machines, and whether their access files differ.
fn protection(nodes: &[Addressed], stores: &[AskedStore]) -> Vec<String> {
    let nodes = nodes.iter().filter_map(|(_, asked)| asked.as_ref().ok());
    let nodes =
        nodes.map(|node| (node.name.as_str(), &node.access_digest, node.accepts_plain_text));
    let stores = stores.iter().filter_map(|(common, asked)| {
        let name = if stores.len() == 1 { "the store" } else { common.first_store() };
        asked.as_ref().ok().map(|store| (name, &store.access_digest, store.accepts_plain_text))
    });
    let all: Vec<_> = nodes.chain(stores).collect();
    let open = all.iter().filter(|(_, _, accepts_plain_text)| *accepts_plain_text);
    let open: Vec<&str> = open.map(|(name, ..)| *name).collect();
    let mut lines = Vec::new();
    if !open.is_empty() {
        lines.push(format!("without TLS: {}", open.join(", ")));
    }
    if all.windows(2).any(|pair| pair[0].1 != pair[1].1) {
        let digest =
            |digest: &str| if digest.is_empty() { "none".to_owned() } else { digest.to_owned() };
        let each: Vec<_> =
            all.iter().map(|(name, own, _)| format!("{name} {}", digest(own))).collect();
        lines.push(format!("the access files differ: {}", each.join(", ")));
    }
    lines
}

/// The last token that the cluster has issued. `None` unless the cluster commits, because the nodes
/// may be out of date then.
fn last_token(members: &Diagnosis) -> Option<u64> {
    let nodes = members.nodes().iter().flat_map(|(_, node)| node);
    let current = nodes.filter(|node| members.commit_time(node.node_id).is_some());
    current.map(|node| node.last_token).max()
}

/// The options with only one store, and its answer.
type AskedStore = (Common, Result<StoreStatus, Failure>);

async fn ask_stores(common: &Common) -> Result<Vec<AskedStore>, Failure> {
    let asked = common.store.iter().map(|address| async {
        let one = Common { store: vec![address.clone()], ..common.clone() };
        let store = one.store_client("")?;
        // The client would try an address that refuses connections until the timeout.
        let status = tokio::select! {
            Some(reason) = store_reason(&one) => {
                Err(Failure::from(Fault::Unreachable { why: String::new() }).because_of(reason))
            }
            status = store.status() => status.map_err(Failure::from),
        };
        Ok((one, status))
    });
    try_join_all(asked).await
}

fn show_cluster(common: &Common, members: &Diagnosis) -> Result<(), Failure> {
    if members.nodes().is_empty() {
        return Ok(());
    }
    show_nodes(common.output, members)?;
    let other_clusters = members.conflict().map(|fault| Failure {
        message: describe_clusters(members, &common.cluster_id),
        ..fault.into()
    });
    let cluster_id = members.cluster_id().filter(|_| other_clusters.is_none());
    let (majority, failure) = match (other_clusters, members.problem(), members.grace_period()) {
        (Some(failure), ..) => (false, Some(failure)),
        (_, Some(Verdict { serves: false, message }), _) => {
            (false, Some(Failure::new(UNAVAILABLE, "NO_LEADER", message)))
        }
        (_, missing, Some(grace_period)) => {
            let missing =
                missing.map_or_else(String::new, |problem| format!("; {}", problem.message));
            let message = format!("{grace_period}{missing}");
            (true, Some(Failure { message, ..grace_period.into() }))
        }
        (_, missing, None) => {
            (true, missing.map(|problem| Failure::new(OTHER, "MEMBER_MISSING", problem.message)))
        }
    };
    if common.output == Format::Json || cluster_id.is_some() {
        let problem = failure.as_ref().map(|failure| failure.message.as_str());
        let leader_id = members.leader_id().filter(|_| majority);
        let (kind, notes) = ("cluster", members.remarks());
        common.output.show(&Cluster { kind, cluster_id, leader_id, majority, problem, notes })?;
    }
    failure.map_or(Ok(()), Err)
}

fn describe_clusters(members: &Diagnosis, pinned: &str) -> String {
    let mut clusters = BTreeMap::<&str, Vec<&str>>::new();
    members.clusters().for_each(|(address, id)| clusters.entry(id).or_default().push(address));
    let each = clusters.iter().map(|(id, nodes)| format!("{id} ({})", nodes.join(", ")));
    let each = each.collect::<Vec<_>>().join(", ");
    match clusters.len() {
        1 => format!(
            "the endpoints belong to cluster {each}, not to {pinned}; check --endpoints and \
             --cluster-id"
        ),
        count => format!(
            "the endpoints belong to {count} clusters, whose leases do not exclude each other: \
             {each}; name only the nodes of one, and stop a cluster that was initialised by mistake"
        ),
    }
}

/// `cluster` is the lease cluster, if one was asked or named.
fn show_store(
    common: &Common,
    status: StoreStatus,
    cluster: Option<&str>,
    last_token: Option<u64>,
) -> Result<(), Failure> {
    let failure =
        match cluster.and_then(|cluster| StoreMismatch::find(&status, cluster, last_token)) {
            _ if status.cluster_id.is_empty() => Some(StoreRefusal::Unbound.into()),
            found => found.map(|StoreMismatch { reason, problem, remedy }| {
                Failure::new(OTHER, reason, format!("the store {problem}; {remedy}"))
            }),
        };
    let (address, report) = (common.first_store(), Some(status));
    let error = failure.as_ref().map(|failure| failure.message.clone());
    common.output.show(&Store { kind: "store", address, reachable: true, report, error })?;
    failure.map_or(Ok(()), Err)
}

fn show_missing_store(common: &Common, failure: Failure) -> Result<(), Failure> {
    let address = common.first_store();
    let error = Some(failure.message.clone());
    common.output.show(&Store { kind: "store", address, reachable: false, report: None, error })?;
    Err(failure)
}

type Addressed = (String, Result<NodeReport, Error>);

fn show_nodes(format: Format, members: &Diagnosis) -> Result<(), Failure> {
    match format {
        Format::Text | Format::Csv => print_line(&table(members)),
        Format::Json => members.nodes().iter().try_for_each(|(address, asked)| {
            let report = asked.as_ref().ok();
            Format::Json.show(&Node {
                kind: "node",
                address,
                reachable: asked.is_ok(),
                up: asked.is_ok() || members.is_up(address),
                commit_ms: report.and_then(|node| members.commit_time(node.node_id)).map(ms),
                report,
                member: members.member_at(address).filter(|_| asked.is_err()),
                error: asked.as_ref().err().map(Error::to_string),
            })
        }),
    }
}

const HEADER: &str =
    "NODE\tADDRESS\tROLE\tTERM\tLEADER\tAPPLIED\tCLAIMS\tLAST TOKEN\tCOMMIT\tVERSION";

fn table(members: &Diagnosis) -> String {
    let none = || "-".to_owned();
    let row = |(address, asked): &Addressed| match asked {
        Ok(node) => [
            node.name.clone(),
            address.clone(),
            node.role.to_string(),
            node.term.to_string(),
            node.leader.clone().unwrap_or_else(none),
            node.applied_index.to_string(),
            node.claims.to_string(),
            node.last_token.to_string(),
            members.commit_time(node.node_id).map_or_else(none, |took| format!("{}ms", ms(took))),
            node.version.clone(),
        ],
        Err(why) => {
            let role = if members.is_up(address) { "(up)".to_owned() } else { format!("({why})") };
            let name = members.member_at(address).map_or_else(none, |member| member.name.clone());
            [name, address.clone(), role, none(), none(), none(), none(), none(), none(), none()]
        }
    };
    let rows = members.nodes().iter().map(|node| row(node).join("\t"));
    aligned([HEADER.to_owned()].into_iter().chain(rows))
}

impl Show for Node<'_> {
    fn text(&self) -> String {
        String::new()
    }
}

impl Show for Cluster<'_> {
    fn text(&self) -> String {
        format!("cluster  {}", self.cluster_id.unwrap_or_default())
    }
}

impl Show for Store<'_> {
    fn text(&self) -> String {
        match (&self.report, &self.error) {
            (Some(store), _) if store.cluster_id.is_empty() => {
                format!("store  {}  (unbound)", self.address)
            }
            (Some(store), _) => format!(
                "store  {}  {} resources, {} keys, revision {}, highest token {}, {} stale \
                 requests refused, version {}",
                self.address,
                store.resources,
                store.keys,
                store.revision,
                store.highest_token,
                store.stale_refused,
                store.version
            ),
            (None, _) => format!("store  {}  (no answer)", self.address),
        }
    }
}
