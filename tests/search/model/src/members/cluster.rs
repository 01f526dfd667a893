//! A state of the model, its steps, and its key.

use std::sync::LazyLock;

use stateright::Property;

use crate::coverage::CoverageSet;
use crate::members::config::Config;
use crate::members::disks::{Disk, DiskCopy};
use crate::model::{KeyedState, ModelState, ProtocolModel};

/// The largest number of nodes in a configuration.
pub(crate) const NODES: usize = 5;

/// A set of nodes: one bit for each node id.
pub(crate) type NodeSet = u8;

/// The voters that the log lists. `old` and `new` differ only during joint consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Voters {
    pub(crate) old: NodeSet,
    pub(crate) new: NodeSet,
}

/// A log entry. Entries with the same term and index are the same entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) term: u8,
    /// `None` if the entry does not change the members.
    pub(crate) voters: Option<Voters>,
}

/// A node, or a node id that is not in use yet.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) disk: Disk,
    /// Whether this node is the leader of its persisted term. It may have been deposed without
    /// knowing it.
    pub(crate) leads: bool,
    /// As leader: how many entries each node has acknowledged.
    pub(crate) acks: [u8; NODES],
}

/// A violation of a property.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Violation {
    TwoLeaders = 1,
    CommittedLost = 2,
    NoMajority = 4,
    OriginalRefused = 8,
}

/// A state of the model.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    /// The index is the node id.
    pub(crate) nodes: Vec<Node>,
    /// The nodes whose disks were wiped.
    pub(crate) emptied: NodeSet,
    pub(crate) copy: Option<DiskCopy>,
    /// Every entry that was ever committed. This is ghost state, which no node can read.
    pub(crate) committed: Vec<Entry>,
    /// One bit for each term that had a leader.
    pub(crate) led: u8,
    pub(crate) violations: u8,
    /// The events of the step that led to this state. Not part of the state.
    pub(crate) coverage: CoverageSet,
}

/// A step. Nodes are named by their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The voters elect the candidate. If `voters` is empty, the election fails.
    Elect { candidate: usize, voters: NodeSet },
    /// The leader sends the first entry that the follower lacks, and gets a response.
    Append { leader: usize, follower: usize },
    /// The leader proposes the next step of a membership change towards these voters.
    Change { leader: usize, voters: NodeSet },
    /// The node whose disk was copied restarts.
    Restart { node: usize },
    /// A disk is copied while its node runs.
    Copy { node: usize },
    /// The disk is restored from its copy.
    Restore { node: usize },
    /// A disk is wiped.
    Empty { node: usize },
}

impl ModelState for Cluster {
    type Config = Config;
    type Action = Action;

    fn initial(config: &Config) -> Vec<Self> {
        let initial_members: NodeSet = (1 << config.initial_members) - 1;
        let voters = Some(Voters { old: initial_members, new: initial_members });
        let committed = vec![Entry { term: 0, voters }];
        let node = |id: usize| {
            let log = if id < config.initial_members { committed.clone() } else { Vec::new() };
            Node { disk: Disk { log, ..Disk::default() }, leads: false, acks: [0; NODES] }
        };
        vec![Self {
            nodes: (0..config.nodes).map(node).collect(),
            emptied: 0,
            copy: None,
            committed,
            led: 0,
            violations: 0,
            coverage: CoverageSet::default(),
        }]
    }

    fn actions(&self, config: &Config, actions: &mut Vec<Action>) {
        for node in (0..self.nodes.len()).filter(|node| !self.is_gone(config, *node)) {
            self.elections(config, node, actions);
            if self.nodes[node].leads {
                self.appends(config, node, actions);
                self.changes(config, node, actions);
            }
            self.disk_actions(config, node, actions);
        }
    }

    fn after(&self, config: &Config, action: Action) -> Self {
        let mut next = Self { coverage: CoverageSet::default(), ..self.clone() };
        match action {
            Action::Elect { candidate, voters: 0 } => next.record_refusals(config, candidate),
            Action::Elect { candidate, voters } => next.elect(config, candidate, voters),
            Action::Append { leader, follower } => next.append(config, leader, follower),
            Action::Change { leader, voters } => next.change(config, leader, voters),
            Action::Restart { node } => next.restart(node),
            Action::Copy { node } => next.copy(node),
            Action::Restore { node } => next.restore(node),
            Action::Empty { node } => next.empty(node),
        }
        next
    }

    fn coverage(&self) -> CoverageSet {
        self.coverage
    }

    /// Symmetry reduction: permuting the node ids gives the same key.
    fn key(&self, _: &Config) -> Box<[u8]> {
        let ranks: Vec<_> = self.nodes.iter().map(Node::rank).collect();
        let orders = ORDERS[self.nodes.len()].iter();
        let sorted = orders.filter(|order| order.is_sorted_by_key(|id| ranks[*id]));
        let keys = sorted.map(|order| self.key_in_order(order));
        keys.min().expect("one order is sorted").into_boxed_slice()
    }

    fn properties() -> Vec<Property<ProtocolModel<Self>>> {
        fn lacks(cluster: &KeyedState<Cluster>, violation: Violation) -> bool {
            cluster.violations & violation as u8 == 0
        }
        vec![
            Property::always("R1 one leader in each term", |_, c| lacks(c, Violation::TwoLeaders)),
            Property::always("R2 committed entries are never lost", |_, c| {
                lacks(c, Violation::CommittedLost)
            }),
            Property::always("R3 majorities decide", |_, c| lacks(c, Violation::NoMajority)),
            Property::always("R4 only old copies are refused", |_, c| {
                lacks(c, Violation::OriginalRefused)
            }),
        ]
    }

    fn describe_action(&self, action: Action) -> String {
        self.format_action(action)
    }

    fn describe(&self) -> String {
        self.to_string()
    }
}

/// All permutations of the node ids, indexed by cluster size.
static ORDERS: LazyLock<[Vec<Vec<usize>>; NODES + 1]> = LazyLock::new(|| {
    std::array::from_fn(|nodes| {
        let mut orders = vec![Vec::new()];
        for id in 0..nodes {
            let insert =
                |order: &Vec<usize>, place| [&order[..place], &[id], &order[place..]].concat();
            let longer = orders.iter().flat_map(|order| (0..=id).map(move |at| insert(order, at)));
            orders = longer.collect();
        }
        orders
    })
});

impl Node {
    /// A sort key that does not depend on the node id. It cuts the number of permutations to try.
    fn rank(&self) -> (u8, usize, u8, bool) {
        let Disk { term, log, .. } = &self.disk;
        (*term, log.len(), log.last().map_or(0, |entry| entry.term), self.leads)
    }
}

impl Cluster {
    fn key_in_order(&self, order: &[usize]) -> Vec<u8> {
        let renamed = |nodes: NodeSet| {
            let places = order.iter().enumerate();
            places.fold(0, |renamed, (place, id)| renamed | (nodes >> id & 1) << place)
        };
        let mut key = Vec::with_capacity(96);
        let write_log = |key: &mut Vec<u8>, log: &[Entry]| {
            key.push(log.len() as u8);
            for entry in log {
                let voters = entry.voters.map_or([0; 2], |v| [renamed(v.old), renamed(v.new)]);
                key.extend([entry.term, voters[0], voters[1]]);
            }
        };
        for id in order {
            let Node { disk, leads, acks } = &self.nodes[*id];
            key.extend([disk.term, u8::from(*leads)]);
            write_log(&mut key, &disk.log);
            if *leads {
                // Acknowledgements of committed entries no longer matter.
                let committed = common_prefix_len(&disk.log, &self.committed);
                key.extend(order.iter().map(|id| acks[*id].max(committed)));
            }
            key.push(u8::from(disk.last_report.is_some()));
            disk.last_report.iter().for_each(|last_report| last_report.write(&mut key));
        }
        write_log(&mut key, &self.committed);
        if let Some(DiskCopy { node, disk, report, is_restored }) = &self.copy {
            key.extend([renamed(1 << node), u8::from(*is_restored), disk.term]);
            write_log(&mut key, &disk.log);
            report.write(&mut key);
        }
        key.extend([renamed(self.emptied), self.led, self.violations]);
        key
    }
}

/// The number of entries before the first difference.
pub(crate) fn common_prefix_len(one: &[Entry], other: &[Entry]) -> u8 {
    one.iter().zip(other).take_while(|(one, other)| one == other).count() as u8
}
