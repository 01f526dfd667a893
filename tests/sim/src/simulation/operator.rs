//! The operator of a simulated cluster. It replaces machines that have lost data, adds machines and
//! removes them.
//!
//! The operator makes one change at a time, and repeats the request until the change is done.
//! Meanwhile the faults go on. In some runs, the leader replaces such machines by itself, and the
//! operator only waits for this.
//!
//! Sometimes the operator changes its mind while it adds machines, and removes them again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{Member, MembersChange, Role};
use leasehold_types::NodeId;

use super::log_on_disk::{self, Kept};
use super::members::{disk_id, initial_members, member};
use super::plan::Plan;
use super::process;
use super::random;
use super::seen::Seen;
use super::world::{Due, World};

/// Number of machines that a cluster gains or loses in one change.
pub(crate) const SPARES: u64 = 2;

pub(crate) struct Operator {
    chance: fastrand::Rng,
    /// The voters, without the current change.
    voters: BTreeSet<NodeId>,
    /// The change that the operator repeats until it is done.
    change: Option<Wish>,
    /// The voters that the last change aimed at, if the operator gave it up.
    given_up: Option<BTreeSet<NodeId>>,
    /// Number of changes that were begun.
    begun: u64,
    /// Nodes that were removed. Their disks are useless.
    removed: BTreeSet<NodeId>,
}

#[derive(Clone, Debug)]
struct Wish {
    add: BTreeMap<u64, Member>,
    remove: BTreeSet<NodeId>,
    /// The voters after the change.
    after: BTreeSet<NodeId>,
}

impl Operator {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            chance: random::stream(plan.seed, "operator"),
            voters: initial_members(plan.initial_members).iter().map(Member::node_id).collect(),
            change: None,
            given_up: None,
            begun: 0,
            removed: BTreeSet::new(),
        }
    }

    fn adds(&self, machine: u64) -> bool {
        self.change.as_ref().is_some_and(|change| change.add.contains_key(&machine))
    }

    fn ms(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.chance.u64(range))
    }
}

impl World {
    /// Begins a change if one is due, and requests the next step of it.
    pub(crate) fn operate(&mut self) {
        let pause = self.operator.ms(50..1_000);
        self.later(pause, Due::Operate);
        if self.leaderships() == 0 {
            return;
        }
        let other_mind = self.other_mind();
        if self.operator.change.is_none() || other_mind.is_some() {
            self.operator.change =
                other_mind.or_else(|| self.replacement()).or_else(|| self.resize());
            if let Some(change) = self.operator.change.clone() {
                self.operator.begun += 1;
                let leave = self
                    .machines
                    .iter()
                    .filter(|(_, machine)| change.remove.contains(&machine.disk_id.node_id()));
                for (id, _) in leave {
                    self.reporter.say(Seen::Leaves { node: *id });
                }
            }
        }
        self.request_change();
    }

    /// Replaces a machine's former node by the one on its new disk.
    fn replacement(&self) -> Option<Wish> {
        let lost = |(id, machine): (&u64, &super::world::Machine)| {
            Some((*id, machine.replaces?, member(*id, machine.disk_id)))
        };
        let (id, old, new) = self.machines.iter().find_map(lost)?;
        Some(self.wish(BTreeMap::from([(id, new)]), BTreeSet::from([old])))
    }

    /// Adds all spare machines, or removes as many members.
    fn resize(&mut self) -> Option<Wish> {
        let is_time =
            self.plan.resizes && !self.faults_are_over() && self.operator.chance.u8(0..8) == 0;
        if !is_time || self.machines.values().any(|machine| machine.out && !machine.spare) {
            return None;
        }
        let (spares, members): (Vec<_>, Vec<_>) =
            self.machines.iter().partition(|(_, machine)| machine.spare);
        if spares.is_empty() {
            let mut leave: Vec<NodeId> =
                members.iter().map(|(_, machine)| machine.disk_id.node_id()).collect();
            self.operator.chance.shuffle(&mut leave);
            let leave = leave.into_iter().take(SPARES as usize).collect();
            return Some(self.wish(BTreeMap::new(), leave));
        }
        let is_empty = |(_, machine): &(&u64, &super::world::Machine)| {
            !self.operator.removed.contains(&machine.disk_id.node_id())
        };
        let join =
            |(id, machine): &(&u64, &super::world::Machine)| (**id, member(**id, machine.disk_id));
        spares
            .iter()
            .all(is_empty)
            .then(|| self.wish(spares.iter().map(join).collect(), BTreeSet::new()))
    }

    /// Takes back a change that adds machines. Nobody knows how many of its steps were taken.
    fn other_mind(&mut self) -> Option<Wish> {
        let change = self.operator.change.as_ref().filter(|change| change.remove.is_empty())?;
        if self.operator.chance.u8(0..12) > 0 {
            return None;
        }
        let added = change.add.values().map(Member::node_id).collect();
        self.operator.given_up = Some(change.after.clone());
        self.figures.count("changes of members given up");
        Some(self.wish(BTreeMap::new(), added))
    }

    fn wish(&self, add: BTreeMap<u64, Member>, remove: BTreeSet<NodeId>) -> Wish {
        let mut after = self.operator.voters.clone();
        after.extend(add.values().map(Member::node_id));
        after.retain(|id| !remove.contains(id));
        Wish { add, remove, after }
    }

    /// Asks the leader for the next step, or sometimes another node, which refuses.
    fn request_change(&mut self) {
        let Some(change) = self.operator.change.clone() else { return };
        let running = self.machines.values().filter_map(|machine| {
            let node = machine.node.clone()?;
            Some((machine.pid?, node))
        });
        let running: Vec<_> = running.collect();
        let leader = running.iter().find(|(_, node)| node.status().role == Role::Leader);
        let any = self.operator.chance.choice(&running);
        let wrong = self.operator.chance.u8(0..8) == 0;
        let asked = if wrong { any } else { leader.or(any) };
        let Some((pid, node)) = asked.cloned() else { return };
        let (number, reporter) = (self.operator.begun, self.reporter.clone());
        let is_replacement = !change.add.is_empty() && !change.remove.is_empty();
        if is_replacement && !self.plan.timing.replace_emptied.is_zero() {
            // The leader does it by itself.
            let status = node.status();
            let done = status.role == Role::Leader
                && status.voters == change.after
                && status.members.len() == status.voters.len();
            let answer = String::new();
            reporter.say(Seen::ChangeAnswered { change: number, done, answer });
            return;
        }
        process::spawn_in(pid, async move {
            let add = change.add.into_values().collect();
            let answer = node.change_members(add, &change.remove).await;
            let done = answer == Ok(MembersChange::Done);
            let answer = answer.map_or_else(|problem| problem.to_string(), |_| String::new());
            reporter.say(Seen::ChangeAnswered { change: number, done, answer });
        });
    }

    /// Takes note of a completed change. Removed machines become spare, and get an empty disk
    /// later.
    pub(crate) fn members_changed(&mut self, number: u64) {
        if number != self.operator.begun {
            return;
        }
        let Some(change) = self.operator.change.take() else { return };
        self.operator.given_up = None;
        self.figures.count("changes of members");
        self.operator.voters = change.after;
        self.operator.removed.extend(&change.remove);
        let mut emptied = Vec::new();
        for (id, machine) in &mut self.machines {
            if change.add.contains_key(id) {
                let replaced = machine.replaces.take().is_some();
                (machine.out, machine.spare) = (false, false);
                self.figures.count(if replaced { "members replaced" } else { "members added" });
            } else if change.remove.contains(&machine.disk_id.node_id()) {
                // The repair must not take an old copy of this disk for the original one.
                (machine.out, machine.spare, machine.put_aside) = (true, true, None);
                self.figures.count("members removed");
                emptied.push(*id);
            }
        }
        for id in emptied {
            let after = self.operator.ms(100..8_000);
            self.later(after, Due::NewDisk(id));
        }
    }

    /// Whether no change is under way, and none is due.
    pub(crate) fn members_are_settled(&self) -> bool {
        let replaces_later = |due: &Due| matches!(due, Due::Replace(_));
        self.operator.change.is_none()
            && !self.agenda.values().any(replaces_later)
            && self.machines.values().all(|machine| machine.replaces.is_none())
    }

    /// The current change, for the report of a failure.
    pub(crate) fn change_under_way(&self) -> String {
        format!("{:?}", self.operator.change)
    }

    /// Replaces a node that has lost data by one on an empty disk of the same machine.
    pub(crate) fn replace(&mut self, id: u64) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if machine.replaces.is_none() {
            machine.replaces = Some(machine.disk_id.node_id());
            machine.out = true;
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
        (machine.put_aside, machine.flipped, machine.ran_on_a_copy) = (None, None, false);
        self.reporter.say(Seen::NewDisk { node: id });
        self.later(Duration::from_millis(100), Due::StartNode(id));
    }

    /// What the disks of the voters durably have at a log index. There are more lists while the
    /// voters change.
    pub(crate) fn logs_of_voters(&self, index: u64) -> Vec<Vec<(u64, Kept)>> {
        let kept = |node_id: &NodeId| {
            let mut machines = self.machines.iter();
            let found = machines.find(|(_, machine)| machine.disk_id.node_id() == *node_id);
            let found = found.filter(|(id, machine)| !machine.out || self.operator.adds(**id));
            let kept = found.map_or(Kept::Unasked, |(_, machine)| {
                log_on_disk::kept(&machine.disk, machine.disk_id, index).unwrap_or(Kept::Nothing)
            });
            (node_id.0, kept)
        };
        let after = self.operator.change.as_ref().map(|change| &change.after);
        let configs = [Some(&self.operator.voters), after, self.operator.given_up.as_ref()];
        let configs = configs.into_iter().flatten();
        configs.map(|voters| voters.iter().map(kept).collect()).collect()
    }
}
