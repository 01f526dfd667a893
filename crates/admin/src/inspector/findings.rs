//! The one list of checks, for `status`, `doctor`, the web UI and the hints in errors.
//!
//! A cause comes before its effects, because operators act on the first finding. A remedy names a
//! command only if that command can succeed now.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use leasehold_api::pb::admin::v1::{Certificate, ConfiguredSetting, PingResponse};
use leasehold_client::ClientConfig;
use leasehold_clock::first_token_now;
use leasehold_limits::table::{NODE_SETTINGS, REPLICATED, STORE_BYTES_PER_CLIENT};
use leasehold_types::{StoreRefusal, UNBOUND_REMEDY};
use serde::Serialize;

use super::clocks::{ClockSamples, Estimate, outliers};
use super::history::{rounded, utc};
use super::survey::{Server, conflict, newest};
use crate::error::Error;
use crate::handle::human;
use crate::node::{HANGS_US, Member};
use crate::unreachable::{EXPIRED, RENEW, slow_lookup};
use Severity::{Degraded, Down, Warning};

const MIB: u64 = 1 << 20;
/// The name of the caller's machine in findings.
const HERE: &str = "this machine";
const GRACE: &str = "DURATION is the longest ttl plus lock-delay of any client";
const MISTAKE: &str = "if a node was initialised by mistake, stop it";
const EMPTY: &str = "move the files out of its data directory, and start it again";

/// How bad a finding is, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The cluster or the store does not serve, or a promise is at risk.
    Down,
    /// They serve, but a further loss can stop them.
    Degraded,
    /// They are healthy, but an operator should know this.
    Warning,
}

/// A check that has not passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// A stable word for programs, such as `BROKEN_LINK`.
    pub reason: &'static str,
    /// The server that it concerns. Empty if there are several.
    pub server: String,
    /// What is wrong, with the measured value.
    pub problem: String,
    /// What to do. Commands stand in backticks.
    pub remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.remedy)
    }
}

/// The facts of a survey, and what follows from them.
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
        let is_mixed = conflict(servers, &config.cluster_id).is_some();
        if let Some(list) = newest(servers).filter(|_| !is_mixed) {
            (checks.members, checks.cluster_id) = (&list.members, &list.cluster_id);
        }
        let working = Vec::from_iter(checks.voters().filter(|it| checks.works(it.node_id)));
        let is_linked =
            |from: usize, to: usize| checks.link_error(working[from], working[to]).is_none();
        checks.spare_voters = spare_voters(working.len(), checks.quorum(), is_linked);

        let if_invalid = if checks.answers().next().is_none() { Down } else { Warning };
        checks.certificates(HERE, own, config.clock.time_of_day_ms(), if_invalid);
        let if_invalid = if checks.broken_links().is_empty() { Warning } else { checks.impact() };
        for Server { name, answer, .. } in checks.answers() {
            checks.certificates(name, &answer.certificates, answer.time_ms, if_invalid);
        }
        if is_mixed {
            checks.other_cluster(&config.cluster_id);
        } else if !checks.members.is_empty() {
            checks.lost_disks();
            checks.silent_members();
            checks.links_and_commits();
        } else if !config.endpoints.is_empty() {
            checks.no_cluster();
        }
        checks.stores(&config.cluster_id);
        checks.clocks();
        checks.settings();
        checks.limits();
        checks.answers().for_each(|server| checks.machine(server));
        checks.configs();
        checks.found.sort_by_key(|finding| finding.severity);
        checks
    }

    /// The texts are the server, the problem and the remedy.
    fn add(&mut self, severity: Severity, reason: &'static str, texts: [&str; 3]) {
        let [server, problem, remedy] = texts.map(str::to_owned);
        let finding = Finding { severity, reason, server, problem, remedy };
        self.found.extend(Some(finding).filter(|it| !self.found.contains(it)));
    }

    fn answers(&self) -> impl Iterator<Item = &'a Server> + use<'a> {
        self.servers.iter().filter(|server| server.error.is_none())
    }

    fn nodes(&self) -> impl Iterator<Item = &'a Server> + use<'a> {
        self.answers().filter(|server| server.node.as_ref().is_some_and(|it| !it.is_removed()))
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

    /// Whether this node answers this machine or another member.
    pub(super) fn is_up(&self, id: u64) -> bool {
        self.nodes().any(|node| node.node_id == Some(id) || node.reaches(id))
    }

    fn has_old_disk(&self, id: u64) -> bool {
        self.pings_to(id).any(|ping| ping.is_refused)
    }

    fn disk_hangs(&self, id: u64) -> bool {
        let own = self.server(id).and_then(Server::member).map(|node| node.sync_us);
        self.pings_to(id).map(|ping| ping.sync_us).chain(own).any(|us| us >= HANGS_US)
    }

    fn works(&self, id: u64) -> bool {
        let fails = |it: &Server| matches!(it.commit, Some(Err(_))) || it.error == Some(EXPIRED);
        let has_bad_disk = self.has_old_disk(id) || self.disk_hangs(id);
        self.is_up(id) && !has_bad_disk && !self.server(id).is_some_and(fails)
    }

    /// Without a test of the link, the probes that members send to each other count.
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

    /// The severity of a fault of voters or their links. It depends on the voters that are left.
    fn impact(&self) -> Severity {
        match self.serves {
            false => Down,
            true if self.spare_voters == 0 && self.voters().count() > 1 => Degraded,
            true => Warning,
        }
    }

    /// The node that runs with the name or the address of a silent member, and does not vote.
    fn successor(&self, old: &Member) -> Option<&'a Server> {
        let mut new =
            self.nodes().filter(|it| self.voters().all(|to| it.node_id != Some(to.node_id)));
        let new = new.find(|it| it.name == old.name || it.address == old.client_address);
        new.filter(|_| !self.is_up(old.node_id))
    }

    /// The steps that make a new cluster in place of this one.
    fn rebuild(&self, options: &str) -> String {
        let old = list(self.voters().filter(|it| self.successor(it).is_none()).map(|it| &it.name));
        let nodes = addresses(
            self.voters().filter_map(|it| self.successor(it).or(self.server(it.node_id))),
        );
        let single = if self.voters().count() == 1 { " --single" } else { "" };
        format!(
            "make a new cluster. First run `leasehold cluster backup --local - > \
             survivor.backup`. Then, for {old}: stop the node, {EMPTY}. Then run `leasehold \
             cluster restore - {nodes}{single}{options} --grace-period DURATION < \
             survivor.backup`. {GRACE}"
        )
    }

    fn certificates(&mut self, name: &str, all: &[Certificate], now_ms: u64, if_invalid: Severity) {
        for certificate @ Certificate { file, missing_name, .. } in all {
            let (severity, fault) = match certificate.left_ratio(now_ms) {
                ..0.0 => (if_invalid.min(Degraded), end_of(certificate, now_ms)),
                _ if !missing_name.is_empty() => {
                    (if_invalid, format!("does not name {missing_name}"))
                }
                ..0.2 => (Warning, end_of(certificate, now_ms)),
                _ => continue,
            };
            self.add(severity, "CERTIFICATE", [name, &format!("{file} of {name} {fault}"), RENEW]);
        }
    }

    fn other_cluster(&mut self, pinned: &str) {
        let ids =
            self.nodes().filter_map(|it| Some((it.member()?.cluster_id.clone(), &*it.address)));
        let (count, each) = grouped(ids);
        let mut problem = format!("the endpoints belong to cluster {each}, not to {pinned}");
        let mut remedy = "correct --endpoints or --cluster-id".to_owned();
        if count > 1 {
            problem = format!("the endpoints belong to {count} clusters that grant leases: {each}");
            remedy = format!("{MISTAKE}, {EMPTY}. Otherwise name only one cluster in --endpoints");
        }
        self.add(Down, "OTHER_CLUSTER", ["", &problem, &remedy]);
    }

    fn no_cluster(&mut self) {
        let others = self.servers.iter().filter(|it| !it.is_store && it.error.is_some());
        let (silent, empty) = (Vec::from_iter(others), list(self.nodes().map(|it| &it.name)));
        if empty.is_empty() {
            let all = Vec::from_iter(self.servers.iter().filter(|it| !it.is_store));
            return self.no_answer(Down, "no lease node answers", &all);
        } else if !silent.is_empty() {
            // They may have the cluster, so `init` could make a second one.
            let lead = format!("the nodes that answer ({empty}) belong to no cluster. Silent");
            return self.no_answer(Down, &lead, &silent);
        }
        // Without --single, because one endpoint may be an emptied member of a living cluster.
        let remedy = format!(
            "if there are other nodes, add them to --endpoints. If volumes are missing, mount \
             them. Otherwise run `leasehold cluster init {} --grace-period DURATION`, or with a \
             backup `restore FILE` in place of `init`. {GRACE}, or 0s for a first cluster",
            addresses(self.nodes())
        );
        let problem = format!("the nodes belong to no cluster yet: {empty}");
        self.add(Down, "NO_CLUSTER", ["", &problem, &remedy]);
    }

    /// Reports nodes or stores that do not answer this machine. Each cause is named once.
    fn no_answer(&mut self, severity: Severity, lead: &str, silent: &[&Server]) {
        let Some(first) = silent.first() else { return };
        let option = if first.is_store { "--store" } else { "--endpoints" };
        let of_error = silent.iter().find_map(|server| match server.error.as_ref()? {
            Error::Tls { remedy, .. } => Some(*remedy),
            error => error.is_denial().then_some("give this client a right in the access file"),
        });
        let is_wrong = silent.iter().all(|it| it.error == Some(Error::WrongService));
        let remedy = match of_error {
            Some(remedy) => remedy.to_owned(),
            None if is_wrong || first.error.is_none() => format!("correct {option}"),
            None if first.node_id.is_some() => format!("add an address that works to {option}"),
            None if severity == Warning => format!("correct {option}"),
            None => format!(
                "start or resume each server, whose log says why it has stopped. If it runs, check \
                 {option} and the firewall"
            ),
        };
        let (_, causes) = grouped(silent.iter().map(|it| (it.why_silent(), &*it.address)));
        let reason = if is_wrong { "WRONG_SERVER" } else { "NO_ANSWER" };
        self.add(severity, reason, ["", &format!("{lead}: {causes}"), &remedy]);
    }

    fn lost_disks(&mut self) {
        // A replacement needs a quorum of the others.
        let working = self.voters().filter(|it| self.works(it.node_id)).count();
        let can_replace = self.serves && working >= self.quorum();
        let old = list(self.voters().filter(|it| self.has_old_disk(it.node_id)).map(|it| &it.name));
        // They must stop first, because two of them can form a quorum and grant leases twice.
        if !old.is_empty() {
            let problem =
                format!("a member refuses these nodes, whose disks are old copies: {old}");
            let remedy = format!(
                "stop {old} now. For each, mount its present volume, or else {EMPTY}. Then run \
                 `leasehold status`"
            );
            let severity = if can_replace { self.impact() } else { Down };
            return self.add(severity, "OLD_DISK", ["", &problem, &remedy]);
        }
        let lost =
            Vec::from_iter(self.voters().filter_map(|it| Some((&it.name, self.successor(it)?))));
        if self.voters().count() - lost.len() < self.quorum() {
            let names = list(lost.iter().map(|(name, _)| name));
            let problem = format!("{names} have empty disks, so the majority is lost");
            let remedy = format!("mount their volumes. If those are lost, {}", self.rebuild(""));
            return self.add(Down, "MAJORITY_LOST", ["", &problem, &remedy]);
        }
        for (name, new) in lost {
            if can_replace && self.broken_links().iter().all(|it| Some(it.1.node_id) != new.node_id)
            {
                let remedy = format!("run `leasehold cluster replace {name} {}`", new.address);
                let problem = format!("{name} has lost its disk");
                self.add(self.impact(), "DISK_LOST", [name, &problem, &remedy]);
            }
        }
    }

    fn silent_members(&mut self) {
        let reports = || self.servers.iter().filter_map(Server::member);
        let mut own = reports().filter_map(|it| it.peer_addresses.get_key_value(&it.node_id));
        if own.any(|(id, address)| reports().any(|other| other.misses(*id, address))) {
            let present = addresses(self.nodes().filter(|it| it.member().is_some()));
            let remedy = format!("run `leasehold cluster readdress {present}`");
            let problem = "nodes have new addresses that the others do not know";
            self.add(self.impact(), "MOVED", ["", problem, &remedy]);
        }
        let (mut missing, mut unknown) = (Vec::new(), Vec::new());
        for server @ Server { name, address, .. } in self.servers.iter().filter(|it| !it.is_store) {
            let member = self.members.iter().find(|it| server.node_id == Some(it.node_id));
            match (member, &server.error) {
                (Some(member), Some(error))
                    if self.is_up(member.node_id) || matches!(error, Error::Tls { .. }) =>
                {
                    let severity = if self.works(member.node_id) { Warning } else { self.impact() };
                    let lead = format!("{name} runs, but cannot be checked from here");
                    self.no_answer(severity, &lead, &[server]);
                }
                (Some(_), Some(why)) if server.is_foreign => {
                    let problem = format!("{name} has the address {address}, but {why}");
                    self.add(
                        Down,
                        "OTHER_CLUSTER",
                        [name, &problem, &format!("{MISTAKE}, {EMPTY}")],
                    );
                }
                (Some(Member { is_voter: false, node_id, .. }), Some(_)) => {
                    let remedy = format!("start it, or run `leasehold cluster remove {node_id}`");
                    let problem = format!("the new member {name} does not answer");
                    self.add(Warning, "NOT_VOTING", [name, &problem, &remedy]);
                }
                (Some(member), Some(_)) if self.successor(member).is_none() => missing.push(server),
                (Some(Member { is_voter: true, .. }), _) => {}
                _ if server.node.as_ref().is_none_or(|it| it.is_removed()) => unknown.push(server),
                // A node that should replace a voter must not be added beside it.
                _ if self.voters().all(|it| self.works(it.node_id) && it.name != *name) => {
                    let remedy =
                        format!("to make it a voter, run `leasehold cluster add {address}`");
                    self.add(
                        Warning,
                        "NOT_VOTING",
                        [name, &format!("{name} does not vote"), &remedy],
                    );
                }
                _ => {}
            }
        }
        if !missing.is_empty() {
            let (count, size) = (missing.len(), self.voters().count());
            let each = missing
                .iter()
                .map(|it| format!("{} at {} ({})", it.name, it.address, it.why_silent()));
            let verb = if count == 1 { "does" } else { "do" };
            let problem = format!("{count} of {size} nodes {verb} not answer: {}", list(each));
            let remedy = format!(
                "start or resume {}, or repair the network. A node's log says why it has stopped. \
                 Only if its disk is lost for ever, start a node with its name on an empty disk, \
                 and run `leasehold status` with that node in --endpoints",
                list(missing.iter().map(|it| &it.name))
            );
            self.add(self.impact(), "MEMBER_MISSING", ["", &problem, &remedy]);
        }
        self.no_answer(Warning, "some endpoints lead to no member", &unknown);
    }

    fn links_and_commits(&mut self) {
        let impact = self.impact();
        for Member { node_id, name, .. } in self.members {
            if self.disk_hangs(*node_id) {
                let problem = format!("an fsync of {name} takes 5 s or more");
                self.add(impact, "DISK_HANGS", [name, &problem, "repair its disk"]);
            }
        }
        if let [(from, to, why), others @ ..] = &self.broken_links()[..] {
            let address = newest(self.servers).map_or("", |it| &it.peer_addresses[&to.node_id]);
            let mut problem = format!("{} cannot call {} at {address} ({why})", from.name, to.name);
            for (from, to, _) in others {
                problem += &format!(", nor can {} call {}", from.name, to.name);
            }
            let advice = match self.server(from.node_id).is_some_and(|it| it.reaches(to.node_id)) {
                true => "Only large messages or new connections fail, so check the MTU",
                false => "Check the routes",
            };
            let remedy = format!(
                "repair this link, and stop no node until then. {advice}, the firewall and \
                 [peer_tls]"
            );
            self.add(impact, "BROKEN_LINK", [&from.name, &problem, &remedy]);
        }
        if self.found.iter().any(|finding| finding.severity <= impact.min(Degraded)) {
            return;
        }
        let failed =
            self.nodes().filter_map(|it| Some((it.commit.clone()?.err()?.to_string(), &*it.name)));
        if let (1.., causes) = grouped(failed) {
            let remedy = "wait, because a node may catch up or an election may run. If this lasts, \
                read the logs of these nodes, and run `leasehold doctor --timeout 30s`";
            self.add(impact, "NO_COMMIT", ["", &format!("a commit fails: {causes}"), remedy]);
        } else if impact != Warning {
            let remedy = "start one more node, and run `leasehold cluster add HOST:PORT`";
            self.add(impact, "TOO_FEW_VOTERS", ["", "the quorum needs every voter", remedy]);
        }
    }

    fn stores(&mut self, pinned: &str) {
        let stores = || self.servers.iter().filter(|server| server.is_store);
        let has_writer = stores().any(|it| it.error.is_none() && it.answer.unready.is_empty());
        let impact = if has_writer { Degraded } else { Down };
        let silent = Vec::from_iter(stores().filter(|it| it.error.is_some()));
        self.no_answer(impact, "the store does not answer", &silent);
        let id = if self.cluster_id.is_empty() { pinned } else { self.cluster_id };
        let adopt =
            format!("`leasehold data adopt {}`", if id.is_empty() { "CLUSTER" } else { id });
        // A node that lags does not know the last token.
        let last_token = self.nodes().filter_map(|it| it.commit.clone()?.ok()?.last_token).max();
        let database = |it: &Server| Some(it.store.as_ref()?.0.as_ref().ok()?.database_id);
        let databases = stores().filter_map(|it| Some((database(it)?.to_string(), &*it.name)));
        // No second database must be adopted, because each resource would have two marks.
        if let (2.., each) = grouped(databases) {
            let problem = format!("the stores do not have the same database: {each}");
            return self.add(Down, "WRONG_DATABASE", ["", &problem, "correct --store"]);
        }
        for server @ Server { name, answer, .. } in stores() {
            let Some((status, _)) = &server.store else { continue };
            let (severity, reason, problem, remedy) = match status {
                _ if answer.unready == StoreRefusal::Unbound.to_string() => {
                    let problem = "is unbound: it is new, or has lost its data";
                    (Down, "UNBOUND", problem.into(), format!("{UNBOUND_REMEDY} {adopt}"))
                }
                Ok(it) if !id.is_empty() && !["", id].contains(&&*it.cluster_id) => {
                    let own = &it.cluster_id;
                    let remedy = format!("check --store. If {own} is lost for ever, run {adopt}");
                    (
                        Down,
                        "WRONG_CLUSTER",
                        format!("belongs to cluster {own}, not to {id}"),
                        remedy,
                    )
                }
                Ok(it) if last_token.is_some_and(|last| it.last_known_token() > last) => {
                    let token = it.last_known_token();
                    let remedy = self.remedy_for_unknown(token, last_token);
                    let problem = format!("knows token {token}, which the cluster has not issued");
                    (Down, "STORE_AHEAD", problem, remedy)
                }
                _ if !answer.unready.is_empty() => {
                    let remedy = "make room on its disk, or repair the disk or the database";
                    (
                        impact,
                        "NO_WRITES",
                        format!("cannot write: {}", answer.unready),
                        remedy.into(),
                    )
                }
                Err(why) => (
                    Warning,
                    "NO_ANSWER",
                    format!("gives no status: {why}"),
                    "raise --timeout".into(),
                ),
                Ok(_) => continue,
            };
            self.add(severity, reason, [name, &format!("the store {name} {problem}"), &remedy]);
        }
    }

    fn remedy_for_unknown(&self, token: u64, last_token: Option<u64>) -> String {
        let reset = format!(
            "run `leasehold data reset-mark RESOURCE`. The store's log names the resource beside \
             mark={token}, once it has refused a holder"
        );
        // The first token follows from the time, and later ones grow more slowly than the time.
        if (last_token..Some(token)).contains(&first_token_now()) {
            return format!("it is too large for a real token, so {reset}");
        }
        format!(
            "the nodes may have gone back to snapshots, and would grant tokens twice. So {}. Only \
             if you know that the token was forged or mistyped, instead {reset}",
            self.rebuild(&format!(" --above {token}"))
        )
    }

    fn clocks(&mut self) {
        let servers = self.servers;
        let clocks = |estimate: fn(&ClockSamples) -> Option<Estimate>| {
            let all = servers.iter().filter_map(|it| Some((&*it.name, estimate(&it.clock)?)));
            Vec::from_iter(all.chain([(HERE, Estimate::default())]))
        };
        for (name, other, Estimate { value, uncertainty }) in
            outliers(clocks(ClockSamples::rate_ppm), 200.0)
        {
            let problem = format!(
                "the clock of {name} runs {value:+.0} ± {uncertainty:.0} ppm against that of \
                 {other}. Safety needs the clocks of nodes and holders within 1,000 ppm"
            );
            let remedy = "change the clock source of that machine, or replace the machine. NTP \
                does not correct CLOCK_MONOTONIC_RAW";
            let is_node = self.nodes().any(|node| node.name == name);
            let severity = if is_node && value.abs() - uncertainty > 1e3 { Down } else { Warning };
            self.add(severity, "CLOCK_RATE", [name, &problem, remedy]);
        }
        for (name, other, apart) in outliers(clocks(ClockSamples::offset_ms), 1_000.0) {
            let seconds = apart.value / 1e3;
            let problem =
                format!("the time of day of {name} is {seconds:+.1} s from that of {other}");
            let remedy = "run NTP there. Leases are safe, but certificates, the history and a \
                restore need the time";
            self.add(Warning, "TIME_OF_DAY", [name, &problem, remedy]);
        }
    }

    /// Only nodes that commit count, because the others may have an old state.
    fn settings(&mut self) {
        let current = || self.servers.iter().filter(|it| matches!(it.commit, Some(Ok(_))));
        let grace_ms = current().filter_map(Server::member).map(|node| node.grace_period_ms).min();
        let settings = current()
            .flat_map(|it| it.answer.configured_settings.iter().zip(std::iter::repeat(&*it.name)));
        let settings = Vec::from_iter(settings);
        if let Some(seconds @ 1..) = grace_ms.map(|ms| ms.div_ceil(1_000)) {
            let problem = format!("the new cluster grants nothing for another {seconds} s");
            let remedy = "wait, because clients may still hold leases of the lost one";
            self.add(Down, "GRACE_PERIOD", ["", &problem, remedy]);
        }
        for (ConfiguredSetting { name, configured, effective, refusal }, _) in &settings {
            let values = settings.iter().filter(|(it, _)| it.name == *name);
            let (count, each) = grouped(values.map(|(it, node)| (it.configured.clone(), *node)));
            let remedy = match count {
                _ if configured == effective => continue,
                2.. => "give all nodes the same section [cluster]".to_owned(),
                _ if !refusal.is_empty() => format!("correct the config: {refusal}"),
                _ => format!(
                    "run `leasehold cluster set {name} {configured}`, or correct the config"
                ),
            };
            let problem =
                format!("the cluster uses {name} = {effective}, but the config has {each}");
            self.add(Warning, "SETTING_DIFFERS", ["", &problem, &remedy]);
        }
    }

    fn limits(&mut self) {
        let (mut fullest, mut refusals) = (BTreeMap::new(), BTreeMap::new());
        for Server { name, answer, is_store, .. } in self.answers() {
            // One client gets only half of a limit.
            for it in answer.limits.iter().filter(|it| it.used * 10 > it.max * 4) {
                let most = fullest.entry((&*it.name, *is_store)).or_insert((0, 0, name));
                *most = (it.used, it.max, name).max(*most);
            }
            for it in &answer.limit_refusals {
                let key = (&*it.name, *is_store, &*it.client, &*it.limit);
                let (count, last_ms) = refusals.entry(key).or_insert((0, 0));
                (*count, *last_ms) = (*count + it.count, it.time_ms.max(*last_ms));
            }
        }
        let remedy = |name: &str, is_store: bool| {
            let value =
                fullest.get(&(name, is_store)).map_or("N".into(), |it| (it.0 * 4).to_string());
            let raise = if name.starts_with("resources_") {
                "run `leasehold data prune PREFIX`, or raise the limit in the config, or ".into()
            } else if REPLICATED.iter().any(|limit| limit.name == name) {
                format!("run `leasehold cluster set {name} {value}`, or ")
            } else if name == STORE_BYTES_PER_CLIENT.name
                || !is_store && NODE_SETTINGS.iter().any(|limit| limit.name == name)
            {
                format!("raise {name} in the config, or ")
            } else {
                String::new()
            };
            raise + "make the clients use less"
        };
        for (&(limit, is_store), (used, max, name)) in &fullest {
            let problem =
                format!("{name} uses {used} of {max} ({limit}), and one client gets half");
            self.add(Warning, "NEAR_LIMIT", [name, &problem, &remedy(limit, is_store)]);
        }
        for ((name, is_store, client, limit), (count, last_ms)) in refusals {
            let client = if client.is_empty() { "another client" } else { client };
            let time = utc(last_ms);
            let problem =
                format!("{count} request(s) of {client} were refused until {time}: {limit}");
            self.add(Warning, "LIMIT_REACHED", ["", &problem, &remedy(name, is_store)]);
        }
    }

    /// Slowness is only a warning, because nodes and clients adapt their timeouts.
    fn machine(&mut self, server: &Server) {
        let Server { name, answer, .. } = server;
        let limit_us = self.nodes().map(|it| it.answer.election_min_us / 3).min().unwrap_or(50_000);
        let disk = "give it a faster disk, or one that no other program writes to";
        let cpu = "give it more CPU time, without a quota, and keep it out of swap";
        let network = "check the network. For distant nodes, raise the values in [timing]";
        let mut times = vec![
            ("SLOW_DISK", format!("fsync p99 of {name}"), server.sync_us(), disk),
            ("PAUSES", format!("pause p99 of {name}"), answer.pause_p99_us, cpu),
        ];
        times.extend(self.members.iter().filter_map(|to| {
            let us = *server.member()?.round_trips_us.get(&to.node_id)?;
            Some(("SLOW_LINK", format!("the round trip from {name} to {}", to.name), us, network))
        }));
        for (reason, what, us, remedy) in times.into_iter().filter(|it| it.2 > limit_us) {
            let [time, limit] = [us, limit_us].map(|us| rounded(us / 1_000));
            let problem = format!("{what} is {time}. Above {limit}, requests take longer");
            self.add(Warning, reason, [name, &problem, remedy]);
        }
        let took = format!("the answer of {name} took {}", human(server.answer_time));
        let is_late = server.answer_time > Duration::from_micros(limit_us * 20);
        if let Some(problem) = slow_lookup(&server.address).or(is_late.then_some(took)) {
            let remedy = "check DNS and the network of this machine, or raise --timeout";
            self.add(Warning, "SLOW_ANSWER", [name, &problem, remedy]);
        }
        if let Some(free @ ..1_024) = answer.disk_free_bytes.map(|bytes| bytes / MIB) {
            // A log grows by 64 MiB between two snapshots.
            let severity = if free < 64 { Degraded } else { Warning };
            let remedy = "enlarge the disk, or delete files outside of the data directory";
            let problem = format!("the disk of {name} has {free} MiB free");
            self.add(severity, "DISK_LOW", [name, &problem, remedy]);
        }
        for (file, why) in BTreeMap::from_iter(&answer.invalid_files) {
            let problem = format!("{name} still uses the old {file}: {why}");
            self.add(Warning, "INVALID_FILE", [name, &problem, "correct it before the next start"]);
        }
        for it in &answer.client_certificates {
            let problem =
                format!("the certificate of the client {} {}", it.file, end_of(it, answer.time_ms));
            self.add(Warning, "CERTIFICATE", ["", &problem, RENEW]);
        }
    }

    fn configs(&mut self) {
        let or_none = |text: String| Some(if text.is_empty() { "none".to_owned() } else { text });
        self.same("versions", "finish the upgrade", |it| Some(it.answer.version.clone()));
        self.same(
            "values of [timing]",
            "give all nodes the same",
            |Server { answer, node, .. }| {
                let all = [answer.heartbeat_us, answer.election_min_us, answer.election_max_us];
                node.as_ref().map(|_| all.map(|us| human(Duration::from_micros(us))).join("/"))
            },
        );
        let copy = "copy one file to all servers";
        self.same("access files", copy, |it| or_none(it.answer.access_digest.clone()));
        self.same("grant keys", copy, |it| or_none(it.answer.grant_key_ids.join("+")));
        for Server { name, answer, .. } in self.answers().filter(|it| it.is_store) {
            let ids = &answer.grant_key_ids;
            let is_refused =
                |it: &&Server| it.answer.grant_key_ids.first().is_none_or(|id| !ids.contains(id));
            let nodes = list(self.nodes().filter(is_refused).map(|node| &node.name));
            if !ids.is_empty() && !nodes.is_empty() {
                let problem = format!("the store {name} cannot verify the grants of {nodes}");
                let remedy = "give all servers one file `grant_keys` that has all their keys";
                self.add(Down, "GRANT_KEY", [name, &problem, remedy]);
            }
        }
        let open =
            list(self.answers().filter(|it| it.answer.accepts_plain_text).map(|it| &it.name));
        if !open.is_empty() {
            let remedy = "keep the network private, or configure [tls] and [peer_tls]";
            self.add(Warning, "NO_TLS", ["", &format!("without TLS: {open}"), remedy]);
        }
    }

    /// Warns if the servers differ in a value.
    fn same(&mut self, what: &str, remedy: &str, value: impl Fn(&Server) -> Option<String>) {
        if let (2.., each) = grouped(self.answers().filter_map(|it| Some((value(it)?, &*it.name))))
        {
            self.add(
                Warning,
                "SERVERS_DIFFER",
                ["", &format!("the {what} differ: {each}"), remedy],
            );
        }
    }
}

/// How many of the `working` voters may fail, whichever they are. The rest must contain a quorum
/// whose members all call each other, because any of them may have the only complete log.
fn spare_voters(working: usize, quorum: usize, calls: impl Fn(usize, usize) -> bool) -> u32 {
    // Sets of voters are bit masks. No cluster has more voters than these bits.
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

fn end_of(certificate: &Certificate, now_ms: u64) -> String {
    let verb = if certificate.end_ms < now_ms { "expired" } else { "expires" };
    format!("{verb} at {}", utc(certificate.end_ms))
}

fn addresses<'a>(servers: impl Iterator<Item = &'a Server>) -> String {
    Vec::from_iter(servers.map(|server| &*server.address)).join(" ")
}

fn list(items: impl Iterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.map(|item| item.to_string())).join(", ")
}

/// The number of different values, and a text such as `1.0 (a, b), 1.1 (c)`.
fn grouped<'a>(values: impl Iterator<Item = (String, &'a str)>) -> (usize, String) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    values.for_each(|(value, name)| groups.entry(value).or_default().push(name));
    let each = groups.iter().map(|(value, names)| format!("{value} ({})", names.join(", ")));
    (groups.len(), list(each))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_is_spare_only_if_the_others_keep_a_fully_linked_quorum() {
        for (working, quorum, broken, spare) in [
            (1, 1, &[][..], 0),
            (1, 2, &[], 0),
            (3, 2, &[], 1),
            (3, 2, &[(1, 2)], 0),
            (5, 3, &[], 2),
            (4, 3, &[], 1),
            (5, 3, &[(0, 1)], 1),
            (4, 3, &[(0, 1)], 0),
            (5, 3, &[(0, 1), (2, 3)], 0),
        ] {
            let found = spare_voters(working, quorum, |from, to| !broken.contains(&(from, to)));
            assert_eq!(found, spare, "{working} voters without {broken:?}");
        }
    }
}
