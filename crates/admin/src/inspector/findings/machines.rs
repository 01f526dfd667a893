//! Checks of certificates, clocks, limits, latency and configs.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_api::pb::admin::v1::{Certificate, ConfiguredSetting};
use leasehold_limits::table::{NODE_SETTINGS, REPLICATED, STORE_PREFIX_BYTES};
use leasehold_types::command_line;

use super::Severity::{Degraded, Down, Warning};
use super::{Checks, LOCAL_MACHINE, Severity, comma_separated, group_by_value};
use crate::handle::format_duration;
use crate::inspector::clocks::{ClockSamples, Estimate, outliers};
use crate::inspector::history::{rounded, utc};
use crate::inspector::survey::Server;
use crate::unreachable::{RENEW, slow_lookup};

const MIB: u64 = 1 << 20;

impl Checks<'_> {
    pub(super) fn check_certificates(
        &mut self,
        name: &str,
        all: &[Certificate],
        now_ms: u64,
        if_invalid: Severity,
    ) {
        for certificate @ Certificate { file, missing_name, .. } in all {
            let (severity, fault) = match certificate.remaining_lifetime_ratio(now_ms) {
                ..0.0 => (if_invalid.min(Degraded), describe_expiry(certificate, now_ms)),
                _ if !missing_name.is_empty() => {
                    (if_invalid, format!("is not valid for {missing_name}"))
                }
                ..0.2 => (Warning, describe_expiry(certificate, now_ms)),
                _ => continue,
            };
            self.add(severity, "CERTIFICATE", [name, &format!("{file} of {name} {fault}"), RENEW]);
        }
    }

    pub(super) fn check_clocks(&mut self) {
        let servers = self.servers;
        let clocks = |estimate: fn(&ClockSamples) -> Option<Estimate>| {
            let all = servers.iter().filter_map(|it| Some((&*it.name, estimate(&it.clock)?)));
            Vec::from_iter(all.chain([(LOCAL_MACHINE, Estimate::default())]))
        };
        for (name, other, Estimate { value, uncertainty }) in
            outliers(clocks(ClockSamples::rate_ppm), 200.0)
        {
            let problem = format!(
                "the clock of {name} drifts {value:+.0} ± {uncertainty:.0} ppm relative to \
                 {other}. For safety, the clock drift of nodes and holders must stay within 1,000 \
                 ppm"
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
                format!("the wall clock of {name} is offset by {seconds:+.1} s from {other}");
            let remedy = "run NTP on that machine. Leases are safe, but certificates, the history \
                and a restore need the correct time";
            self.add(Warning, "TIME_OF_DAY", [name, &problem, remedy]);
        }
    }

    /// Checks the grace period and the settings. Ignores nodes that cannot commit, because their
    /// state may be stale.
    pub(super) fn check_settings(&mut self) {
        let current = || self.servers.iter().filter(|it| matches!(it.commit, Some(Ok(_))));
        let grace_ms =
            current().filter_map(Server::member).map(|node| node.grace_period_remaining_ms).min();
        let settings = current()
            .flat_map(|it| it.answer.configured_settings.iter().zip(std::iter::repeat(&*it.name)));
        let settings = Vec::from_iter(settings);
        if let Some(seconds @ 1..) = grace_ms.map(|ms| ms.div_ceil(1_000)) {
            let problem = format!("the new cluster does not grant leases for another {seconds} s");
            let remedy = "wait, because clients may still hold leases of the lost cluster. If all \
                these clients have stopped, run `leasehold cluster shorten-grace-period DURATION \
                --holders-stopped`. DURATION is their longest lock-delay, or 0s";
            self.add(Down, "GRACE_PERIOD", ["", &problem, remedy]);
        }
        for (ConfiguredSetting { name, configured, effective, refusal }, _) in &settings {
            let values = settings.iter().filter(|(it, _)| it.name == *name);
            let (count, each) =
                group_by_value(values.map(|(it, node)| (it.configured.clone(), *node)));
            let remedy = match count {
                _ if configured == effective => continue,
                2.. => "use the same [cluster] section on all nodes".to_owned(),
                _ if !refusal.is_empty() => format!("correct the config: {refusal}"),
                _ => format!(
                    "run `{}`, or correct the config",
                    command_line("cluster set", &[name, configured], "")
                ),
            };
            let problem =
                format!("the cluster uses {name} = {effective}, but the config has {each}");
            self.add(Warning, "SETTING_DIFFERS", ["", &problem, &remedy]);
        }
    }

    pub(super) fn check_limits(&mut self) {
        let (mut fullest, mut refusals) = (BTreeMap::new(), BTreeMap::new());
        for Server { name, answer, is_store, .. } in self.responding_servers() {
            // Warn at 40 %, because one client may use only half of a limit.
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
                "run `leasehold data prune PREFIX`, or raise the limit in the config and restart, or "
.into()
            } else if REPLICATED.iter().any(|limit| limit.name == name) {
                format!("run `leasehold cluster set {name} {value}`, or ")
            } else if name == STORE_PREFIX_BYTES.name {
                "see `leasehold data usage`. Set a larger [[quota]] in the access file, or ".into()
            } else if !is_store && NODE_SETTINGS.iter().any(|limit| limit.name == name) {
                format!("raise {name} in the config and restart, or ")
            } else {
                String::new()
            };
            raise + "reduce the clients' usage"
        };
        for (&(limit, is_store), (used, max, name)) in &fullest {
            let problem = format!(
                "{name} uses {used} of {max} ({limit}), and a single client may use half \
                    of the limit"
            );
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
    pub(super) fn check_machine(&mut self, server: &Server) {
        let Server { name, answer, .. } = server;
        let limit_us = self.nodes().map(|it| it.answer.election_min_us / 3).min().unwrap_or(50_000);
        let disk = "use a faster disk, or one that no other program writes to";
        let cpu = "give the process more CPU time, without a quota, and keep it out of swap";
        let network =
            "check the network. For distant nodes, raise the values in [timing] and restart";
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
        let took = format!("the response from {name} took {}", format_duration(server.answer_time));
        let is_late = server.answer_time > Duration::from_micros(limit_us * 20);
        if let Some(problem) = slow_lookup(&server.address).or(is_late.then_some(took)) {
            let remedy = "check DNS and the network of this machine, or raise --timeout";
            self.add(Warning, "SLOW_ANSWER", [name, &problem, remedy]);
        }
        if let Some(free @ ..1_024) = answer.disk_free_bytes.map(|bytes| bytes / MIB) {
            // A log grows by 64 MiB between two snapshots.
            let severity = if free < 64 { Degraded } else { Warning };
            let remedy = match server.is_store {
                true => {
                    "enlarge the disk, or delete values: `leasehold data usage` shows whose \
                    they are"
                }
                false => "enlarge the disk, or delete files outside of the data directory",
            };
            let problem = format!("the disk of {name} has {free} MiB free");
            self.add(severity, "DISK_LOW", [name, &problem, remedy]);
        }
        for (file, why) in BTreeMap::from_iter(&answer.invalid_files) {
            let problem = format!("{name} still uses the old {file}: {why}");
            self.add(
                Warning,
                "INVALID_FILE",
                [name, &problem, "correct the file before the next restart"],
            );
        }
        for it in &answer.client_certificates {
            let problem = format!(
                "the certificate of the client {} {}",
                it.file,
                describe_expiry(it, answer.time_ms)
            );
            self.add(Warning, "CERTIFICATE", ["", &problem, RENEW]);
        }
    }

    pub(super) fn check_configs(&mut self) {
        let or_none = |text: String| Some(if text.is_empty() { "none".to_owned() } else { text });
        self.warn_if_different("versions", "finish the upgrade", |it| {
            Some(it.answer.version.clone())
        });
        self.warn_if_different(
            "values of [timing]",
            "use the same values on all nodes",
            |Server { answer, node, .. }| {
                let all = [answer.heartbeat_us, answer.election_min_us, answer.election_max_us];
                node.as_ref()
                    .map(|_| all.map(|us| format_duration(Duration::from_micros(us))).join("/"))
            },
        );
        let copy = "copy the same file to all servers";
        self.warn_if_different("access files", copy, |it| or_none(it.answer.access_digest.clone()));
        self.check_protections();
    }

    /// Warns about missing protections. A server with one protection needs the others too, because
    /// its operator believes that it is secure.
    fn check_protections(&mut self) {
        let has_tls = |it: &Server| !it.answer.certificates.is_empty();
        let has_rules = |it: &Server| !it.answer.access_digest.is_empty();
        let mut warn = |reason, lead: &str, remedy, is_affected: &dyn Fn(&Server) -> bool| {
            let affected = self.responding_servers().filter(|it| is_affected(it));
            let names = comma_separated(affected.map(|it| &it.name));
            if !names.is_empty() {
                self.add(Warning, reason, ["", &format!("{lead}: {names}"), remedy]);
            }
        };
        warn(
            "NO_TLS",
            "without TLS",
            "keep the network private, or configure [tls] and [peer_tls]",
            &|it| it.answer.accepts_plain_text,
        );
        warn(
            "NO_ACCESS_RULES",
            "every client that can connect is an admin, because these servers have no access rules",
            "set `access` in their configs, and restart them",
            &|it| has_tls(it) && !has_rules(it),
        );
    }

    /// Warns if the servers report different values.
    fn warn_if_different(
        &mut self,
        what: &str,
        remedy: &str,
        value: impl Fn(&Server) -> Option<String>,
    ) {
        if let (2.., each) =
            group_by_value(self.responding_servers().filter_map(|it| Some((value(it)?, &*it.name))))
        {
            self.add(
                Warning,
                "SERVERS_DIFFER",
                ["", &format!("the {what} differ: {each}"), remedy],
            );
        }
    }
}

fn describe_expiry(certificate: &Certificate, now_ms: u64) -> String {
    let verb = if certificate.end_ms < now_ms { "expired" } else { "expires" };
    format!("{verb} at {}", utc(certificate.end_ms))
}
