//! Faults of disks: failed operations, power failures, flipped bits, and lost or old data.

use std::time::Duration;

use leasehold_disk::{BootId, DiskId, Identity};
use leasehold_fake_disk::FakeDisk;

use super::super::event::SimEvent;
use super::super::members::disk_id;
use super::super::plan::{FaultClass, Mutation};
use super::super::stale_copy;
use super::super::world::{Action, Machine, PowerCut, World};

/// A write of this size covers at least two sectors, so a power failure can leave a part of it.
const TEARABLE_BYTES: u64 = 600;

/// How many times a node on a stale copy of its disk is killed and restarted, and how soon.
const RESTARTS: u32 = 3;
const KILLED_AFTER: Duration = Duration::from_millis(600);

impl World {
    pub(super) fn power_cut_in_write(&mut self, id: u64) -> Option<String> {
        self.machines[&id].pid?;
        let operation = self.rng.u64(1..40);
        let large = self.rng.bool();
        let machine = self.machines.get_mut(&id)?;
        match large {
            true => machine.disk.lose_power_in_write_of(TEARABLE_BYTES),
            false => machine.disk.lose_power_at(operation),
        }
        machine.power_fails = Some(if large { PowerCut::Tearing } else { PowerCut::Random });
        self.reporter.emit(SimEvent::DiskFaultInjected { node: id });
        if large {
            self.propose_large_batch();
        }
        let after = self.ms(if large { 1_000..4_000 } else { 100..2_000 });
        self.schedule_in(after, Action::KillNode(id, true));
        Some(match large {
            true => format!("node {id} in its next large write"),
            false => format!("node {id} at its operation {operation} from now"),
        })
    }

    pub(super) fn inject_disk_fault(&mut self, id: u64, class: FaultClass) -> Option<String> {
        self.machines[&id].pid?;
        let operation = self.rng.u64(1..30);
        let disk = self.machines[&id].disk.clone();
        match class {
            FaultClass::FailedSync => disk.fail_sync_at(operation),
            FaultClass::FailedWrite => disk.fail_write_at(operation),
            _ => {
                let names = disk.names();
                let lengths = names.iter().filter_map(|name| Some(disk.contents(name)?.len()));
                disk.set_capacity(Some(lengths.sum::<usize>() as u64));
                let long = self.ms(500..8_000);
                self.schedule_in(long, Action::FreeDiskSpace(id));
            }
        }
        self.reporter.emit(SimEvent::DiskFaultInjected { node: id });
        Some(format!("node {id}, operation {operation} from now"))
    }

    /// Makes a node lose data. Within a run, the victim is always the same node, because a cluster
    /// does not survive if a majority loses its data.
    pub(super) fn inject_data_loss(&mut self, class: FaultClass) -> Option<String> {
        let victim = self.plan.seed % self.plan.initial_members + 1;
        let lies = self.plan.mutation == Some(Mutation::WipedNodeKeepsItsIdentity);
        // Data loss before initialisation would block the cluster forever. During a membership
        // change, it could affect a second node.
        if self.leaderships() == 0 || !self.members_are_settled() {
            return None;
        }
        let machine = self.machines.get_mut(&victim)?;
        machine.pid?;
        machine.node.as_ref()?;
        if machine.is_excluded || (machine.saved_disk.is_some() && class != FaultClass::OldDisk) {
            return None;
        }
        if class == FaultClass::OldDisk && machine.saved_disk.is_none() {
            machine.saved_disk = Some((machine.disk.image(), machine.disk_id));
            // Peers recognise the copy as stale because the node has restarted since, or because
            // its log has grown.
            let live = self.plan.copies_disk_while_running();
            if !live {
                self.perform(Action::KillNode(victim, false));
            }
            let how = if live { "while it runs" } else { "before a start" };
            return Some(format!("a copy of node {victim}'s disk is made, {how}"));
        }
        if class == FaultClass::OldDisk && !self.is_copy_detectable(victim) {
            return None;
        }
        if class == FaultClass::WipedDisk && self.plan.replaces && !lies {
            self.replace(victim);
            return Some(format!("node {victim}, which is replaced"));
        }
        self.reporter.emit(SimEvent::DiskFaultInjected { node: victim });
        let node = self.machines[&victim].node.as_ref();
        let reached = node.map_or(0, |node| node.peer_handler().peer_info().reached);
        self.kill_node(victim, false);
        let seed = self.rng.u64(..);
        let machine = self.machines.get_mut(&victim)?;
        match class {
            FaultClass::BitFlip => {
                let (name, bit) = pick_bit(&machine.disk, seed)?;
                machine.disk.flip_bit(&name, bit).ok()?;
                (machine.is_excluded, machine.flipped) = (true, Some(reached));
                self.schedule_in(Duration::from_millis(100), Action::StartNode(victim));
                return Some(format!("bit {bit} of {name} on node {victim}"));
            }
            FaultClass::WipedDisk => {
                let kept = std::mem::replace(&mut machine.disk, FakeDisk::new(seed));
                machine.saved_disk = Some((kept, machine.disk_id));
                if !lies {
                    machine.disks += 1;
                    machine.disk_id = disk_id(victim, machine.disks);
                }
            }
            _ => {
                let (old, id) = machine.saved_disk.take()?;
                let kept = std::mem::replace(&mut machine.disk, old);
                machine.saved_disk = Some((kept, machine.disk_id));
                machine.disk_id = id;
                machine.disk.crash();
                machine.ran_on_a_copy = true;
            }
        }
        machine.is_excluded = true;
        if lies {
            forge_identity(machine);
        }
        self.schedule_in(Duration::from_millis(100), Action::StartNode(victim));
        if class == FaultClass::OldDisk {
            if self.plan.copies_disk_while_running() {
                self.stats.count("live copies put back");
            }
            // These restarts raise the copy's incarnation number above the one that its peers
            // remember. The peers must still refuse the copy.
            for again in 1..=RESTARTS {
                self.schedule_in(KILLED_AFTER * again, Action::KillNode(victim, false));
            }
        }
        if !lies {
            let long = self.ms(2_000..9_000);
            self.schedule_in(long, Action::RestoreOriginalDisk(victim));
        }
        Some(format!("node {victim}"))
    }

    /// Whether enough peers would refuse the stale copy: at least one in each majority that
    /// includes it. Only the peers' durable state counts, because a peer may be killed before the
    /// copy contacts it.
    fn is_copy_detectable(&self, victim: u64) -> bool {
        let Some(aware) = self.peers_refusing_saved_disk(victim) else { return false };
        let members = self.members().len();
        let unaware = members - 1 - aware;
        // If the copy was made while the node ran, all peers must refuse it. A peer that accepts
        // such a copy refuses the original disk later.
        unaware < if self.plan.copies_disk_while_running() { 1 } else { members / 2 }
    }

    /// Number of peers that would refuse `saved_disk`. `None` if there is no such disk.
    fn peers_refusing_saved_disk(&self, victim: u64) -> Option<usize> {
        let (disk, id) = self.machines[&victim].saved_disk.as_ref()?;
        Some(self.peers_refusing(victim, disk, *id))
    }

    /// Number of other members that would refuse node `victim` with this disk.
    fn peers_refusing(&self, victim: u64, disk: &FakeDisk, id: DiskId) -> usize {
        let refuses = |other: &u64| stale_copy::is_refused(disk, id, &self.machines[other].disk);
        self.members()
            .iter()
            .filter(|other| **other != victim)
            .filter(|other| refuses(other))
            .count()
    }

    /// Excludes nodes whose original disk is refused by a peer, because an operator would have to
    /// replace them. This happens if a peer was paused while the node ran on a stale copy, and
    /// reads the copy's messages only after the original disk is back.
    pub(crate) fn exclude_refused_nodes(&mut self) {
        let believed = |(id, machine): (&u64, &Machine)| {
            let back = machine.ran_on_a_copy && !machine.is_excluded;
            back && self.peers_refusing(*id, &machine.disk, machine.disk_id) > 0
        };
        let refused: Vec<u64> =
            self.machines.iter().filter(|one| believed(*one)).map(|(id, _)| *id).collect();
        for id in refused {
            self.stats.count("nodes to be replaced");
            self.kill_node(id, false);
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.is_excluded = true;
            }
        }
    }

    /// Starts a node on its original disk again. If a peer has accepted the stale copy, it refuses
    /// the original disk. Then the node stays excluded, because an operator would have to replace
    /// it.
    pub(super) fn restore_original_disk(&mut self, id: u64) {
        if self.peers_refusing_saved_disk(id).is_some_and(|peers| peers > 0) {
            self.stats.count("nodes to be replaced");
            self.schedule_replacement(id);
            return;
        }
        self.kill_node(id, false);
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if let Some((disk, disk_id)) = machine.saved_disk.take() {
            (machine.disk, machine.disk_id, machine.is_excluded) = (disk, disk_id, false);
            // Clear the faults here, because their scheduled repair was applied to the other disk.
            machine.disk.set_capacity(None);
            machine.disk.cancel_pending_faults();
        }
        self.schedule_in(Duration::from_millis(200), Action::StartNode(id));
    }

    pub(super) fn store_power_cut(&mut self) -> Option<String> {
        self.store.pid?;
        let operation = self.rng.u64(1..20);
        self.store.file.lose_power_at(operation);
        let after = self.ms(10..1_000);
        self.schedule_in(after, Action::KillStore);
        Some(format!("at its operation {operation} from now"))
    }
}

/// Picks a random bit of a random file, excluding the file's trailing zeros.
fn pick_bit(disk: &FakeDisk, seed: u64) -> Option<(String, u64)> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let names = disk.names();
    let name = rng.choice(&names)?.clone();
    let bytes = disk.contents(&name)?;
    let used = bytes.iter().rposition(|byte| *byte != 0)? as u64 + 1;
    Some((name, rng.u64(0..used * 8)))
}

/// Gives the empty disk the identity of the old one, and a log of the same length. No operator
/// should do this.
fn forge_identity(machine: &mut Machine) {
    let Some((old, id)) = &machine.saved_disk else { return };
    let Some(identity) = old.contents("identity") else { return };
    // This first start creates the other files. It cannot fail, because the disk is empty and has
    // no faults.
    let _ = Identity::claim(&*machine.disk.mount(), *id, BootId([0; 16]));
    let _ = machine.disk.overwrite("identity", &identity);
    if let Ok(groups) = stale_copy::groups(old, *id) {
        stale_copy::grow_to(&machine.disk, *id, groups);
    }
}
