//! Faults of disks: failed operations, power failures, flipped bits, and lost or old data.

use std::time::Duration;

use leasehold_disk::{BootId, DiskId, Identity};
use leasehold_fake_disk::FakeDisk;

use super::super::members::disk_id;
use super::super::old_copy;
use super::super::plan::{FaultClass, Mutation};
use super::super::seen::Seen;
use super::super::world::{Due, Machine, PowerCut, World};

/// A write of this size covers at least two sectors, so a power failure can leave a part of it.
const TEARABLE_BYTES: u64 = 600;

/// How many times a node on an old copy of its disk is killed and started again, and how soon.
const STARTS_AGAIN: u32 = 3;
const KILLED_AFTER: Duration = Duration::from_millis(600);

impl World {
    pub(super) fn power_cut_in_write(&mut self, id: u64) -> Option<String> {
        self.machines[&id].pid?;
        let operation = self.chance.u64(1..40);
        let large = self.chance.bool();
        let machine = self.machines.get_mut(&id)?;
        match large {
            true => machine.disk.lose_power_in_write_of(TEARABLE_BYTES),
            false => machine.disk.lose_power_at(operation),
        }
        machine.power_fails = Some(if large { PowerCut::Tearing } else { PowerCut::AnyHow });
        self.reporter.say(Seen::DiskHurt { node: id });
        let after = self.ms(if large { 1_000..4_000 } else { 100..2_000 });
        self.later(after, Due::KillNode(id, true));
        Some(match large {
            true => format!("node {id} in its next large write"),
            false => format!("node {id} at its operation {operation} from now"),
        })
    }

    pub(super) fn hurt_disk(&mut self, id: u64, class: FaultClass) -> Option<String> {
        self.machines[&id].pid?;
        let operation = self.chance.u64(1..30);
        let disk = self.machines[&id].disk.clone();
        match class {
            FaultClass::FailedSync => disk.fail_sync_at(operation),
            FaultClass::FailedWrite => disk.fail_write_at(operation),
            _ => {
                let names = disk.names();
                let lengths = names.iter().filter_map(|name| Some(disk.contents(name)?.len()));
                disk.set_capacity(Some(lengths.sum::<usize>() as u64));
                let long = self.ms(500..8_000);
                self.later(long, Due::RoomAgain(id));
            }
        }
        self.reporter.say(Seen::DiskHurt { node: id });
        Some(format!("node {id}, operation {operation} from now"))
    }

    /// Makes a node lose data. In one run it is always the same node, because a cluster does not
    /// survive if a majority loses its data.
    pub(super) fn lose_memory(&mut self, class: FaultClass) -> Option<String> {
        let victim = self.plan.seed % self.plan.initial_members + 1;
        let lies = self.plan.mutation == Some(Mutation::WipedNodeKeepsItsIdentity);
        // The cluster could never be initialised if a member lost its data before. And while the
        // members change, a second node must not lose its data.
        if self.leaderships() == 0 || !self.members_are_settled() {
            return None;
        }
        let machine = self.machines.get_mut(&victim)?;
        machine.pid?;
        machine.node.as_ref()?;
        if machine.out || (machine.put_aside.is_some() && class != FaultClass::OldDisk) {
            return None;
        }
        if class == FaultClass::OldDisk && machine.put_aside.is_none() {
            machine.put_aside = Some((machine.disk.image(), machine.disk_id));
            // Peers recognise the copy because the node was started again after it, or because its
            // log has grown.
            let live = self.plan.copies_live();
            if !live {
                self.perform(Due::KillNode(victim, false));
            }
            let how = if live { "that runs" } else { "before a start" };
            return Some(format!("a copy of node {victim}'s disk is made, {how}"));
        }
        if class == FaultClass::OldDisk && !self.copy_is_known(victim) {
            return None;
        }
        if class == FaultClass::WipedDisk && self.plan.replaces && !lies {
            self.replace(victim);
            return Some(format!("node {victim}, which is replaced"));
        }
        self.reporter.say(Seen::DiskHurt { node: victim });
        let node = self.machines[&victim].node.as_ref();
        let reached = node.map_or(0, |node| node.peer_handler().facts().reached);
        self.kill_node(victim, false);
        let seed = self.chance.u64(..);
        let machine = self.machines.get_mut(&victim)?;
        match class {
            FaultClass::BitFlip => {
                let (name, bit) = some_bit(&machine.disk, seed)?;
                machine.disk.flip_bit(&name, bit).ok()?;
                (machine.out, machine.flipped) = (true, Some(reached));
                self.later(Duration::from_millis(100), Due::StartNode(victim));
                return Some(format!("bit {bit} of {name} on node {victim}"));
            }
            FaultClass::WipedDisk => {
                let kept = std::mem::replace(&mut machine.disk, FakeDisk::new(seed));
                machine.put_aside = Some((kept, machine.disk_id));
                if !lies {
                    machine.disks += 1;
                    machine.disk_id = disk_id(victim, machine.disks);
                }
            }
            _ => {
                let (old, id) = machine.put_aside.take()?;
                let kept = std::mem::replace(&mut machine.disk, old);
                machine.put_aside = Some((kept, machine.disk_id));
                machine.disk_id = id;
                machine.disk.crash();
                machine.ran_on_a_copy = true;
            }
        }
        machine.out = true;
        if lies {
            forge_identity(machine);
        }
        self.later(Duration::from_millis(100), Due::StartNode(victim));
        if class == FaultClass::OldDisk {
            if self.plan.copies_live() {
                self.figures.count("live copies put back");
            }
            // These starts make the copy count more starts than its peers remember. They must still
            // refuse it.
            for again in 1..=STARTS_AGAIN {
                self.later(KILLED_AFTER * again, Due::KillNode(victim, false));
            }
        }
        if !lies {
            let long = self.ms(2_000..9_000);
            self.later(long, Due::TrueDiskAgain(victim));
        }
        Some(format!("node {victim}"))
    }

    /// Whether enough peers would refuse the old copy: at least one in each majority that the copy
    /// could be in. Only the durable memory of the peers counts, because a peer may be killed
    /// before it meets the copy.
    fn copy_is_known(&self, victim: u64) -> bool {
        let Some(aware) = self.put_aside_is_refused_by(victim) else { return false };
        let members = self.members().len();
        let unaware = members - 1 - aware;
        // If the copy was made while the node ran, all peers must refuse it. A peer that accepts
        // such a copy refuses the original disk later.
        unaware < if self.plan.copies_live() { 1 } else { members / 2 }
    }

    /// Number of peers that would refuse the disk in `put_aside`. `None` if there is no such disk.
    fn put_aside_is_refused_by(&self, victim: u64) -> Option<usize> {
        let (disk, id) = self.machines[&victim].put_aside.as_ref()?;
        Some(self.refuse(victim, disk, *id))
    }

    /// Number of other members that would refuse node `victim` with this disk.
    fn refuse(&self, victim: u64, disk: &FakeDisk, id: DiskId) -> usize {
        let refuses = |other: &u64| old_copy::is_refused(disk, id, &self.machines[other].disk);
        self.members()
            .iter()
            .filter(|other| **other != victim)
            .filter(|other| refuses(other))
            .count()
    }

    /// Excludes nodes whose original disk is refused by a peer, because an operator would have to
    /// replace them. This happens if a peer was paused while the node ran on an old copy, and reads
    /// the copy's messages only after the original disk is back.
    pub(crate) fn leave_out_whose_copy_was_believed_late(&mut self) {
        let believed = |(id, machine): (&u64, &Machine)| {
            let back = machine.ran_on_a_copy && !machine.out;
            back && self.refuse(*id, &machine.disk, machine.disk_id) > 0
        };
        let refused: Vec<u64> =
            self.machines.iter().filter(|one| believed(*one)).map(|(id, _)| *id).collect();
        for id in refused {
            self.figures.count("nodes to be replaced");
            self.kill_node(id, false);
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.out = true;
            }
        }
    }

    /// Starts a node on its original disk again. If a peer has accepted the old copy, it refuses
    /// the original disk. Then the node stays excluded, because an operator would have to replace
    /// it.
    pub(super) fn true_disk_again(&mut self, id: u64) {
        if self.put_aside_is_refused_by(id).is_some_and(|peers| peers > 0) {
            self.figures.count("nodes to be replaced");
            self.replace_later(id);
            return;
        }
        self.kill_node(id, false);
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if let Some((disk, disk_id)) = machine.put_aside.take() {
            (machine.disk, machine.disk_id, machine.out) = (disk, disk_id, false);
            // The planned end of this disk's faults acted on the other disk.
            machine.disk.set_capacity(None);
            machine.disk.forget_faults();
        }
        self.later(Duration::from_millis(200), Due::StartNode(id));
    }

    pub(super) fn store_power_cut(&mut self) -> Option<String> {
        self.store.pid?;
        let operation = self.chance.u64(1..20);
        self.store.file.lose_power_at(operation);
        let after = self.ms(10..1_000);
        self.later(after, Due::KillStore);
        Some(format!("at its operation {operation} from now"))
    }
}

/// Picks a random bit of a random file, but none of the zeros at the end of the file.
fn some_bit(disk: &FakeDisk, seed: u64) -> Option<(String, u64)> {
    let mut chance = fastrand::Rng::with_seed(seed);
    let names = disk.names();
    let name = chance.choice(&names)?.clone();
    let bytes = disk.contents(&name)?;
    let used = bytes.iter().rposition(|byte| *byte != 0)? as u64 + 1;
    Some((name, chance.u64(0..used * 8)))
}

/// Gives the empty disk the identity of the old one, and a log of the same length. No operator
/// should do this.
fn forge_identity(machine: &mut Machine) {
    let Some((old, id)) = &machine.put_aside else { return };
    let Some(identity) = old.contents("identity") else { return };
    // This first start creates the other files. It cannot fail, because the disk is empty and has
    // no faults.
    let _ = Identity::claim(&*machine.disk.mount(), *id, BootId([0; 16]));
    let _ = machine.disk.overwrite("identity", &identity);
    if let Ok(groups) = old_copy::groups(old, *id) {
        old_copy::grow_to(&machine.disk, *id, groups);
    }
}
