//! The processes of a run, the network between them, and the functions that inject faults.

pub(crate) mod clients;
pub(crate) mod clocks;
pub(crate) mod cluster;
pub(crate) mod network;
pub(crate) mod observer;
pub(crate) mod partition;
pub(crate) mod proxy;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leasehold_testkit::{Cluster, SmallDisk};

use crate::Outcome;
use crate::tally::EventCounts;
use clients::ClientPool;
use clocks::WallClocks;
use cluster::{CLIENT_PORT, ClusterSize, PEER_PORT, STORE_PORT};
use network::{Host, Network};
use observer::Observer;
use proxy::{FaultCounts, Proxies};

/// The interval between checks of the processes.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// The timeout for an expected state. It is generous, because only failing runs reach it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// Large enough for two log segments of up to 64 MiB each, but small enough to fill quickly.
const SMALL_DISK_MEBIBYTES: u32 = 160;

/// All parts of a run. They are dropped in the order of the fields: processes before the network.
#[derive(Debug)]
pub(crate) struct Testbed {
    pub(crate) clients: ClientPool,
    pub(crate) cluster: Cluster,
    pub(crate) proxies: Proxies,
    pub(crate) observer: Observer,
    /// Mounted as the data directory of the last node.
    small_disk: SmallDisk,
    pub(crate) clocks: WallClocks,
    pub(crate) network: Network,
    pub(crate) directory: PathBuf,
    pub(crate) random: fastrand::Rng,
    pub(crate) tally: EventCounts,
    /// Descriptions of what went wrong. The run fails if there are any.
    pub(crate) failures: Vec<String>,
    /// The index of a node that is expected to exit. Its exit is not a failure, and it is not
    /// restarted.
    pub(crate) expected_exit: Option<usize>,
}

impl Testbed {
    /// Builds and starts everything, and waits until the cluster serves.
    pub(crate) async fn start(
        size: ClusterSize,
        directory: &Path,
        binary: &Path,
        seed: u64,
    ) -> Outcome<Self> {
        std::fs::create_dir_all(directory)?;
        let mut network = Network::create(size.hosts())?;
        let clocks = WallClocks::prepare(directory, network.hosts())?;
        network.clocks = Some(clocks.clone());
        let proxies = Proxies::start(&network, ports, Arc::<FaultCounts>::default())?;
        let cluster = cluster::prepare(size, &network, directory, binary)?;
        let clients = ClientPool::new(size, &network, directory, seed);
        let last = cluster.nodes.last().ok_or("a cluster has nodes")?;
        let small_disk = SmallDisk::mount(&last.data, SMALL_DISK_MEBIBYTES)?;
        let observer = Observer::start(&cluster.endpoints());
        let mut testbed = Self {
            clients,
            cluster,
            proxies,
            observer,
            small_disk,
            clocks,
            network,
            directory: directory.to_owned(),
            random: fastrand::Rng::with_seed(seed),
            tally: EventCounts::default(),
            failures: Vec::new(),
            expected_exit: None,
        };
        testbed.cluster.start().await?;
        for slot in 0..testbed.clients.slots.len() {
            testbed.clients.start(slot, &testbed.network)?;
        }
        Ok(testbed)
    }

    /// Sleeps for `time`, and supervises the processes meanwhile.
    pub(crate) async fn sleep(&mut self, time: Duration) -> Outcome<()> {
        let until = Instant::now() + time;
        loop {
            self.supervise()?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
    }

    /// A random time between these two numbers of milliseconds.
    pub(crate) fn random_duration(&mut self, minimum: u64, maximum: u64) -> Duration {
        Duration::from_millis(self.random.u64(minimum..=maximum))
    }

    /// Restarts every process that exited unexpectedly, and records a failure. Also resumes clients
    /// that paused themselves.
    fn supervise(&mut self) -> Outcome<()> {
        let woken = self.clients.wake(&mut self.random);
        self.tally.add("pauses", woken);
        self.tally.add("pauses between check and write", woken);
        for (at, daemon) in self.cluster.daemons().enumerate() {
            if let Some(status) = daemon.ended()? {
                if self.expected_exit == Some(at) {
                    continue;
                }
                let (name, logs) = (&daemon.name, daemon.log_tail());
                self.failures.push(format!("{name} exited unexpectedly: {status}\n{logs}"));
                daemon.start()?;
            }
        }
        for at in 0..self.clients.slots.len() {
            let daemon = &mut self.clients.slots[at].daemon;
            if let Some(status) = daemon.ended()? {
                let (name, logs) = (&daemon.name, daemon.log_tail());
                self.failures.push(format!("{name} exited unexpectedly: {status}\n{logs}"));
                self.clients.start(at, &self.network)?;
            }
        }
        Ok(())
    }

    /// Waits for a leader, and returns its index. Records a failure after [`TIMEOUT`].
    pub(crate) async fn wait_for_leader(&mut self) -> Outcome<Option<usize>> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(leader) = self.observer.leader() {
                return Ok(Some(leader));
            }
            self.sleep(POLL_INTERVAL).await?;
        }
        let logs = self.cluster.logs();
        self.failures.push(format!("no leader was elected within {TIMEOUT:?}\n{logs}"));
        Ok(None)
    }

    /// Clears all link faults, resumes paused daemons, and restarts daemons that are down.
    pub(crate) fn heal(&mut self) -> Outcome<()> {
        self.proxies.heal();
        for daemon in self.cluster.daemons() {
            daemon.resume();
        }
        Ok(self.cluster.start_daemons()?)
    }

    /// The index of the node whose disk can be filled.
    pub(crate) fn small_disk_node(&self) -> Option<usize> {
        let mounted = self.small_disk.path();
        self.cluster.nodes.iter().position(|node| node.data == mounted)
    }
}

/// The ports on which a host accepts connections.
fn ports(host: &Host) -> Vec<u16> {
    match host.name.split('-').next() {
        Some("node") => vec![CLIENT_PORT, PEER_PORT],
        Some("store") => vec![STORE_PORT],
        _ => Vec::new(),
    }
}
