//! The operator of a simulated cluster. It replaces machines that have lost data, adds machines and
//! removes them.
//!
//! The operator makes one change at a time, and retries until it is done, while faults continue. In
//! some runs, the leader replaces wiped nodes automatically, and the operator only waits.
//!
//! Sometimes the operator abandons a change that adds machines, and removes them again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{Member, MembersChange, Role};
use leasehold_types::NodeId;

use super::event::SimEvent;
use super::log_on_disk::{self, DurableEntry};
use super::members::{disk_id, initial_members, member};
use super::plan::Plan;
use super::process;
use super::random;
use super::world::{Action, World};

/// Number of machines that a cluster gains or loses in one change.
pub(crate) const SPARES: u64 = 2;

pub(crate) struct Operator {
    rng: fastrand::Rng,
    /// The voters before the pending change.
    voters: BTreeSet<NodeId>,
    /// The pending change, which the operator retries until it is done.
    change: Option<MembershipChange>,
    /// The target voters of the last change, if the operator abandoned it.
    abandoned: Option<BTreeSet<NodeId>>,
    /// Number of membership changes started so far.
    begun: u64,
    /// Nodes that were removed. Their disks are useless.
    removed: BTreeSet<NodeId>,
}

#[derive(Clone, Debug)]
struct MembershipChange {
    add: BTreeMap<u64, Member>,
    remove: BTreeSet<NodeId>,
    /// The voters after the change.
    after: BTreeSet<NodeId>,
}

impl Operator {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            rng: random::stream(plan.seed, "operator"),
            voters: initial_members(plan.initial_members).iter().map(Member::node_id).collect(),
            change: None,
            abandoned: None,
            begun: 0,
            removed: BTreeSet::new(),
        }
    }

    fn adds(&self, machine: u64) -> bool {
        self.change.as_ref().is_some_and(|change| change.add.contains_key(&machine))
    }

    fn ms(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.u64(range))
    }
}

impl World {
    /// Begins a change if one is due, and requests the next step of it.
    pub(crate) fn operate(&mut self) {
        let pause = self.operator.ms(50..1_000);
        self.schedule_in(pause, Action::Operate);
        if self.leaderships() == 0 {
            return;
        }
        let reversal = self.reversal();
        if self.operator.change.is_none() || reversal.is_some() {
            self.operator.change =
                reversal.or_else(|| self.replacement()).or_else(|| self.resize());
            if let Some(change) = self.operator.change.clone() {
                self.operator.begun += 1;
                let leave = self
                    .machines
                    .iter()
                    .filter(|(_, machine)| change.remove.contains(&machine.disk_id.node_id()));
                for (id, _) in leave {
                    self.reporter.emit(SimEvent::RemovalStarted { node: *id });
                }
            }
        }
        self.request_change();
    }

    /// Replaces a machine's former node by the one on its new disk.
    fn replacement(&self) -> Option<MembershipChange> {
        let lost = |(id, machine): (&u64, &super::world::Machine)| {
            Some((*id, machine.replaces?, member(*id, machine.disk_id)))
        };
        let (id, old, new) = self.machines.iter().find_map(lost)?;
        Some(self.plan_change(BTreeMap::from([(id, new)]), BTreeSet::from([old])))
    }

    /// Adds all spare machines, or removes `SPARES` members.
    fn resize(&mut self) -> Option<MembershipChange> {
        let is_time =
            self.plan.resizes && !self.faults_are_over() && self.operator.rng.u8(0..8) == 0;
        if !is_time || self.machines.values().any(|machine| machine.is_excluded && !machine.spare) {
            return None;
        }
        let (spares, members): (Vec<_>, Vec<_>) =
            self.machines.iter().partition(|(_, machine)| machine.spare);
        if spares.is_empty() {
            let mut leave: Vec<NodeId> =
                members.iter().map(|(_, machine)| machine.disk_id.node_id()).collect();
            self.operator.rng.shuffle(&mut leave);
            let leave = leave.into_iter().take(SPARES as usize).collect();
            return Some(self.plan_change(BTreeMap::new(), leave));
        }
        let is_empty = |(_, machine): &(&u64, &super::world::Machine)| {
            !self.operator.removed.contains(&machine.disk_id.node_id())
        };
        let join =
            |(id, machine): &(&u64, &super::world::Machine)| (**id, member(**id, machine.disk_id));
        spares
            .iter()
            .all(is_empty)
            .then(|| self.plan_change(spares.iter().map(join).collect(), BTreeSet::new()))
    }

    /// Occasionally reverts a pending change that adds machines, however far it has progressed.
    fn reversal(&mut self) -> Option<MembershipChange> {
        let change = self.operator.change.as_ref().filter(|change| change.remove.is_empty())?;
        if self.operator.rng.u8(0..12) > 0 {
            return None;
        }
        let added = change.add.values().map(Member::node_id).collect();
        self.operator.abandoned = Some(change.after.clone());
        self.stats.count("membership changes abandoned");
        Some(self.plan_change(BTreeMap::new(), added))
    }

    fn plan_change(
        &self,
        add: BTreeMap<u64, Member>,
        remove: BTreeSet<NodeId>,
    ) -> MembershipChange {
        let mut after = self.operator.voters.clone();
        after.extend(add.values().map(Member::node_id));
        after.retain(|id| !remove.contains(id));
        MembershipChange { add, remove, after }
    }

    /// Asks the leader for the next step of the change. Sometimes asks another node instead, which
    /// refuses.
    fn request_change(&mut self) {
        let Some(change) = self.operator.change.clone() else { return };
        let running = self.machines.values().filter_map(|machine| {
            let node = machine.node.clone()?;
            Some((machine.pid?, node))
        });
        let running: Vec<_> = running.collect();
        let leader = running.iter().find(|(_, node)| node.status().role == Role::Leader);
        let any = self.operator.rng.choice(&running);
        let wrong = self.operator.rng.u8(0..8) == 0;
        let asked = if wrong { any } else { leader.or(any) };
        let Some((pid, node)) = asked.cloned() else { return };
        let (number, reporter) = (self.operator.begun, self.reporter.clone());
        let is_replacement = !change.add.is_empty() && !change.remove.is_empty();
        if is_replacement && !self.plan.timing.replace_emptied_after.is_zero() {
            // The leader replaces the node automatically.
            let status = node.status();
            let done = status.role == Role::Leader
                && status.voters == change.after
                && status.members.len() == status.voters.len();
            let answer = String::new();
            reporter.emit(SimEvent::ChangeAnswered { change: number, done, answer });
            return;
        }
        process::spawn_in(pid, async move {
            let add = change.add.into_values().collect();
            let answer = node.change_members(add, &change.remove).await;
            let done = answer == Ok(MembersChange::Done);
            let answer = answer.map_or_else(|problem| problem.to_string(), |_| String::new());
            reporter.emit(SimEvent::ChangeAnswered { change: number, done, answer });
        });
    }

    /// Records a completed change. Removed machines become spares, and get an empty disk later.
    pub(crate) fn members_changed(&mut self, number: u64) {
        if number != self.operator.begun {
            return;
        }
        let Some(change) = self.operator.change.take() else { return };
        self.operator.abandoned = None;
        self.stats.count("membership changes");
        self.operator.voters = change.after;
        self.operator.removed.extend(&change.remove);
        let mut emptied = Vec::new();
        for (id, machine) in &mut self.machines {
            if change.add.contains_key(id) {
                let replaced = machine.replaces.take().is_some();
                (machine.is_excluded, machine.spare) = (false, false);
                self.stats.count(if replaced { "members replaced" } else { "members added" });
            } else if change.remove.contains(&machine.disk_id.node_id()) {
                // Drop the saved copy, so that healing does not mistake it for the original disk.
                (machine.is_excluded, machine.spare, machine.saved_disk) = (true, true, None);
                self.stats.count("members removed");
                emptied.push(*id);
            }
        }
        for id in emptied {
            let after = self.operator.ms(100..8_000);
            self.schedule_in(after, Action::NewDisk(id));
        }
    }

    /// Whether no membership change is in progress, and none is due.
    pub(crate) fn members_are_settled(&self) -> bool {
        let replaces_later = |due: &Action| matches!(due, Action::Replace(_));
        self.operator.change.is_none()
            && !self.schedule.values().any(replaces_later)
            && self.machines.values().all(|machine| machine.replaces.is_none())
    }

    /// The pending membership change, for failure reports.
    pub(crate) fn pending_change(&self) -> String {
        format!("{:?}", self.operator.change)
    }

    /// Replaces a node that has lost data by one on an empty disk of the same machine.
    pub(crate) fn replace(&mut self, id: u64) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if machine.replaces.is_none() {
            machine.replaces = Some(machine.disk_id.node_id());
            machine.is_excluded = true;
            self.new_disk(id);
        }
    }

    /// Starts the machine again with an empty disk.
    pub(crate) fn new_disk(&mut self, id: u64) {
        self.kill_node(id, false);
        let Some(machine) = self.machines.get_mut(&id) else { return };
        machine.disks += 1;
        machine.disk = FakeDisk::new(self.plan.seed ^ (id << 32) ^ (machine.disks << 48));
        machine.disk_id = disk_id(id, machine.disks);
        (machine.saved_disk, machine.flipped, machine.ran_on_a_copy) = (None, None, false);
        self.reporter.emit(SimEvent::NewDisk { node: id });
        self.schedule_in(Duration::from_millis(100), Action::StartNode(id));
    }

    /// The durable entry of each voter at a log index. During a membership change, there is one
    /// list per voter set.
    pub(crate) fn logs_of_voters(&self, index: u64) -> Vec<Vec<(u64, DurableEntry)>> {
        let durable_entry = |node_id: &NodeId| {
            let mut machines = self.machines.iter();
            let found = machines.find(|(_, machine)| machine.disk_id.node_id() == *node_id);
            let found =
                found.filter(|(id, machine)| !machine.is_excluded || self.operator.adds(**id));
            let durable_entry = found.map_or(DurableEntry::Unchecked, |(_, machine)| {
                log_on_disk::durable_entry(&machine.disk, machine.disk_id, index)
                    .unwrap_or(DurableEntry::Nothing)
            });
            (node_id.0, durable_entry)
        };
        let after = self.operator.change.as_ref().map(|change| &change.after);
        let configs = [Some(&self.operator.voters), after, self.operator.abandoned.as_ref()];
        let configs = configs.into_iter().flatten();
        configs.map(|voters| voters.iter().map(durable_entry).collect()).collect()
    }
}
