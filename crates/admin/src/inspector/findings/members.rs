//! Checks of the cluster: its members, their disks, and the links between them.

use leasehold_api::PEER_BEHIND_PROXY;
use leasehold_types::command_line;

use super::Severity::{Degraded, Down, Warning};
use super::{Checks, EMPTY, GRACE, addresses, comma_separated, group_by_value};
use crate::error::Error;
use crate::inspector::survey::{Server, newest_report};
use crate::node::Member;

const ACCIDENTAL_INIT_HINT: &str = "if a node was initialised by mistake, stop it";

impl Checks<'_> {
    pub(super) fn report_wrong_cluster(&mut self, pinned: &str) {
        let ids =
            self.nodes().filter_map(|it| Some((it.member()?.cluster_id.clone(), &*it.address)));
        let (count, each) = group_by_value(ids);
        let mut problem = format!("the endpoints belong to cluster {each}, not to {pinned}");
        let mut remedy = "correct --endpoints or --cluster-id".to_owned();
        if count > 1 {
            problem = format!("the endpoints belong to {count} clusters that grant leases: {each}");
            remedy = format!(
                "{ACCIDENTAL_INIT_HINT}, {EMPTY}. Otherwise list the nodes of only one cluster in \
                --endpoints"
            );
        }
        self.add(Down, "OTHER_CLUSTER", ["", &problem, &remedy]);
    }

    pub(super) fn report_no_cluster(&mut self) {
        let others = self.servers.iter().filter(|it| !it.is_store && it.error.is_some());
        let (silent, empty) =
            (Vec::from_iter(others), comma_separated(self.nodes().map(|it| &it.name)));
        if empty.is_empty() {
            let all = Vec::from_iter(self.servers.iter().filter(|it| !it.is_store));
            return self.report_unresponsive(Down, "no lease node responds", &all);
        } else if !silent.is_empty() {
            // The unresponsive nodes may belong to a cluster, so `init` could create a second one.
            let lead =
                format!("the reachable nodes ({empty}) do not belong to a cluster. Unreachable");
            return self.report_unresponsive(Down, &lead, &silent);
        }
        // Never suggest --single, because the endpoint may be a member of a live cluster that has
        // lost its disk.
        let remedy = format!(
            "if there are other nodes, add them to --endpoints. If volumes are missing, mount \
             them and restart the nodes. Otherwise run `{}` (if you have a backup, replace `init` \
             with `restore FILE`). {GRACE}, or 0s for a first cluster",
            command_line("cluster init", &addresses(self.nodes()), "--grace-period DURATION")
        );
        let problem = format!("the nodes do not belong to a cluster yet: {empty}");
        self.add(Down, "NO_CLUSTER", ["", &problem, &remedy]);
    }

    pub(super) fn check_lost_disks(&mut self) {
        // A replacement needs a quorum of the other voters.
        let working = self.voters().filter(|it| self.is_working(it.node_id)).count();
        let can_replace = self.serves && working >= self.quorum();
        let old = comma_separated(
            self.voters().filter(|it| self.has_old_disk(it.node_id)).map(|it| &it.name),
        );
        // Nodes that run on old copies of their disks must be stopped first, because two of them
        // can form a second quorum and grant conflicting leases.
        if !old.is_empty() {
            let problem =
                format!("a member refuses these nodes because their disks are old copies: {old}");
            let remedy = format!(
                "stop {old} now. For each, mount its current volume and start it, or else {EMPTY}. \
                 Then run `leasehold status`"
            );
            let severity = if can_replace { self.impact() } else { Down };
            return self.add(severity, "OLD_DISK", ["", &problem, &remedy]);
        }
        let lost =
            Vec::from_iter(self.voters().filter_map(|it| Some((&it.name, self.successor(it)?))));
        if self.voters().count() - lost.len() < self.quorum() {
            let names = comma_separated(lost.iter().map(|(name, _)| name));
            let problem = format!("{names} have empty disks, so the majority is lost");
            let remedy = format!(
                "mount their volumes, and restart them. If the volumes are lost, {}",
                self.rebuild_instructions("")
            );
            return self.add(Down, "MAJORITY_LOST", ["", &problem, &remedy]);
        }
        for (name, new) in lost {
            if can_replace && self.broken_links().iter().all(|it| Some(it.1.node_id) != new.node_id)
            {
                let remedy = format!(
                    "mount its volume, and restart it. If the volume is lost, run `{}`",
                    command_line("cluster replace", &[name, &new.address], "")
                );
                let problem = format!("{name} has lost its disk");
                self.add(self.impact(), "DISK_LOST", [name, &problem, &remedy]);
            }
        }
    }

    pub(super) fn check_unresponsive_members(&mut self) {
        let reports = || self.servers.iter().filter_map(Server::member);
        let mut own = reports().filter_map(|it| it.peer_addresses.get_key_value(&it.node_id));
        if own.any(|(id, address)| reports().any(|other| other.has_stale_address(*id, address))) {
            let present = addresses(self.nodes().filter(|it| it.member().is_some()));
            let remedy = format!("run `{}`", command_line("cluster readdress", &present, ""));
            let problem = "some nodes have new addresses that their peers do not know";
            self.add(self.impact(), "MOVED", ["", problem, &remedy]);
        }
        let (mut missing, mut unknown) = (Vec::new(), Vec::new());
        for server @ Server { name, address, .. } in self.servers.iter().filter(|it| !it.is_store) {
            let member = self.members.iter().find(|it| server.node_id == Some(it.node_id));
            match (member, &server.error) {
                (Some(member), Some(error))
                    if self.is_up(member.node_id) || matches!(error, Error::Tls { .. }) =>
                {
                    let severity =
                        if self.is_working(member.node_id) { Warning } else { self.impact() };
                    let lead = format!("{name} is running, but cannot be checked from here");
                    self.report_unresponsive(severity, &lead, &[server]);
                }
                (Some(_), Some(why)) if server.is_foreign => {
                    let problem = format!("{name} has the address {address}, but {why}");
                    self.add(
                        Down,
                        "OTHER_CLUSTER",
                        [name, &problem, &format!("{ACCIDENTAL_INIT_HINT}, {EMPTY}")],
                    );
                }
                (Some(Member { is_voter: false, node_id, .. }), Some(_)) => {
                    let remedy = format!("start it, or run `leasehold cluster remove {node_id}`");
                    let problem = format!("the new member {name} does not respond");
                    self.add(Warning, "NOT_VOTING", [name, &problem, &remedy]);
                }
                (Some(member), Some(_)) if self.successor(member).is_none() => missing.push(server),
                (Some(Member { is_voter: true, .. }), _) => {}
                _ if server.node.as_ref().is_none_or(|it| it.is_removed()) => unknown.push(server),
                // Do not suggest `add` for a node that should replace a voter.
                _ if self.voters().all(|it| self.is_working(it.node_id) && it.name != *name) => {
                    let add = command_line("cluster add", &[address], "");
                    let remedy = format!("to make it a voter, run `{add}`");
                    self.add(
                        Warning,
                        "NOT_VOTING",
                        [name, &format!("{name} is not a voter"), &remedy],
                    );
                }
                _ => {}
            }
        }
        if !missing.is_empty() {
            let (count, size) = (missing.len(), self.voters().count());
            let each = missing
                .iter()
                .map(|it| format!("{} at {} ({})", it.name, it.address, it.failure_reason()));
            let verb = if count == 1 { "does" } else { "do" };
            let problem =
                format!("{count} of {size} nodes {verb} not respond: {}", comma_separated(each));
            let remedy = format!(
                "start or resume {}, or repair the network. A node's log says why it has stopped. \
                 Only if its disk is permanently lost, start a node with the same name on an empty \
                 disk, and run `leasehold status` with that node in --endpoints",
                comma_separated(missing.iter().map(|it| &it.name))
            );
            self.add(self.impact(), "MEMBER_MISSING", ["", &problem, &remedy]);
        }
        self.report_unresponsive(Warning, "some endpoints do not reach a cluster member", &unknown);
    }

    pub(super) fn check_links_and_commits(&mut self) {
        let impact = self.impact();
        for Member { node_id, name, .. } in self.members {
            if self.disk_hangs(*node_id) {
                let problem = format!("an fsync of {name} takes 5 s or more");
                self.add(impact, "DISK_HANGS", [name, &problem, "repair its disk"]);
            }
        }
        let mut links = self.broken_links();
        links.sort_by_key(|(.., why)| *why != PEER_BEHIND_PROXY);
        if let [(from, to, why), others @ ..] = &links[..] {
            let address =
                newest_report(self.servers).map_or("", |it| &it.peer_addresses[&to.node_id]);
            let mut problem =
                format!("{} cannot reach {} at {address} ({why})", from.name, to.name);
            for (from, to, _) in others {
                problem += &format!(", and {} cannot reach {}", from.name, to.name);
            }
            let advice = match self.server(from.node_id).is_some_and(|it| it.reaches(to.node_id)) {
                _ if *why == PEER_BEHIND_PROXY => {
                    "Switch the proxy to TCP for this port, or let the nodes bypass the proxy"
                }
                true => {
                    "Only large messages or new connections fail, so check the MTU, the firewall \
                     and [peer_tls]"
                }
                false => "Check the routes, the firewall and [peer_tls]",
            };
            let remedy = format!("do not stop any node until this link is repaired. {advice}");
            self.add(impact, "BROKEN_LINK", [&from.name, &problem, &remedy]);
        }
        if self.found.iter().any(|finding| finding.severity <= impact.min(Degraded)) {
            return;
        }
        let failed =
            self.nodes().filter_map(|it| Some((it.commit.clone()?.err()?.to_string(), &*it.name)));
        if let (1.., causes) = group_by_value(failed) {
            let remedy = "wait, because a node may be catching up or an election may be in \
                progress. If this persists, read the logs of these nodes, and run `leasehold \
                doctor --timeout 30s`";
            self.add(impact, "NO_COMMIT", ["", &format!("a test commit failed: {causes}"), remedy]);
        } else if impact != Warning {
            let remedy = "start one more node, and run `leasehold cluster add HOST:PORT`";
            self.add(
                impact,
                "TOO_FEW_VOTERS",
                ["", "the cluster cannot tolerate the failure of a voter", remedy],
            );
        }
    }
}
