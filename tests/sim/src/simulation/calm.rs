//! A cluster on a network without faults, for measurements and for the crowd.

use std::time::Duration;

use leasehold_core::Settings;
use leasehold_disk::BootId;
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{Execution, Limits, NodeConfig, SnapshotPolicy, Timing};
use leasehold_server::NodeLimits;

use super::clocks::MachineClocks;
use super::members::{cluster_name, initial_members};
use super::network::Network;
use super::seen::Reporter;
use super::{machine, process};

/// What all nodes of the cluster have in common.
pub(crate) struct Calm {
    pub(crate) nodes: u64,
    pub(crate) timing: Timing,
    /// Duration of a disk sync.
    pub(crate) sync: Duration,
    pub(crate) limits: NodeLimits,
    pub(crate) settings: Settings,
    pub(crate) snapshots: SnapshotPolicy,
    pub(crate) network: Network,
    pub(crate) reporter: Reporter,
}

impl Calm {
    /// Starts all nodes, and returns their disks. The first one initialises the cluster.
    pub(crate) fn start(&self) -> Vec<FakeDisk> {
        (1..=self.nodes).map(|id| self.start_node(id)).collect()
    }

    fn start_node(&self, id: u64) -> FakeDisk {
        let members = initial_members(self.nodes);
        let own = members[id as usize - 1].clone();
        let config = NodeConfig {
            cluster_name: cluster_name(),
            name: own.name,
            client_address: own.client_address,
            peer_address: own.peer_address,
            timing: self.timing.clone(),
            limits: Limits { segment_step_bytes: 1 << 20, ..Limits::from(&self.limits) },
            snapshots: self.snapshots.clone(),
            execution: Execution::Tasks { sync: self.sync },
            settings: self.settings.clone(),
        };
        let (pid, disk) = (process::new_process(), FakeDisk::new(id));
        let boot = machine::Boot {
            pid,
            machine: id,
            initialises: (id == 1).then_some(members),
            config,
            limits: self.limits.clone(),
            behind_max: Limits::default().feed_lag_max,
            boot: BootId(u128::from(id).to_le_bytes()),
            fresh_disk: own.disk_id,
            disk: disk.mount(),
            clocks: clocks(),
            network: self.network.clone(),
            reporter: self.reporter.clone(),
            mutation: None,
            started_before: false,
            is_new: false,
            look_every: u64::MAX,
        };
        process::spawn_in(pid, machine::run(boot));
        disk
    }
}

/// Clocks without errors.
pub(crate) fn clocks() -> MachineClocks {
    MachineClocks::new(Duration::from_secs(1), 0, 0, true)
}
