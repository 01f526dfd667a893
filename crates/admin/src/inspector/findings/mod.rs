//! The health checks, shared by `status`, `doctor`, the web UI and the hints in errors.
//!
//! Root causes are listed before their symptoms, because operators act on the first finding. A
//! remedy suggests a command only if that command can succeed now.

mod machines;
mod members;
mod shards;
mod stores;
mod teams;

use std::collections::BTreeMap;
use std::fmt;

use leasehold_api::duration_from_response;
use leasehold_api::pb::admin::v1::{Certificate, PingResponse};
use leasehold_client::ClientConfig;
use leasehold_types::command_line;
use serde::Serialize;

use super::survey::{Server, cluster_conflict, newest_report};
use crate::error::Error;
use crate::node::{FSYNC_HANG_US, Member, us};
use crate::unreachable::EXPIRED;
use Severity::{Degraded, Down, Warning};

/// The name of the caller's machine in findings.
const LOCAL_MACHINE: &str = "this machine";
const GRACE: &str = "DURATION is the longest ttl plus lock-delay of any client";
const EMPTY: &str = "move the files out of its data directory, and start it again";

pub(super) const CHECK_BEARER: &str = "check the token in LEASEHOLD_BEARER_FILE";

/// The severity of a finding, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The cluster or the store does not serve, or a safety guarantee is at risk.
    Down,
    /// The cluster and the store serve, but one more failure can stop them, or a resource is stuck.
    Degraded,
    /// The cluster and the store are healthy, but something needs attention.
    Warning,
}

/// A check that has not passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How serious the finding is.
    pub severity: Severity,
    /// A stable machine-readable code, such as `BROKEN_LINK`.
    pub reason: &'static str,
    /// The affected server. Empty if there are several.
    pub server: String,
    /// What is wrong, with the measured value.
    pub problem: String,
    /// What to do. Commands are in backticks.
    pub remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.remedy)
    }
}

/// Derives findings from the data that a survey has collected.
#[derive(Default)]
pub(super) struct Checks<'a> {
    servers: &'a [Server],
    members: &'a [Member],
    pub(super) cluster_id: &'a str,
    pub(super) serves: bool,
    pub(super) spare_voters: u32,
    pub(super) found: Vec<Finding>,
}

impl<'a> Checks<'a> {
    pub(super) fn run(config: &ClientConfig, own: &[Certificate], servers: &'a [Server]) -> Self {
        let serves = servers.iter().any(|it| matches!(it.commit, Some(Ok(_))));
        let mut checks = Self { servers, serves, ..Self::default() };
        let is_mixed = cluster_conflict(servers, &config.cluster_id).is_some();
        if let Some(list) = newest_report(servers).filter(|_| !is_mixed) {
            (checks.members, checks.cluster_id) = (&list.members, &list.cluster_id);
        }
        let working = Vec::from_iter(checks.voters().filter(|it| checks.is_working(it.node_id)));
        let is_linked =
            |from: usize, to: usize| checks.link_error(working[from], working[to]).is_none();
        checks.spare_voters = spare_voters(working.len(), checks.quorum(), is_linked);

        let if_invalid = if checks.responding_servers().next().is_none() { Down } else { Warning };
        checks.check_certificates(LOCAL_MACHINE, own, config.clock.wall_clock_ms(), if_invalid);
        let if_invalid = if checks.broken_links().is_empty() { Warning } else { checks.impact() };
        for Server { name, answer, .. } in checks.responding_servers() {
            checks.check_certificates(name, &answer.certificates, answer.time_ms, if_invalid);
        }
        if is_mixed {
            checks.report_wrong_cluster(&config.cluster_id);
        } else if !checks.members.is_empty() {
            checks.check_lost_disks();
            checks.check_unresponsive_members();
            checks.check_links_and_commits();
        } else if !config.endpoints.is_empty() {
            checks.report_no_cluster();
        }
        checks.check_stores(&config.cluster_id);
        checks.check_clocks();
        checks.check_settings();
        checks.check_issuers();
        checks.check_quotas();
        checks.check_limits();
        checks.check_shards();
        checks.responding_servers().for_each(|server| checks.check_machine(server));
        checks.check_configs();
        checks.found.sort_by_key(|finding| finding.severity);
        checks
    }

    /// Adds a finding unless it is a duplicate. `texts` are the server, the problem and the remedy.
    fn add(&mut self, severity: Severity, reason: &'static str, texts: [&str; 3]) {
        let [server, problem, remedy] = texts.map(str::to_owned);
        let finding = Finding { severity, reason, server, problem, remedy };
        self.found.extend(Some(finding).filter(|it| !self.found.contains(it)));
    }

    fn responding_servers(&self) -> impl Iterator<Item = &'a Server> + use<'a> {
        self.servers.iter().filter(|server| server.error.is_none())
    }

    fn nodes(&self) -> impl Iterator<Item = &'a Server> + use<'a> {
        self.responding_servers()
            .filter(|server| server.node.as_ref().is_some_and(|it| !it.is_removed()))
    }

    fn voters(&self) -> impl Iterator<Item = &'a Member> + use<'a> {
        self.members.iter().filter(|member| member.is_voter)
    }

    fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    fn server(&self, id: u64) -> Option<&'a Server> {
        self.servers.iter().find(|server| server.node_id == Some(id))
    }

    fn pings_to(&self, id: u64) -> impl Iterator<Item = &'a PingResponse> + use<'a> {
        self.servers.iter().filter_map(move |server| server.pings.get(&id))
    }

    /// Whether this node is reachable from this machine or from another member.
    pub(super) fn is_up(&self, id: u64) -> bool {
        self.nodes().any(|node| node.node_id == Some(id) || node.reaches(id))
    }

    fn has_old_disk(&self, id: u64) -> bool {
        self.pings_to(id).any(|ping| ping.has_old_disk)
    }

    fn disk_hangs(&self, id: u64) -> bool {
        let own = self.server(id).and_then(Server::member).map(|node| node.sync_us);
        let pinged = self.pings_to(id).map(|ping| us(duration_from_response(ping.sync_duration)));
        pinged.chain(own).any(|sync_us| sync_us >= FSYNC_HANG_US)
    }

    fn is_working(&self, id: u64) -> bool {
        let fails = |it: &Server| matches!(it.commit, Some(Err(_))) || it.error == Some(EXPIRED);
        let has_bad_disk = self.has_old_disk(id) || self.disk_hangs(id);
        self.is_up(id) && !has_bad_disk && !self.server(id).is_some_and(fails)
    }

    /// Why a link is broken, if it is. If the survey has not tested the link, uses the members'
    /// periodic probes.
    fn link_error(&self, from: &Member, &Member { node_id: to, .. }: &Member) -> Option<&'a str> {
        let is_broken = match self.server(from.node_id).filter(|it| it.member().is_some()) {
            Some(server) if server.pings.contains_key(&to) => {
                return Some(&*server.pings[&to].error).filter(|why| !why.is_empty());
            }
            Some(server) => from.node_id != to && !server.reaches(to),
            None => self.pings_to(from.node_id).any(|it| it.unreachable_node_ids.contains(&to)),
        };
        is_broken.then_some("no answer")
    }

    fn broken_links(&self) -> Vec<(&'a Member, &'a Member, &'a str)> {
        let is_sound = |it: &&Member| self.is_up(it.node_id) && !self.has_old_disk(it.node_id);
        let members = || self.members.iter().filter(is_sound);
        let pairs = members().flat_map(|from| members().map(move |to| (from, to)));
        pairs.filter_map(|(from, to)| Some((from, to, self.link_error(from, to)?))).collect()
    }

    /// The severity of a failed voter or link, which depends on how many voters still work.
    fn impact(&self) -> Severity {
        match self.serves {
            false => Down,
            true if self.spare_voters == 0 && self.voters().count() > 1 => Degraded,
            true => Warning,
        }
    }

    /// The non-voting node that has taken over the name or address of an unresponsive member.
    fn successor(&self, old: &Member) -> Option<&'a Server> {
        let mut new =
            self.nodes().filter(|it| self.voters().all(|to| it.node_id != Some(to.node_id)));
        let new = new.find(|it| it.name == old.name || it.address == old.client_address);
        new.filter(|_| !self.is_up(old.node_id))
    }

    /// Instructions for replacing this cluster with a new one.
    fn rebuild_instructions(&self, options: &str) -> String {
        let old = comma_separated(
            self.voters().filter(|it| self.successor(it).is_none()).map(|it| &it.name),
        );
        let nodes = addresses(
            self.voters().filter_map(|it| self.successor(it).or(self.server(it.node_id))),
        );
        let single = if self.voters().count() == 1 { " --single" } else { "" };
        let options = format!("{single}{options} --grace-period DURATION");
        let operands = [&["-"], &nodes[..]].concat();
        let restore = command_line("cluster restore", &operands, options.trim_start());
        format!(
            "create a new cluster. First run `leasehold cluster backup --local - > \
             survivor.backup`. Then, for {old}: stop the node, {EMPTY}. Then run `{restore} < \
             survivor.backup`. {GRACE}"
        )
    }

    /// Reports nodes or stores that are unreachable from this machine. Each cause is reported once.
    fn report_unresponsive(&mut self, severity: Severity, lead: &str, silent: &[&Server]) {
        let Some(first) = silent.first() else { return };
        let option = if first.is_store { "--store" } else { "--endpoints" };
        let of_error = silent.iter().find_map(|server| match server.error.as_ref()? {
            Error::Tls { remedy, .. } => Some(*remedy),
            error => error.is_denial().then_some(match error.is_lapse() {
                true => CHECK_BEARER,
                false => "give this client a permission in the access file",
            }),
        });
        let is_wrong = silent.iter().all(|it| it.error == Some(Error::WrongService));
        let remedy = match of_error {
            Some(remedy) => remedy.to_owned(),
            None if is_wrong || first.error.is_none() => format!("correct {option}"),
            None if first.node_id.is_some() => format!("add a reachable address to {option}"),
            None if severity == Warning => format!("correct {option}"),
            None => format!(
                "start or resume each server; its log says why it stopped. If it is running, check \
                 {option}, the TLS settings and the firewall"
            ),
        };
        let (_, causes) =
            group_by_value(silent.iter().map(|it| (it.failure_reason(), &*it.address)));
        let reason = if is_wrong { "WRONG_SERVER" } else { "NO_ANSWER" };
        self.add(severity, reason, ["", &format!("{lead}: {causes}"), &remedy]);
    }
}

/// How many failures among the `working` voters the cluster tolerates in the worst case. The
/// remaining voters must contain a quorum whose members can all reach each other, because any one
/// of them may be the only voter with a complete log.
fn spare_voters(working: usize, quorum: usize, calls: impl Fn(usize, usize) -> bool) -> u32 {
    // Sets of voters are bit masks. No cluster has more than 12 voters.
    let voters = 0..working.min(12);
    let sets = 0..1_u32 << voters.end;
    let members = |set: u32| voters.clone().filter(move |at| set >> at & 1 == 1);
    let is_quorum = |set: &u32| {
        set.count_ones() as usize == quorum
            && members(*set).all(|from| members(*set).all(|to| calls(from, to)))
    };
    let quorums = Vec::from_iter(sets.clone().filter(is_quorum));
    let fatal = sets.filter(|lost| quorums.iter().all(|quorum| quorum & lost != 0));
    fatal.map(u32::count_ones).min().unwrap_or(0).saturating_sub(1)
}

fn addresses<'a>(servers: impl Iterator<Item = &'a Server>) -> Vec<&'a str> {
    servers.map(|server| &*server.address).collect()
}

fn comma_separated(items: impl Iterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.map(|item| item.to_string())).join(", ")
}

/// Groups server names by value. Returns the number of distinct values, and a text such as `1.0 (a,
/// b), 1.1 (c)`.
fn group_by_value<'a>(values: impl Iterator<Item = (String, &'a str)>) -> (usize, String) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    values.for_each(|(value, name)| groups.entry(value).or_default().push(name));
    let each = groups.iter().map(|(value, names)| format!("{value} ({})", names.join(", ")));
    (groups.len(), comma_separated(each))
}
