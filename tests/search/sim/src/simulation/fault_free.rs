//! A cluster on a fault-free network, for load tests.

use std::time::Duration;

use leasehold_core::Settings;
use leasehold_disk::BootId;
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{Execution, Limits, NodeConfig, SnapshotPolicy, Timing};
use leasehold_server::NodeLimits;

use super::clocks::MachineClocks;
use super::event::EventSender;
use super::members::{cluster_name, initial_members};
use super::network::Network;
use super::{machine, process};

/// The configuration that all nodes of a fault-free cluster share.
pub(crate) struct FaultFreeCluster {
    pub(crate) nodes: u64,
    pub(crate) timing: Timing,
    /// Duration of an fsync.
    pub(crate) sync: Duration,
    pub(crate) limits: NodeLimits,
    pub(crate) settings: Settings,
    pub(crate) snapshots: SnapshotPolicy,
    pub(crate) network: Network,
    pub(crate) reporter: EventSender,
}

impl FaultFreeCluster {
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
        let boot = machine::ProcessConfig {
            pid,
            machine: id,
            initialises: (id == 1).then(|| members.into()),
            config,
            limits: self.limits.clone(),
            service_lag_max: Limits::default().feed_lag_max,
            boot: BootId(u128::from(id).to_le_bytes()),
            fresh_disk: own.disk_id,
            disk: disk.mount(),
            clocks: clocks(),
            network: self.network.clone(),
            reporter: self.reporter.clone(),
            mutation: None,
            started_before: false,
            is_new: false,
            report_every: u64::MAX,
        };
        process::spawn_in(pid, machine::run(boot));
        disk
    }
}

/// Clocks without drift.
pub(crate) fn clocks() -> MachineClocks {
    MachineClocks::new(Duration::from_secs(1), 0, 0, true)
}
