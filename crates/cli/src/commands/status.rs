//! `leasehold status`: a short health report for a cluster and its stores.

use leasehold_admin::{Finding, Health, ServerHealth, Severity};
use serde_json::{Value, json};

use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE};
use crate::output::{Format, align_columns, print_line};

/// Show whether the cluster is healthy, and what to do if not
///
/// Queries the nodes in --endpoints, the other members of their cluster, and the stores in --store.
/// One of the two options is enough. Commits a no-op entry through each node, and tests each link
/// between members. Each step waits up to --timeout. `doctor` shows more detail.
///
/// Exits with 0 if the cluster is healthy: it serves, and would serve after the loss of any one
/// node. A cluster of one node is healthy if it serves. Exits with 1 if it is degraded: it serves,
/// but one more failure can stop it. Exits with 69 if it is down: the cluster or the store does not
/// serve, or a safety guarantee is at risk. Follow the remedy on stderr, and run the command again.
///
/// JSON: one line for each node (kind "node") and store (kind "store"), and a final line with kind
/// "cluster": verdict, cluster_id, leader_id, spare_voters, findings. Any version can change the
/// findings and the measurements.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold status
  leasehold status --endpoints 10.0.0.1:7100,10.0.0.2:7100,10.0.0.3:7100 --store 10.0.0.9:7300
  leasehold --output json status | jq 'select(.kind == \"cluster\").verdict'")]
pub(crate) struct StatusArgs {}

const HEADER: &str =
    "NODE\tADDRESS\tROLE\tTERM\tLEADER\tAPPLIED\tCLAIMS\tLAST TOKEN\tCOMMIT\tVERSION";

pub(crate) async fn run(common: &Common, _args: &StatusArgs) -> Result<Exit, Failure> {
    let health = common.inspector()?.health().await;
    conclude(&health, if common.output == Format::Json { json_lines } else { text })
}

/// Prints the health report with `view`, and converts the verdict to the exit code.
pub(super) fn conclude(health: &Health, view: impl Fn(&Health) -> String) -> Result<Exit, Failure> {
    health.denial.clone().map_or(Ok(()), Err)?;
    print_line(&view(health))?;
    match health.findings.first() {
        None | Some(Finding { severity: Severity::Warning, .. }) => Ok(Exit::Done),
        Some(first) => {
            let code = if first.severity == Severity::Down { UNAVAILABLE } else { OTHER };
            Err(Failure::new(code, first.reason, format!("{}: {first}", health.verdict)))
        }
    }
}

fn json_lines(health: &Health) -> String {
    let Health { verdict, cluster_id, leader_id, spare_voters, findings, .. } = health;
    let servers = health.servers.iter().map(|it| {
        let parts = json!([it, it.node, it.store, {"reachable": it.error.is_none()}]);
        let parts = parts.as_array().into_iter().flatten().filter_map(Value::as_object);
        Value::Object(parts.flat_map(Clone::clone).collect())
    });
    let cluster = json!({
        "kind": "cluster", "verdict": verdict, "cluster_id": cluster_id, "leader_id": leader_id,
        "spare_voters": spare_voters, "findings": findings,
    });
    Vec::from_iter(servers.chain([cluster]).map(|line| line.to_string())).join("\n")
}

fn text(Health { verdict, cluster_id, servers, findings, .. }: &Health) -> String {
    let (nodes, stores): (Vec<_>, Vec<_>) = servers.iter().partition(|it| it.kind == "node");
    let table =
        align_columns([HEADER.to_owned()].into_iter().chain(nodes.iter().map(|it| node_row(it))));
    let mut lines = Vec::from_iter((!nodes.is_empty()).then_some(table));
    lines.extend((!cluster_id.is_empty()).then(|| format!("cluster  {cluster_id}")));
    lines.extend(stores.iter().map(|it| format!("store  {}  {}", it.address, store_summary(it))));
    lines.push(format!("verdict  {verdict}"));
    // If the cluster is unhealthy, show only the first finding, because it may cause the others.
    match *verdict {
        "healthy" => lines.extend(warnings(findings)),
        _ if findings.len() == 1 => {}
        _ => lines.push(format!("doctor shows all {} findings. The first is:", findings.len())),
    }
    lines.join("\n")
}

/// Groups warnings by remedy, because one cause often affects all nodes.
fn warnings(findings: &[Finding]) -> impl Iterator<Item = String> {
    findings.iter().filter_map(|finding| {
        let mut alike = findings.iter().filter(|other| other.remedy == finding.remedy);
        alike.next().filter(|first| *first == finding)?;
        Some(match alike.count() {
            0 => format!("warning: {finding}"),
            more => format!("warning: {finding} (doctor shows {more} more)"),
        })
    })
}

fn node_row(server: &ServerHealth) -> String {
    let ServerHealth { name, address, role, .. } = server;
    let Some(node) = &server.node else {
        let name = if name == address { "-" } else { name };
        let state = if server.up { "up" } else { "no answer" };
        return format!("{name}\t{address}\t({state}){}", "\t-".repeat(7));
    };
    format!(
        "{name}\t{address}\t{role}\t{}\t{}\t{}\t{}\t{}\t{}\t{}",
        node.term,
        node.leader.as_deref().unwrap_or("-"),
        node.applied_index,
        node.claims,
        node.last_token,
        server.commit_ms.map_or("-".to_owned(), |ms| format!("{ms}ms")),
        node.version
    )
}

fn store_summary(server: &ServerHealth) -> String {
    match &server.store {
        None => "(no answer)".to_owned(),
        Some(store) if store.cluster_id.is_empty() => "(unbound)".to_owned(),
        Some(it) => format!(
            "{} resources, {} keys, revision {}, highest token {}, {} stale requests refused, \
             version {}",
            it.resources, it.keys, it.revision, it.highest_token, it.stale_refused, it.version
        ),
    }
}
