//! `leasehold status`: a short health report for a cluster and its stores.

use std::collections::BTreeMap;

use leasehold_admin::{Finding, Health, ServerHealth, Severity, rounded};
use serde_json::{Value, json};

use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER, UNAVAILABLE};
use crate::output::{Format, align_columns, is_interactive, print_line};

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

const HEADER: &str = "NODE\tADDRESS\tROLE\tCOMMIT\tAPPLIED\tVERSION";
/// The width of the text. Only an address or a command that is too long for a line exceeds it.
const WIDTH: usize = 80;
const ERROR_PREFIX: &str = "leasehold: ";
/// The indentation of a line that continues the one before it.
const INDENT: &str = "         ";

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
            let message = format!("{}: {first}", health.verdict);
            // A log gets one line. A terminal would break it in the middle of a word.
            let wrapped =
                wrap(&format!("{ERROR_PREFIX}{message}"))[ERROR_PREFIX.len()..].to_owned();
            Err(Failure::new(code, first.reason, if is_interactive() { wrapped } else { message }))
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
    let mut lines = Vec::from_iter((!nodes.is_empty()).then(|| node_table(&nodes)));
    lines.extend((!cluster_id.is_empty()).then(|| format!("cluster  {cluster_id}")));
    let reports = nodes.iter().filter_map(|it| it.node.as_ref()).filter(|_| !cluster_id.is_empty());
    if let Some(node) = reports.max_by_key(|it| (it.term, it.applied_index)) {
        let (term, claims, token) = (node.term, node.claims, node.last_token);
        lines.push(format!("{INDENT}term {term}, {claims} claims, last token {token}"));
    }
    lines.extend(stores.iter().map(|it| format!("store    {}  {}", it.address, store_summary(it))));
    lines.extend(issuer_lines(servers));
    lines.push(format!("verdict  {verdict}"));
    // If the cluster is unhealthy, show only the first finding, because it may cause the others.
    match *verdict {
        "healthy" => lines.extend(warnings(findings).map(|line| wrap(&line))),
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

/// Omits the last columns if long names need their space. The JSON has them all.
fn node_table(nodes: &[&ServerHealth]) -> String {
    let rows =
        Vec::from_iter([HEADER.to_owned()].into_iter().chain(nodes.iter().map(|it| node_row(it))));
    let table = |columns| {
        align_columns(
            rows.iter().map(|row| Vec::from_iter(row.split('\t').take(columns)).join("\t")),
        )
    };
    let fits = |table: &String| table.lines().all(|line| line.chars().count() <= WIDTH);
    (4..=6).rev().map(table).find(fits).unwrap_or_else(|| table(3))
}

fn node_row(server: &ServerHealth) -> String {
    let ServerHealth { name, address, role, .. } = server;
    let Some(node) = &server.node else {
        let name = if name == address { "-" } else { name };
        let state = if server.up { "up" } else { "no answer" };
        return format!("{name}\t{address}\t({state})\t-\t-\t-");
    };
    let commit = server.commit_ms.map_or("-".to_owned(), |ms| format!("{ms}ms"));
    format!("{name}\t{address}\t{role}\t{commit}\t{}\t{}", node.applied_index, node.version)
}

/// The age of each issuer's keys, on the server with the oldest ones.
fn issuer_lines(servers: &[ServerHealth]) -> impl Iterator<Item = String> {
    let mut ages = BTreeMap::new();
    for keys in servers.iter().flat_map(|server| &server.issuers) {
        let oldest = ages.entry(&keys.name).or_insert(keys.age_ms);
        *oldest = oldest.zip(keys.age_ms).map(|(one, other)| one.max(other));
    }
    ages.into_iter().map(|(name, age_ms)| match age_ms {
        Some(age_ms) => format!("issuer   {name}  keys fetched {} ago", rounded(age_ms)),
        None => format!("issuer   {name}  (no keys)"),
    })
}

/// Breaks a line at spaces, but not within a command in backticks, which must stay copyable.
fn wrap(line: &str) -> String {
    let mut is_quoted = false;
    let mut words = line.split(|it| {
        is_quoted ^= it == '`';
        it == ' ' && !is_quoted
    });
    let mut text = words.next().unwrap_or_default().to_owned();
    for word in words {
        let column = text.rsplit('\n').next().map_or(0, |last| last.chars().count());
        let is_full = column + 1 + word.chars().count() > WIDTH;
        text += if is_full { "\n  " } else { " " };
        text += word;
    }
    text
}

fn store_summary(server: &ServerHealth) -> String {
    match &server.store {
        None => "(no answer)".to_owned(),
        Some(store) if store.cluster_id.is_empty() => "(unbound)".to_owned(),
        Some(it) => format!(
            "version {}\n{INDENT}{} resources, {} keys, {} stale requests refused\n\
             {INDENT}revision {}, highest token {}",
            it.version, it.resources, it.keys, it.stale_refused, it.revision, it.highest_token
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_warning_is_wrapped_but_its_command_stays_on_one_line() {
        let command = "`leasehold cluster set claims_per_client_max 100000`";
        let line = format!("warning: {}run {command}, or wait", "the limit is near; ".repeat(7));
        let wrapped = wrap(&line);
        assert!(wrapped.lines().all(|line| line.len() <= WIDTH), "{wrapped}");
        assert!(wrapped.contains(command), "{wrapped}");
        assert_eq!(wrapped.replace("\n  ", " "), line);
    }

    #[test]
    fn long_names_displace_the_last_columns_of_the_table() {
        let header = |name_bytes| {
            let (name, address) = ("n".repeat(name_bytes), "a".repeat(name_bytes + 17));
            let table = node_table(&[&ServerHealth { name, address, ..Default::default() }]);
            assert!(table.lines().all(|line| line.len() <= WIDTH), "{table}");
            table.lines().next().unwrap().split_whitespace().count()
        };
        assert_eq!([header(6), header(18), header(23)], [6, 4, 3]);
    }
}
