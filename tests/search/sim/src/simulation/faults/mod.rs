//! Fault injection. Each fault also schedules its own repair.

mod disks;
mod network;
mod processes;

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use leasehold_raft::{NodeFailure, Role};

use super::delays::DelayMap;
use super::event::SimEvent;
use super::network::{Host, NetworkConditions};
use super::plan::FaultClass;
use super::process::{self, Pid};
use super::world::{Action, Machine, World};

impl World {
    /// Performs a scheduled action.
    pub(crate) fn perform(&mut self, due: Action) {
        match due {
            Action::InjectFault if self.faults_are_over() => {}
            Action::InjectFault => {
                self.inject_fault();
                let fault_interval = self.plan.fault_interval.as_millis() as u64;
                let pause =
                    Duration::from_millis(self.rng.u64(fault_interval / 4..=fault_interval * 2));
                self.schedule_in(pause, Action::InjectFault);
            }
            Action::StartNode(id) => self.start_node(id),
            Action::KillNode(id, power) => {
                self.kill_node(id, power);
                self.schedule_restart(id);
            }
            Action::StartStore => self.start_store(),
            Action::KillStore => {
                self.kill_store();
                self.schedule_in(Duration::from_millis(300), Action::StartStore);
            }
            Action::StartClient(id) => self.start_client(id),
            Action::Resume(pid) => process::resume(pid),
            Action::WakeUp(place) => self.wake_up(place),
            Action::HealLinks(paths) => {
                paths.iter().for_each(|(from, to)| self.network.heal_link(*from, *to))
            }
            Action::EndFirewall(paths) => self.network.set_firewall(&paths, false),
            Action::EndSlowness => self.set_slowness(DelayMap::new()),
            Action::EndReplyLoss(place) => self.network.lose_replies(place, false),
            Action::Cut(paths) => paths.iter().for_each(|(from, to)| self.network.cut(*from, *to)),
            Action::EndSlew(place) => self.slew(place, 0),
            Action::FreeDiskSpace(id) => self.machines[&id].disk.set_capacity(None),
            Action::RestoreOriginalDisk(id) => self.restore_original_disk(id),
            Action::Operate => self.operate(),
            Action::Replace(id) => self.replace(id),
            Action::NewDisk(id) => self.new_disk(id),
        }
    }

    pub(super) fn inject_fault(&mut self) {
        let classes = self.plan.classes.iter().copied().filter(|class| !class.is_continuous());
        let classes: Vec<FaultClass> = classes.collect();
        let Some(class) = self.rng.choice(&classes).copied() else { return };
        let Some(what) = self.inject(class) else { return };
        self.stats.fault(class, 1);
        self.reporter.emit(SimEvent::Fault(format!("{class}: {what}")));
    }

    /// Injects a fault of this class, and describes it. Returns `None` if the fault is not possible
    /// now.
    pub(super) fn inject(&mut self, class: FaultClass) -> Option<String> {
        let node = self.pick_node();
        match class {
            FaultClass::Kill => self.inject_kill(node, false),
            FaultClass::PowerCut => self.inject_kill(node, true),
            FaultClass::PowerCutInWrite => self.power_cut_in_write(node),
            FaultClass::OrderlyStop => self.orderly_stop(node),
            FaultClass::Pause => self.pause(Host::Node(node), 50..4_000),
            FaultClass::Suspend => self.sleep_machine(false),
            FaultClass::Freeze => self.sleep_machine(true),
            FaultClass::Blackout => self.blackout(),
            FaultClass::Transfer => self.transfer(node),
            FaultClass::Snapshot => self.snapshot(node),
            FaultClass::Isolate => self.isolate(node),
            FaultClass::OneWay => self.cut_one_way(node),
            FaultClass::Bridge => self.inject_bridge_partition(node),
            FaultClass::Flap => self.flap(node),
            FaultClass::CutClients => self.cut_clients(node),
            FaultClass::CutStore => Some(self.cut_store()),
            FaultClass::LostReplies => self.lose_replies(node),
            FaultClass::Slowness => self.inject_slowness(),
            FaultClass::Firewall => self.inject_firewall(node),
            FaultClass::ClockSlew => self.inject_slew(),
            FaultClass::FailedSync | FaultClass::FailedWrite | FaultClass::FullDisk => {
                self.inject_disk_fault(node, class)
            }
            FaultClass::BitFlip | FaultClass::WipedDisk | FaultClass::OldDisk => {
                self.inject_data_loss(class)
            }
            FaultClass::StorePowerCut => self.store_power_cut(),
            FaultClass::ClientKill => self.inject_client_kill(),
            FaultClass::ClientPause => {
                let client = self.rng.u64(1..=self.plan.clients);
                self.pause(Host::Client(client), 100..8_000)
            }
            // These faults act during the whole run.
            FaultClass::Loss
            | FaultClass::Delay
            | FaultClass::Repeat
            | FaultClass::ClockRates
            | FaultClass::ClockRatesBeyond
            | FaultClass::SlowDisk => None,
        }
    }

    /// Picks the leader in half of the cases, because its faults have the largest effect. Otherwise
    /// picks any node.
    pub(super) fn pick_node(&mut self) -> u64 {
        let nodes = self.machines.iter();
        let mut roles = nodes.filter_map(|(id, m)| Some((*id, m.node.as_ref()?.status().role)));
        let leader = roles.find(|(_, role)| *role == Role::Leader).map(|(id, _)| id);
        let any = self.rng.u64(1..=self.plan.nodes);
        if self.rng.bool() { leader.unwrap_or(any) } else { any }
    }

    pub(super) fn ms(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.u64(range))
    }

    /// Heals all faults, and restarts stopped nodes and the store. No more faults are injected
    /// afterwards.
    pub(crate) fn heal_all_faults(&mut self) {
        self.progress.faults_are_over.store(true, Ordering::Relaxed);
        self.clients.values().filter_map(|machine| machine.pid).for_each(process::resume);
        self.cancel_scheduled_faults();
        self.kill_failed_nodes();
        self.network.heal_all();
        self.set_slowness(DelayMap::new());
        self.network.set_conditions(NetworkConditions::ideal());
        for id in 1..=self.plan.nodes {
            self.machines[&id].disk.set_capacity(None);
            self.machines[&id].disk.cancel_pending_faults();
            self.wake_up(Host::Node(id));
            self.slew(Host::Node(id), 0);
            if self.machines[&id].saved_disk.is_some() && self.machines[&id].is_excluded {
                self.restore_original_disk(id);
            }
            self.start_node(id);
        }
        for id in 1..=self.plan.clients {
            self.wake_up(Host::Client(id));
            self.slew(Host::Client(id), 0);
        }
        self.store.file.cancel_pending_faults();
        self.start_store();
    }

    /// Cancels scheduled kills and partitions. Also cancels scheduled disk swaps, because healing
    /// performs them immediately.
    fn cancel_scheduled_faults(&mut self) {
        let takes = |due: &Action| {
            matches!(due, Action::KillNode(..) | Action::RestoreOriginalDisk(_) | Action::Cut(_))
        };
        self.schedule.retain(|_, due| !takes(due));
    }

    /// Kills nodes that have stopped because of a disk fault, so that they can be restarted.
    fn kill_failed_nodes(&mut self) {
        // The node's status is not used here, because it reports a failure with a delay.
        let failed = |machine: &Machine| machine.node.as_ref()?.failed().now_or_never();
        let nodes = self.machines.iter();
        let failed: Vec<_> = nodes.filter_map(|(id, m)| Some((*id, failed(m)?))).collect();
        for (id, failure) in failed {
            assert!(!matches!(failure, NodeFailure::Task(_)), "node {id}: {failure}");
            self.kill_node(id, false);
        }
    }

    pub(super) fn others(&self, node: u64) -> impl Iterator<Item = u64> {
        (1..=self.plan.nodes).filter(move |other| *other != node)
    }

    /// The machines whose nodes are members and have lost no data.
    pub(crate) fn members(&self) -> Vec<u64> {
        self.machines
            .iter()
            .filter(|(_, machine)| !machine.is_excluded)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn pid_of(&self, place: Host) -> Option<Pid> {
        match place {
            Host::Node(id) => self.machines[&id].pid,
            Host::Client(id) => self.clients[&id].pid,
            Host::Store => self.store.pid,
            Host::StoreClone => self.store.clone,
        }
    }
}
