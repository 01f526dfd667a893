//! The checks of `leasehold doctor`. Each compares a measurement with its limit, and has a remedy.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_api::pb::admin::v1::{Certificate, DiagnoseResponse};
use leasehold_api::pb::lease::v1::{NodeRole, StatusResponse};
use leasehold_client::internal::find_conflict;
use leasehold_client::{ClientConfig, StoreStatus};
use leasehold_types::exit_code;
use serde::Serialize;

use super::history::utc;
use super::measurements::{Estimate, ServerHealth};
use super::{Asked, Target, newest_status, status_of};
use crate::diagnosis::Verdict;
use crate::error::Error;
use crate::handle::human;
use crate::store::StoreMismatch;
use Severity::{Failure, Warning};

const MIB: u64 = 1 << 20;
/// The name of the caller's machine in findings.
const HERE: &str = "this machine";
const PRUNE: &str = "run `leasehold data prune PREFIX` regularly, or raise the limit";

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something is broken, or safety is at risk.
    Failure,
    /// Everything works, but an operator should act.
    Warning,
}

/// A check that has not passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// The name of the check, such as "sync".
    pub check: &'static str,
    /// The server that it concerns. Empty for the whole cluster.
    pub server: String,
    /// What was measured.
    pub value: String,
    /// What is allowed.
    pub limit: String,
    /// What to do.
    pub remedy: String,
}

impl Finding {
    /// The status with which a command exits because of this finding, see [`exit_code`].
    pub fn exit_code(&self) -> u8 {
        match (self.severity, self.check) {
            (Warning, _) => 0,
            (Failure, "majority" | "store writes") => exit_code::UNAVAILABLE,
            (Failure, _) => exit_code::OTHER,
        }
    }
}

/// The answers of all servers, and the findings so far.
pub(super) struct Checks<'a> {
    all: &'a [Asked<DiagnoseResponse>],
    found: Vec<Finding>,
}

/// The severity of a value that should stay below two limits.
fn above<T: PartialOrd>(value: T, warning: T, failure: T) -> Option<Severity> {
    if value > failure { Some(Failure) } else { (value > warning).then_some(Warning) }
}

fn micros(us: u64) -> String {
    let (unit, size) = if us < 1_000_000 { ("ms", 1e3) } else { ("s", 1e6) };
    format!("{:.1} {unit}", us as f64 / size)
}

fn end_of(certificate: &Certificate, now_ms: u64) -> String {
    let (end, left) = (utc(certificate.end_ms), certificate.left_ratio(now_ms) * 100.0);
    match left < 0.0 {
        true => format!("has ended at {end}"),
        false => format!("ends at {end}, so {left:.1} % of its life is left"),
    }
}

impl<'a> Checks<'a> {
    pub(super) fn run(
        config: &ClientConfig,
        own_certificates: &[Certificate],
        all: &'a [Asked<DiagnoseResponse>],
        servers: &[ServerHealth],
    ) -> Self {
        let mut checks = Self { all, found: Vec::new() };
        checks.members(&config.cluster_id);
        checks.links();
        checks.clocks(servers);
        for ((_, answer), server) in all.iter().zip(servers) {
            answer.iter().for_each(|answer| checks.server(answer, server));
        }
        checks.certificates(HERE, own_certificates, config.clock.time_of_day_ms());
        checks.configs();
        checks.limit_refusals();
        checks.client_certificates();
        checks
    }

    pub(super) fn findings(mut self) -> Vec<Finding> {
        self.found.sort_by_key(|finding| finding.severity);
        self.found
    }

    /// Adds a finding, if there is a severity. The texts are its value, its limit and its remedy.
    fn add(
        &mut self,
        severity: impl Into<Option<Severity>>,
        check: &'static str,
        server: &str,
        texts: [&str; 3],
    ) {
        let ([value, limit, remedy], server) = (texts.map(str::to_owned), server.to_owned());
        let finding = |severity| Finding { severity, check, server, value, limit, remedy };
        self.found.extend(severity.into().map(finding));
    }

    fn answers(&self) -> impl Iterator<Item = (&'a Target, &'a DiagnoseResponse)> + use<'a> {
        self.all.iter().filter_map(|(target, answer)| Some((target, answer.as_ref().ok()?)))
    }

    fn nodes(&self) -> impl Iterator<Item = &'a StatusResponse> + use<'a> {
        self.all.iter().filter_map(status_of).filter(|node| node.role() != NodeRole::Removed)
    }

    /// Whether this node answers this machine or another member.
    fn is_up(&self, node_id: u64) -> bool {
        self.nodes().any(|it| it.node_id == node_id || it.round_trips_us.contains_key(&node_id))
    }

    fn members(&mut self, pinned: &str) {
        let members = newest_status(self.all).map_or(&[][..], |status| &status.members);
        for (Target { name, address, is_store, .. }, answer) in self.all {
            let Err(why) = answer else { continue };
            let place = if name == address { String::new() } else { format!(" at {address}") };
            let value = format!("{name} gives no answer{place}: {why}");
            let member = members.iter().find(|member| member.client_address == *address);
            let (severity, check, remedy) = match member.map(|it| self.is_up(it.node_id)) {
                _ if *is_store => (Failure, "store writes", "start the store, or correct --store"),
                Some(true) => (
                    Warning,
                    "answer",
                    "it answers other members, so check its client_address and its certificate, or \
                     add an address to --endpoints that this machine reaches",
                ),
                Some(false) => (
                    Failure,
                    "answer",
                    "start or resume it, and read its log; if its disk is lost, run `leasehold \
                     cluster replace`",
                ),
                None => (Warning, "answer", "start the node, or correct --endpoints"),
            };
            self.add(severity, check, name, [&value, "every server answers", remedy]);
        }
        for member in members {
            let is_listed = self.all.iter().any(|asked| match status_of(asked) {
                Some(node) => node.node_id == member.node_id,
                None => asked.0.address == member.client_address,
            });
            let value = format!("another node answers at {}", member.client_address);
            let remedy = "if the member has lost its disk, run `leasehold cluster replace`";
            let severity = if self.is_up(member.node_id) { Warning } else { Failure };
            let texts = [&*value, "each member answers at its own address", remedy];
            self.add((!is_listed).then_some(severity), "answer", &member.name, texts);
        }
        let clusters = self.nodes().map(|node| (node.name.as_str(), node.cluster_id.as_str()));
        let pinned = Some(pinned).filter(|id| !id.is_empty());
        if let Some(fault) = find_conflict(pinned, clusters.filter(|(_, id)| !id.is_empty())) {
            let remedy = "name only the nodes of one cluster in --endpoints";
            self.add(Failure, "config", "", [&fault.to_string(), "one cluster", remedy]);
        }
        let voters = members.iter().filter(|member| member.is_voter);
        let (up, size) =
            (voters.clone().filter(|it| self.is_up(it.node_id)).count(), voters.count());
        if self.all.iter().any(|(it, _)| !it.is_store) && self.nodes().all(|it| it.leader_id == 0) {
            let value = format!("no node knows a leader, and {up} of {size} voters answer");
            let [value, remedy] = match (self.nodes().next(), size) {
                (None, _) => ["no lease node answers", "start the nodes, or correct --endpoints"],
                (_, 0) => [
                    "the nodes belong to no cluster",
                    "run `leasehold status`, which says how to initialise one",
                ],
                _ => [
                    &value,
                    "start the other nodes, and check that they reach each other at their peer \
                     addresses",
                ],
            };
            self.add(Failure, "majority", "", [value, "a leader with a majority", remedy]);
        } else if let Some(left_ms @ 1..) = self.nodes().map(|node| node.grace_period_ms).min() {
            let value = format!(
                "the restored cluster grants nothing for {}",
                human(Duration::from_millis(left_ms))
            );
            self.add(Failure, "majority", "", [&value, "no grace period", "wait until it ends"]);
        }
    }

    /// Followers do not replicate to each other, so only this check finds a broken link between
    /// them before an election needs it.
    fn links(&mut self) {
        for (_, answer) in self.answers() {
            let Some(node) = answer.node.as_ref().filter(|it| it.role() != NodeRole::Removed)
            else {
                continue;
            };
            for to in node.members.iter().filter(|member| member.node_id != node.node_id) {
                let (from, name, address) = (&node.name, &to.name, &to.peer_address);
                let Some(&took) = node.round_trips_us.get(&to.node_id) else {
                    let value = format!("{from} cannot call {name} at {address}");
                    let remedy = format!(
                        "check the firewall and [peer_tls]; the log of {from} has the error"
                    );
                    let texts = [&*value, "each member can call each other one", &remedy];
                    self.add(self.is_up(to.node_id).then_some(Warning), "links", from, texts);
                    continue;
                };
                let (warning, failure) = (answer.heartbeat_us / 2, answer.election_min_us);
                let value = format!("the round trip from {from} to {name} takes {}", micros(took));
                let limit = format!(
                    "{} (heartbeat / 2), and never {} (election_min)",
                    micros(warning),
                    micros(failure)
                );
                let remedy = "check the network; for distant nodes, raise the values in [timing]";
                let texts = [&*value, &limit, remedy];
                self.add(above(took, warning, failure), "round trip", from, texts);
            }
        }
    }

    fn clocks(&mut self, servers: &[ServerHealth]) {
        for (name, other, apart) in outliers(servers, |it| it.clock_rate_ppm, 200.0) {
            let how = if apart.value > 0.0 { "faster" } else { "slower" };
            let value = format!(
                "the clock of {name} runs {:.0} ± {:.0} ppm {how} than that of {other}",
                apart.value.abs(),
                apart.uncertainty
            );
            let limit = "200 ppm apart; safety needs each clock within 1,000 ppm";
            let remedy = "change the clock source of that machine, or replace it; NTP does not \
                correct CLOCK_MONOTONIC_RAW";
            let severity = above(apart.value.abs() - apart.uncertainty, 200.0, 1_000.0);
            self.add(severity, "clock rate", name, [&value, limit, remedy]);
        }
        for (name, other, apart) in outliers(servers, |it| it.clock_offset_ms, 1_000.0) {
            let how = if apart.value > 0.0 { "ahead of" } else { "behind" };
            let value = format!(
                "the time of day of {name} is {:.1} s {how} that of {other}",
                apart.value.abs() / 1e3
            );
            let remedy = "run a time service; leases are safe, but certificates, the history and \
                a restore need the time";
            let severity = above(apart.value.abs() - apart.uncertainty, 1_000.0, 60_000.0);
            self.add(severity, "time of day", name, [&value, "1 s apart, and never 60 s", remedy]);
        }
    }

    fn server(&mut self, answer: &DiagnoseResponse, server: &ServerHealth) {
        let (name, is_store) = (&server.name, answer.node.is_none());
        // A store has no such setting, so it is compared with that of the nodes, or the default.
        let of_nodes = self.answers().map(|(_, it)| it.election_min_us).filter(|us| *us > 0).min();
        let most = if is_store { of_nodes.unwrap_or(150_000) } else { answer.election_min_us };
        let limit = format!("{} (election_min / 3), and never {}", micros(most / 3), micros(most));
        let severity = |us| above(us, most / 3, most).map(|it| if is_store { Warning } else { it });
        let sync_us = server.sync_p99_us.unwrap_or(0);
        let value = format!("a sync of {name} takes {} (p99)", micros(sync_us));
        let remedy = "give it a faster disk, or one that no other program writes to";
        self.add(severity(sync_us), "sync", name, [&value, &limit, remedy]);
        let value = format!("{name} was paused for {} (p99)", micros(answer.pause_p99_us));
        let remedy = "give it more processor time, without a quota, and keep it out of swap";
        self.add(severity(answer.pause_p99_us), "pause", name, [&value, &limit, remedy]);
        if let Some(free) = answer.disk_free_bytes {
            let value = format!("the disk of {name} has {} MiB free", free / MIB);
            let severity = if free < 256 * MIB { Failure } else { Warning };
            let texts =
                [&*value, "1 GiB, and never below 256 MiB", "free some space, or enlarge the disk"];
            self.add((free < 1_024 * MIB).then_some(severity), "disk", name, texts);
        }
        self.certificates(name, &answer.certificates, answer.time_ms);
        for (file, why) in BTreeMap::from_iter(&answer.invalid_files) {
            let value = format!("{name} still uses the old {file}: {why}");
            let texts = [&*value, "valid files", "correct the file before the next start"];
            self.add(Warning, "config", name, texts);
        }
        for usage in answer.limits.iter().filter(|it| it.used * 10 > it.max * 4) {
            let value = format!("{name} uses {} of {} ({})", usage.used, usage.max, usage.name);
            let limit = "40 %, because one client gets half";
            let remedy = match &*usage.name {
                "resources_max" => PRUNE,
                _ => "raise the limit, or find the client that uses so much",
            };
            self.add(Warning, "limit", name, [&value, limit, remedy]);
        }
        let has_leader = self.nodes().any(|node| node.leader_id != 0);
        if let Some(why) = &server.unready {
            let (severity, check, limit) = match is_store {
                true => (Some(Failure), "store writes", "the store accepts writes"),
                false => (has_leader.then_some(Warning), "ready", "each node is ready"),
            };
            let texts =
                [&*format!("{name} is not ready: {why}"), limit, "if this lasts, read its log"];
            self.add(severity, check, name, texts);
        }
        if is_store && answer.accepts_plain_text {
            let value = format!("{name} accepts connections without TLS from other machines");
            let remedy = "give it a section [tls], because any client can present a large token";
            self.add(Warning, "store", name, [&value, "only TLS", remedy]);
        }
    }

    fn certificates(&mut self, name: &str, certificates: &[Certificate], now_ms: u64) {
        for certificate @ Certificate { file, missing_name, .. } in certificates {
            let left = certificate.left_ratio(now_ms);
            let value = format!("{file} of {name} {}", end_of(certificate, now_ms));
            let remedy = "replace the file, which is read again without a restart";
            self.add(above(-left, -0.2, 0.0), "certificate", name, [&value, "20 % left", remedy]);
            let value = format!("{file} of {name} does not name {missing_name}");
            let texts = [&*value, "it names the host that the node announces", remedy];
            self.add((!missing_name.is_empty()).then_some(Failure), "certificate", name, texts);
        }
    }

    fn configs(&mut self) {
        let or_none = |text: String| Some(if text.is_empty() { "none".to_owned() } else { text });
        self.same("versions", "finish the upgrade", |it| Some(it.version.clone()));
        self.same("values of [timing]", "give all nodes the same section", |it| {
            let all = [it.heartbeat_us, it.election_min_us, it.election_max_us];
            it.node.as_ref().map(|_| all.map(|us| human(Duration::from_micros(us))).join("/"))
        });
        let copy = "copy one file to all servers";
        self.same("access files", copy, |it| or_none(it.access_digest.clone()));
        self.same("grant keys", copy, |it| or_none(it.grant_key_ids.join("+")));
        let nodes = || self.answers().filter(|(target, _)| !target.is_store);
        let signing: Vec<_> =
            nodes().map(|(target, it)| (&target.name, it.grant_key_ids.first())).collect();
        for (store, answer) in self.answers().filter(|(target, _)| target.is_store) {
            let (ids, name) = (&answer.grant_key_ids, &store.name);
            let mut refused =
                signing.iter().filter(|(_, id)| id.is_none_or(|id| !ids.contains(id)));
            if let Some((node, id)) = refused.next().filter(|_| !ids.is_empty()) {
                let id = id.map_or("no key", |id| id);
                let value = format!(
                    "{node} signs its grants with {id}, but {name} has only {}",
                    ids.join("+")
                );
                self.add(Failure, "config", name, [&value, "each store has the signing key", copy]);
            }
        }
    }

    /// Warns if the servers differ in a value.
    fn same(
        &mut self,
        what: &str,
        remedy: &str,
        value_of: impl Fn(&DiagnoseResponse) -> Option<String>,
    ) {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (target, value) in
            self.answers().filter_map(|(it, answer)| Some((it, value_of(answer)?)))
        {
            groups.entry(value).or_default().push(target.name.as_str());
        }
        let each = groups.iter().map(|(value, names)| format!("{value} ({})", names.join(", ")));
        let value = format!("the {what} differ: {}", each.collect::<Vec<_>>().join(", "));
        let texts = [&*value, "the same everywhere", remedy];
        self.add((groups.len() > 1).then_some(Warning), "config", "", texts);
    }

    fn client_certificates(&mut self) {
        let seen = self.answers().flat_map(|(_, answer)| {
            answer.client_certificates.iter().map(|it| (&it.file, end_of(it, answer.time_ms)))
        });
        for (client, end) in BTreeMap::from_iter(seen) {
            let value = format!("the last certificate of the client {client} {end}");
            let texts = [&*value, "20 % left", "give this client a new certificate"];
            self.add(Warning, "certificate", "", texts);
        }
    }

    fn limit_refusals(&mut self) {
        let mut merged = BTreeMap::new();
        for refusal in self.answers().flat_map(|(_, answer)| &answer.limit_refusals) {
            let (count, last) =
                merged.entry((&refusal.name, &refusal.client)).or_insert((0, refusal));
            (*count, *last) =
                (*count + refusal.count, std::cmp::max_by_key(*last, refusal, |it| it.time_ms));
        }
        for ((name, client), (count, last)) in merged {
            let client = if client.is_empty() {
                "a client that only the right `admin` shows"
            } else {
                client
            };
            let value = format!(
                "{name} has refused {count} request(s) of {client}, the last one at {}",
                utc(last.time_ms)
            );
            let remedy = match name.starts_with("resources_") {
                true => PRUNE.to_owned(),
                false => format!("make that client use less, or raise {name} if it is a setting"),
            };
            self.add(Warning, "limit", "", [&value, &last.limit, &remedy]);
        }
    }

    /// Adds the result of a commit through each node, unless another finding explains it.
    pub(super) fn commits(&mut self, verdict: Option<Verdict>) {
        let Some(Verdict { serves, message }) = verdict else { return };
        let check = if serves { "answer" } else { "majority" };
        let is_new = !self.found.iter().any(|it| it.check == check || it.check == "majority");
        let texts = [&*message, "a commit through each node", "read the logs of these nodes"];
        self.add(is_new.then_some(Failure), check, "", texts);
    }

    /// Compares a store with the cluster.
    pub(super) fn store(&mut self, name: &str, status: &Result<StoreStatus, Error>) {
        let leaders = self.nodes().filter(|node| node.leader_id == node.node_id);
        let Some(StatusResponse { cluster_id, last_token, .. }) = leaders.max_by_key(|it| it.term)
        else {
            return;
        };
        match status {
            Err(why) => {
                let value = format!("{name} gives no status: {why}");
                let texts = [&*value, "an answer within --timeout", "raise --timeout"];
                self.add(Warning, "store", name, texts);
            }
            Ok(store) => {
                if let Some(found) = StoreMismatch::find(store, cluster_id, Some(*last_token)) {
                    let value = format!("{name} {}", found.problem);
                    let limit = format!("only the tokens of cluster {cluster_id}");
                    self.add(Failure, "store", name, [&value, &limit, &found.remedy]);
                }
            }
        }
    }
}

/// The clocks that surely differ from another one by more than `limit`. Of the two that differ
/// most, the one farther from the median is the outlier. Each result has both names, and their
/// difference.
fn outliers(
    servers: &[ServerHealth],
    estimate_of: impl Fn(&ServerHealth) -> Option<Estimate>,
    limit: f64,
) -> Vec<(&str, &str, Estimate)> {
    let of_servers = servers.iter().filter_map(|it| Some((it.name.as_str(), estimate_of(it)?)));
    let mut clocks: Vec<_> = of_servers.chain([(HERE, Estimate::default())]).collect();
    clocks.sort_by(|a, b| a.1.value.total_cmp(&b.1.value));
    let (median, mut found) = (clocks[clocks.len() / 2].1.value, Vec::new());
    loop {
        let at_least = |at: &usize| clocks[*at].1.value - clocks[*at].1.uncertainty;
        let at_most = |at: &usize| clocks[*at].1.value + clocks[*at].1.uncertainty;
        let high =
            (0..clocks.len()).max_by(|a, b| at_least(a).total_cmp(&at_least(b))).unwrap_or(0);
        let low = (0..clocks.len()).min_by(|a, b| at_most(a).total_cmp(&at_most(b))).unwrap_or(0);
        if at_least(&high) - at_most(&low) <= limit {
            return found;
        }
        let is_high = clocks[high].1.value - median >= median - clocks[low].1.value;
        let (outlier, (other, of_other)) =
            if is_high { (high, clocks[low]) } else { (low, clocks[high]) };
        let (name, own) = clocks.remove(outlier);
        let uncertainty = own.uncertainty + of_other.uncertainty;
        found.push((name, other, Estimate { value: own.value - of_other.value, uncertainty }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The end-to-end tests plant the other faults. These need another build, port or date.
    #[test]
    fn another_version_an_open_store_and_an_ended_certificate_are_found() {
        let store = |name: &str, answer| {
            (Target { name: name.into(), is_store: true, ..Target::default() }, Ok(answer))
        };
        let bad = DiagnoseResponse {
            version: "2".into(),
            accepts_plain_text: true,
            time_ms: 11,
            certificates: vec![Certificate { end_ms: 10, ..Default::default() }],
            ..Default::default()
        };
        let all = [store("a", DiagnoseResponse::default()), store("b", bad)];
        let servers = [ServerHealth::default(), ServerHealth::default()];
        let found = Checks::run(&ClientConfig::default(), &[], &all, &servers).findings();
        let found = Vec::from_iter(found.iter().map(|it| (it.severity, it.check)));
        assert_eq!(found, [(Failure, "certificate"), (Warning, "store"), (Warning, "config")]);
    }
}
