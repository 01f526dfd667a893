//! The production nodes and the production store, on simulated hosts.

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leasehold_disk::{BootId, DiskId};
use leasehold_fake_disk::FakeDisk;
use leasehold_net::Tokio;
use leasehold_raft::Execution;
use leasehold_server::{Config, Listeners, Machine, serve_with};

use crate::machine::HostClock;
use crate::network::{Links, SimConnector, listen};
use crate::runtime::SeededTokio;

/// The nodes' names.
pub(crate) const NODES: [&str; 3] = ["node1", "node2", "node3"];
/// The store's name.
pub(crate) const STORE: &str = "store";
/// The store's address.
pub(crate) const STORE_ADDRESS: &str = "store:7200";

/// The address of a node for clients.
pub(crate) fn client_address(node: &str) -> String {
    format!("{node}:7100")
}

/// One node's machine.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) number: u8,
    pub(crate) disk: FakeDisk,
    pub(crate) clock: HostClock,
    pub(crate) links: Links,
}

impl Node {
    /// Runs the node until its host crashes.
    pub(crate) async fn run(self, boot: u128) -> turmoil::Result {
        let machine = Machine {
            disk: self.disk.mount(),
            // The node id is the node's number.
            fresh_disk: DiskId((1 << 64 | u128::from(self.number)).to_le_bytes()),
            boot: BootId(boot.to_le_bytes()),
            clock: Arc::new(self.clock),
            connector: Arc::new(SimConnector(self.links.clone())),
            runtime: leasehold_raft::Runtime::of::<SeededTokio>(),
            execution: Execution::Tasks { sync: Duration::from_millis(1) },
        };
        let client = listen(7100, &self.links).await?;
        let peer = listen(7101, &self.links).await?;
        let listeners = Listeners { client, peer };
        serve_with(self.config(), machine, listeners, pending()).await?;
        Ok(())
    }

    fn config(&self) -> Config {
        let text = format!(
            r#"
            cluster_name = "simulated"
            name = "node{number}"
            data_dir = "not-used"
            client_listen = "0.0.0.0:7100"
            peer_listen = "0.0.0.0:7101"
            client_address = "node{number}:7100"
            peer_address = "node{number}:7101"
            [timing]
            heartbeat = "50ms"
            election_min = "150ms"
            election_max = "300ms"
            [tls]
            plain_text = true
            [peer_tls]
            plain_text = true
            "#,
            number = self.number
        );
        let mut config = Config::parse(&text).expect("a valid config");
        config.timing.client_keepalive = Duration::from_secs(1);
        config.cluster.stamp_interval_ms = 200;
        config
    }
}

/// Runs the store until its host crashes.
pub(crate) async fn store(data_dir: PathBuf, links: Links) -> turmoil::Result {
    let config = leasehold_store::Config { data_dir, ..Default::default() };
    let commit = Duration::from_millis(10);
    let execution = leasehold_store::Execution::Tasks { commit, runtime: Arc::new(Tokio) };
    let connections = listen(7200, &links).await?;
    leasehold_store::serve_on(config, execution, connections, pending()).await?;
    Ok(())
}
