//! The nodes and stores of a run, each on its own host.

use std::path::Path;

use leasehold_testkit::{Cluster, Setup};

use super::network::{Host, Network};
use crate::Outcome;

pub(crate) const CLIENT_PORT: u16 = 7100;
pub(crate) const PEER_PORT: u16 = 7200;
pub(crate) const STORE_PORT: u16 = 7300;

/// The number of machines of each kind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterSize {
    pub(crate) nodes: u8,
    pub(crate) stores: u8,
    pub(crate) clients: u8,
    /// The number of log entries between two snapshots.
    pub(crate) snapshot_entries: u32,
}

impl ClusterSize {
    /// The hosts: first nodes, then stores, then clients.
    pub(crate) fn hosts(self) -> Vec<Host> {
        let of = |kind: &str, count: u8, first: u8| {
            let host = |at| Host { name: format!("{kind}-{at}"), octet: first + at };
            (1..=count).map(host).collect::<Vec<_>>()
        };
        let mut hosts = of("node", self.nodes, 10);
        hosts.extend(of("store", self.stores, 30));
        hosts.extend(of("client", self.clients, 50));
        hosts
    }
}

/// Writes the config files to `directory`. Starts nothing.
pub(crate) fn prepare(
    size: ClusterSize,
    network: &Network,
    directory: &Path,
    binary: &Path,
) -> Outcome<Cluster> {
    let (entries, keep) = (size.snapshot_entries, size.snapshot_entries / 8);
    let command_on = network.commands();
    let mut cluster = Cluster::new(Setup {
        // A nested path, so that the daemon must create more than one directory.
        data: "data",
        // Elections are fast and snapshots frequent, so that a run contains many of both.
        node_config: format!(
            "advertise_client_address = \"{{name}}:{CLIENT_PORT}\"\n\
             advertise_peer_address = \"{{name}}:{PEER_PORT}\"\n\
             [timing]\nheartbeat = \"75ms\"\nelection_min = \"250ms\"\nelection_max = \"500ms\"\n\
             [snapshots]\nentries = {entries}\nkeep_entries = {keep}\n\
             [tls]\nplain_text = true\n[peer_tls]\nplain_text = true"
        ),
        store_config: "[tls]\nplain_text = true".into(),
        command: Box::new(command_on),
        ..Setup::new(binary, directory)
    });
    for host in network.hosts_of("node") {
        cluster.add_node(host.socket(CLIENT_PORT), host.socket(PEER_PORT))?;
    }
    for host in network.hosts_of("store") {
        cluster.add_store(&host.name, host.socket(STORE_PORT))?;
    }
    Ok(cluster)
}
