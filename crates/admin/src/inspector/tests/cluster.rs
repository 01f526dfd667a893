//! A model of a cluster and its stores: its true state, and what each server reports about it.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_api::duration_from_ms;
use leasehold_api::pb::admin::v1::PingResponse;
use leasehold_api::pb::{lease::v1 as lease, store::v1 as store};
use leasehold_types::StoreRefusal;

use super::servers::{Failure, FakeServer};

pub(super) const LAST_TOKEN: u64 = 100;

/// A node id. Its last digit is the index of its machine.
pub(super) type Id = u64;
pub(super) type Ids = BTreeSet<Id>;

pub(super) fn machine_of(id: Id) -> usize {
    id as usize % 10
}

pub(super) fn address(machine: usize) -> String {
    format!("host-{machine}:1")
}

/// The numbers are indexes of machines or stores. An impossible event has no effect.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Stop(usize),
    /// A firewall blocks the inspector, but not the other nodes.
    Hide(usize),
    SetDisk(usize, Disk),
    /// The machine restarts as a new node, with an empty disk.
    Wipe(usize),
    /// Breaks the calls from the first machine to the second.
    Break(usize, usize, Loss),
    /// Breaks all calls to the machine.
    Isolate(usize),
    /// Ends all faults of the machine and its links.
    Repair(usize),
    /// Adds a node that has an empty disk.
    AddLearner,
    /// Promotes the learners, and removes the wiped voters. The machines below `crashes` stop
    /// during joint consensus.
    Promote {
        crashes: usize,
    },
    Remove(usize),
    SetStore(usize, Store),
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Disk {
    #[default]
    Good,
    Hanging,
    OldCopy,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Loss {
    AllMessages,
    LargeMessages,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Store {
    Good,
    Stopped,
    Full,
    Unbound,
    Restoring,
    OfOtherCluster,
    Ahead,
}

/// The replicated state. A node that does not follow the leader keeps a stale copy.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct View {
    pub(super) members: Ids,
    /// One set, or two during joint consensus.
    pub(super) voter_sets: Vec<Ids>,
    pub(super) leader: Option<Id>,
    /// Grows with each change, so it also serves as the log index.
    pub(super) term: u64,
}

impl View {
    pub(super) fn voters(&self) -> Ids {
        self.voter_sets.iter().flatten().copied().collect()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Machine {
    pub(super) id: Id,
    pub(super) is_stopped: bool,
    pub(super) is_hidden: bool,
    pub(super) knows_its_removal: bool,
    pub(super) disk: Disk,
    pub(super) view: View,
}

impl Machine {
    pub(super) fn responds(&self) -> bool {
        !self.is_stopped && !self.is_hidden
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Cluster {
    pub(super) machines: Vec<Machine>,
    pub(super) stores: Vec<Store>,
    pub(super) view: View,
    losses: BTreeMap<(usize, usize), Loss>,
}

impl Cluster {
    /// A cluster without faults. The machines beyond `voters` have empty disks.
    pub(super) fn new(voters: usize, machines: usize, stores: usize) -> Self {
        let members = Ids::from_iter((10..).take(voters));
        let mut cluster = Self {
            machines: (10..)
                .take(machines)
                .map(|id| Machine { id, ..Machine::default() })
                .collect(),
            stores: vec![Store::Good; stores],
            view: View { voter_sets: vec![members.clone()], members, ..View::default() },
            losses: BTreeMap::new(),
        };
        cluster.elect_and_replicate();
        cluster
    }

    pub(super) fn apply(&mut self, event: Event) {
        match event {
            Event::Stop(at) => self.machines[at].is_stopped = true,
            Event::Hide(at) => self.machines[at].is_hidden = true,
            Event::SetDisk(at, disk) => self.machines[at].disk = disk,
            Event::Wipe(at) => {
                self.machines[at] = Machine { id: self.machines[at].id + 10, ..Machine::default() };
            }
            Event::Break(from, to, loss) => _ = self.losses.insert((from, to), loss),
            Event::Isolate(at) => {
                self.losses
                    .extend((0..self.machines.len()).map(|from| ((from, at), Loss::AllMessages)));
            }
            Event::Repair(at) => {
                let machine = &mut self.machines[at];
                (machine.is_stopped, machine.is_hidden, machine.disk) = (false, false, Disk::Good);
                self.losses.retain(|&(from, to), _| from != at && to != at);
            }
            Event::SetStore(at, new) => {
                self.stores.iter_mut().skip(at).take(1).for_each(|it| *it = new)
            }
            _ if self.view.leader.is_none() => {}
            Event::AddLearner => {
                let is_empty = |it: &&mut Machine| !it.is_stopped && it.view.members.is_empty();
                if let Some(new) = self.machines.iter_mut().find(is_empty) {
                    self.view.members.insert(new.id);
                    new.view = View { term: 0, ..self.view.clone() };
                }
            }
            Event::Promote { crashes } => {
                let present = Ids::from_iter(self.machines.iter().map(|it| it.id));
                self.view.voter_sets.push(&self.view.members & &present);
                self.replicate();
                self.machines[..crashes].iter_mut().for_each(|it| it.is_stopped = true);
            }
            Event::Remove(at) if self.view.leader == Some(self.machines[at].id) => {}
            Event::Remove(at) => {
                let id = self.machines[at].id;
                self.machines[at].knows_its_removal |= self.follows(id);
                self.view.members.remove(&id);
                self.view.voter_sets[0].remove(&id);
                self.replicate();
            }
        }
        // Nothing can test large messages from a hidden node, so the model omits that fault.
        self.losses.retain(|&(from, to), loss| {
            from != to && (*loss == Loss::AllMessages || !self.machines[from].is_hidden)
        });
        self.elect_and_replicate();
    }

    fn elect_and_replicate(&mut self) {
        let sound = self.view.voters().into_iter().filter(|id| self.has_disk(*id, Disk::Good));
        let quorum = self.quorums(&sound.collect()).into_iter().next();
        self.view.leader = quorum.and_then(|it| it.last().copied());
        // A leader leaves joint consensus by itself, so that state lasts only during an outage.
        if self.view.leader.is_some() && self.view.voter_sets.len() == 2 {
            self.view.voter_sets.remove(0);
            self.view.members = self.view.voters();
        }
        self.replicate();
    }

    fn replicate(&mut self) {
        let Some(leader) = self.view.leader else { return };
        self.view.term += u64::from(self.machines[machine_of(leader)].view != self.view);
        for &id in &self.view.members {
            if self.follows(id) {
                self.machines[machine_of(id)].view = self.view.clone();
            }
        }
    }

    /// The subsets of `nodes` that can serve by invariant L10: majorities without a broken link.
    pub(super) fn quorums(&self, nodes: &Ids) -> Vec<Ids> {
        let mut sets = subsets(nodes);
        sets.retain(|set| {
            self.view.voter_sets.iter().all(|all| all.intersection(set).count() * 2 > all.len())
                && !self.has_broken_link(set)
        });
        sets
    }

    pub(super) fn has_broken_link(&self, nodes: &Ids) -> bool {
        let has = |at| nodes.iter().any(|id| machine_of(*id) == at);
        self.losses.keys().any(|&(from, to)| has(from) && has(to))
    }

    /// The machine of this node, if the node is running.
    pub(super) fn running(&self, id: Id) -> Option<&Machine> {
        Some(&self.machines[machine_of(id)]).filter(|it| it.id == id && !it.is_stopped)
    }

    pub(super) fn has_disk(&self, id: Id, disk: Disk) -> bool {
        self.running(id).is_some_and(|it| it.disk == disk)
    }

    /// Whether a commit through this node succeeds.
    pub(super) fn follows(&self, id: Id) -> bool {
        self.view.members.contains(&id)
            && self.has_disk(id, Disk::Good)
            && self.view.leader.is_some_and(|leader| !self.has_broken_link(&[leader, id].into()))
    }

    /// Whether a small message gets a response.
    pub(super) fn reaches(&self, from: Id, to: Id) -> bool {
        self.view.members.contains(&from)
            && !self.has_disk(from, Disk::OldCopy)
            && self.running(to).is_some()
            && self.losses.get(&(machine_of(from), machine_of(to))) != Some(&Loss::AllMessages)
    }

    /// The nodes, and then the stores.
    pub(super) fn servers(&self) -> Vec<FakeServer> {
        let stores = self.stores.iter().enumerate().map(|(at, state)| fake_store(at, *state));
        self.machines.iter().map(|it| self.fake_node(it)).chain(stores).collect()
    }

    fn fake_node(&self, machine: &Machine) -> FakeServer {
        let (id, view, voters) = (machine.id, &machine.view, machine.view.voters());
        let name = |id| format!("node-{}", machine_of(id));
        let member = |&node_id: &Id| lease::Member {
            node_id,
            name: name(node_id),
            client_address: address(machine_of(node_id)),
            peer_address: String::new(),
            is_voter: voters.contains(&node_id),
        };
        let mut server = FakeServer::new(address(machine_of(id)));
        server.failure = machine.is_stopped.then_some(Failure::Refused);
        server.failure = machine.is_hidden.then_some(Failure::Timeout).or(server.failure);
        server.failing_commits = if self.follows(id) { 0 } else { u32::MAX };
        let others = view.members.iter().filter(|to| **to != id);
        server.pings = others.map(|&to| (to, self.ping(id, to))).collect();
        let probed = server.pings.iter().filter(|(_, ping)| ping.answered && !ping.has_old_disk);
        server.diagnosis.election_min_us = 300_000;
        server.diagnosis.node = Some(lease::StatusResponse {
            cluster_id: if view.members.is_empty() { "" } else { "own" }.into(),
            node_id: id,
            name: name(id),
            members: view.members.iter().map(member).collect(),
            // A deposed leader has not noticed it yet.
            leader_id: view.leader.filter(|it| *it == id || self.follows(id)).unwrap_or(0),
            term: view.term,
            applied_index: view.term * 100,
            revision: 1,
            last_token: if self.follows(id) { LAST_TOKEN } else { 1 },
            sync_duration: Some(duration_from_ms(self.sync_ms(id))),
            round_trips: probed.map(|(to, _)| (*to, duration_from_ms(1))).collect(),
            ..Default::default()
        });
        if machine.knows_its_removal {
            server.node().set_role(lease::NodeRole::Removed);
        }
        server
    }

    fn sync_ms(&self, id: Id) -> u64 {
        if self.has_disk(id, Disk::Hanging) { 5_000 } else { 0 }
    }

    fn ping(&self, from: Id, to: Id) -> PingResponse {
        let failed = PingResponse { error: "failed".into(), ..Default::default() };
        if !self.reaches(from, to) {
            return failed;
        } else if self.has_disk(to, Disk::OldCopy) {
            return PingResponse { answered: true, has_old_disk: true, ..failed };
        }
        let is_lossy = self.losses.contains_key(&(machine_of(from), machine_of(to)));
        let unreachable = self.view.members.iter().filter(|id| !self.reaches(to, **id));
        PingResponse {
            answered: true,
            error: if is_lossy { failed.error } else { String::new() },
            has_old_disk: false,
            unreachable_node_ids: unreachable.copied().collect(),
            sync_duration: Some(duration_from_ms(self.sync_ms(to))),
        }
    }
}

fn fake_store(at: usize, state: Store) -> FakeServer {
    let mut server = FakeServer::new(format!("store-{at}:1"));
    let status = server.store.insert(store::StatusResponse::default());
    (status.cluster_id, status.highest_token) = ("own".into(), LAST_TOKEN);
    match state {
        Store::Good => {}
        Store::Stopped => server.failure = Some(Failure::Refused),
        Store::Full => server.diagnosis.unready = "the disk is full".into(),
        Store::Unbound | Store::Restoring => {
            status.is_restore_unfinished = state == Store::Restoring;
            status.cluster_id.clear();
            server.diagnosis.unready = StoreRefusal::Unbound.to_string();
        }
        Store::OfOtherCluster => status.cluster_id = "other".into(),
        Store::Ahead => status.highest_token += 1,
    }
    server
}

pub(super) fn subsets(all: &Ids) -> Vec<Ids> {
    let mut sets = vec![Ids::new()];
    for &id in all {
        let mut larger = sets.clone();
        larger.iter_mut().for_each(|set| _ = set.insert(id));
        sets.extend(larger);
    }
    sets
}
