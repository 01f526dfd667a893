//! The processes of a run, the network between them, and the functions that inject faults.

pub(crate) mod cluster;
pub(crate) mod crew;
pub(crate) mod dates;
pub(crate) mod network;
pub(crate) mod observer;
pub(crate) mod partition;
pub(crate) mod proxy;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leasehold_testkit::{Cluster, SmallDisk};

use crate::Outcome;
use crate::profile::Workload;
use crate::tally::Tally;
use cluster::{CLIENT_PORT, PEER_PORT, STORE_PORT, Size};
use crew::Crew;
use dates::Dates;
use network::{Host, Network};
use observer::Observer;
use proxy::{Hits, Proxies};

/// The interval between checks of the processes.
const LOOK: Duration = Duration::from_millis(40);
/// The timeout for a state that must be reached. It is long because it only has to end a failed
/// run.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// Room for two segments of the log, which grow to 64 MiB each, but small enough to be filled
/// quickly.
const SMALL_DISK_MEBIBYTES: u32 = 160;

/// All parts of a run. They are dropped in the order of the fields: processes before the network.
#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) crew: Crew,
    pub(crate) cluster: Cluster,
    pub(crate) proxies: Proxies,
    pub(crate) observer: Observer,
    /// Mounted as the data directory of the last node.
    small_disk: SmallDisk,
    pub(crate) dates: Dates,
    pub(crate) network: Network,
    pub(crate) directory: PathBuf,
    pub(crate) random: fastrand::Rng,
    pub(crate) tally: Tally,
    /// Descriptions of what went wrong. The run fails if there are any.
    pub(crate) complaints: Vec<String>,
    /// The index of a node that may end by itself. It causes no complaint and is not restarted.
    pub(crate) may_end: Option<usize>,
}

impl Rig {
    /// Builds and starts everything, and waits until the cluster serves.
    pub(crate) async fn start(
        size: Size,
        directory: &Path,
        binary: &Path,
        workload: Workload,
        seed: u64,
    ) -> Outcome<Self> {
        std::fs::create_dir_all(directory)?;
        let mut network = Network::create(size.hosts())?;
        let dates = Dates::prepare(directory, network.hosts())?;
        network.dates = Some(dates.clone());
        let proxies = Proxies::start(&network, ports, Arc::<Hits>::default())?;
        let cluster = cluster::prepare(size, &network, directory, binary)?;
        let crew = Crew::new(size, &network, directory, workload, seed);
        let last = cluster.nodes.last().ok_or("a cluster has nodes")?;
        let small_disk = SmallDisk::mount(&last.data, SMALL_DISK_MEBIBYTES)?;
        let observer = Observer::start(&cluster.endpoints());
        let mut rig = Self {
            crew,
            cluster,
            proxies,
            observer,
            small_disk,
            dates,
            network,
            directory: directory.to_owned(),
            random: fastrand::Rng::with_seed(seed),
            tally: Tally::default(),
            complaints: Vec::new(),
            may_end: None,
        };
        rig.cluster.start().await?;
        for slot in 0..rig.crew.slots.len() {
            rig.crew.start(slot, &rig.network)?;
        }
        Ok(rig)
    }

    /// Waits for this long, and checks the processes meanwhile.
    pub(crate) async fn pass(&mut self, time: Duration) -> Outcome<()> {
        let until = Instant::now() + time;
        loop {
            self.look_after()?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(left.min(LOOK)).await;
        }
    }

    /// A random time between these two numbers of milliseconds.
    pub(crate) fn between(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(self.random.u64(least..=most))
    }

    /// Restarts every process that ended by itself, and adds a complaint. Also wakes clients that
    /// stopped themselves.
    fn look_after(&mut self) -> Outcome<()> {
        let woken = self.crew.wake(&mut self.random);
        self.tally.add("pauses", woken);
        self.tally.add("pauses between check and write", woken);
        for (at, machine) in self.cluster.daemons().enumerate() {
            if let Some(status) = machine.ended()? {
                if self.may_end == Some(at) {
                    continue;
                }
                let (name, words) = (&machine.name, machine.log_tail());
                self.complaints.push(format!("{name} ended by itself: {status}\n{words}"));
                machine.start()?;
            }
        }
        for at in 0..self.crew.slots.len() {
            let daemon = &mut self.crew.slots[at].daemon;
            if let Some(status) = daemon.ended()? {
                let (name, words) = (&daemon.name, daemon.log_tail());
                self.complaints.push(format!("{name} ended by itself: {status}\n{words}"));
                self.crew.start(at, &self.network)?;
            }
        }
        Ok(())
    }

    /// Waits until a node leads, and returns its index. After [`TIMEOUT`], adds a complaint.
    pub(crate) async fn wait_for_leader(&mut self) -> Outcome<Option<usize>> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(leader) = self.observer.leader() {
                return Ok(Some(leader));
            }
            self.pass(LOOK).await?;
        }
        let words = self.cluster.logs();
        self.complaints.push(format!("no leader came within {TIMEOUT:?}\n{words}"));
        Ok(None)
    }

    /// Ends all faults of links, continues stopped daemons, and starts those that are down.
    pub(crate) fn calm(&mut self) -> Outcome<()> {
        self.proxies.calm();
        for machine in self.cluster.daemons() {
            machine.resume();
        }
        Ok(self.cluster.start_daemons()?)
    }

    /// The index of the node whose disk can be filled.
    pub(crate) fn small_disk_of(&self) -> Option<usize> {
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
