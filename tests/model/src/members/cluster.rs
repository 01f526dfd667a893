//! A state of the model, its steps, and its key.

use std::sync::LazyLock;

use stateright::Property;

use crate::happening::Happenings;
use crate::members::config::Config;
use crate::members::disks::{Disk, DiskCopy};
use crate::model::{Keyed, ProtocolModel, Searchable};

/// The largest number of nodes in a configuration.
pub(crate) const NODES: usize = 5;

/// A set of nodes: one bit for each node id.
pub(crate) type Nodes = u8;

/// The voters that the log lists. `old` and `new` differ only within a joint change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Voters {
    pub(crate) old: Nodes,
    pub(crate) new: Nodes,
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
    /// Whether this node leads in the term of its disk. It may have been replaced without knowing
    /// it.
    pub(crate) leads: bool,
    /// As leader: how many entries each node has acknowledged.
    pub(crate) acks: [u8; NODES],
}

/// A violation of a property.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Flaw {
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
    /// The nodes whose disks were emptied.
    pub(crate) emptied: Nodes,
    pub(crate) copy: Option<DiskCopy>,
    /// Every entry that was ever committed. No node can read this.
    pub(crate) committed: Vec<Entry>,
    /// One bit for each term that had a leader.
    pub(crate) led: u8,
    pub(crate) flaws: u8,
    /// The events of the step that led to this state. Not part of the state.
    pub(crate) happened: Happenings,
}

/// A step. Nodes are named by their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The voters elect the candidate. Without voters, it asks all nodes in vain.
    Elect { candidate: usize, voters: Nodes },
    /// The leader sends the first entry that the follower lacks, and gets an answer.
    Append { leader: usize, follower: usize },
    /// The leader proposes the next membership on the way to these voters.
    Change { leader: usize, voters: Nodes },
    /// The node of the copied disk restarts.
    Restart { node: usize },
    /// A disk is copied while its node runs.
    Copy { node: usize },
    /// The copy takes the place of the disk that it was made from.
    PutBack { node: usize },
    /// A disk loses everything.
    Empty { node: usize },
}

impl Searchable for Cluster {
    type Config = Config;
    type Action = Action;

    fn initial(config: &Config) -> Vec<Self> {
        let initial_members: Nodes = (1 << config.initial_members) - 1;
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
            flaws: 0,
            happened: Happenings::default(),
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
        let mut next = Self { happened: Happenings::default(), ..self.clone() };
        match action {
            Action::Elect { candidate, voters: 0 } => next.note_refusals(config, candidate),
            Action::Elect { candidate, voters } => next.elect(config, candidate, voters),
            Action::Append { leader, follower } => next.append(config, leader, follower),
            Action::Change { leader, voters } => next.change(config, leader, voters),
            Action::Restart { node } => next.restart(node),
            Action::Copy { node } => next.copy(node),
            Action::PutBack { node } => next.put_back(node),
            Action::Empty { node } => next.empty(node),
        }
        next
    }

    fn happened(&self) -> Happenings {
        self.happened
    }

    /// Nodes differ only in their state, so a permutation of the node ids gives the same key.
    fn key(&self, _: &Config) -> Box<[u8]> {
        let ranks: Vec<_> = self.nodes.iter().map(Node::rank).collect();
        let orders = ORDERS[self.nodes.len()].iter();
        let sorted = orders.filter(|order| order.is_sorted_by_key(|id| ranks[*id]));
        let keys = sorted.map(|order| self.key_in_order(order));
        keys.min().expect("one order is sorted").into_boxed_slice()
    }

    fn properties() -> Vec<Property<ProtocolModel<Self>>> {
        fn lacks(cluster: &Keyed<Cluster>, flaw: Flaw) -> bool {
            cluster.flaws & flaw as u8 == 0
        }
        vec![
            Property::always("R1 one leader in each term", |_, c| lacks(c, Flaw::TwoLeaders)),
            Property::always("R2 committed entries stay", |_, c| lacks(c, Flaw::CommittedLost)),
            Property::always("R3 majorities decide", |_, c| lacks(c, Flaw::NoMajority)),
            Property::always("R4 only old copies are refused", |_, c| {
                lacks(c, Flaw::OriginalRefused)
            }),
        ]
    }

    fn describe_action(&self, action: Action) -> String {
        self.action_in_words(action)
    }

    fn describe(&self) -> String {
        self.to_string()
    }
}

/// All orders of the ids of this many nodes.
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
    /// Orders most nodes without their ids, so that the key need not try all orders.
    fn rank(&self) -> (u8, usize, u8, bool) {
        let Disk { term, log, .. } = &self.disk;
        (*term, log.len(), log.last().map_or(0, |entry| entry.term), self.leads)
    }
}

impl Cluster {
    fn key_in_order(&self, order: &[usize]) -> Vec<u8> {
        let renamed = |nodes: Nodes| {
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
                // Acknowledgements of committed entries decide nothing any more.
                let committed = common(&disk.log, &self.committed);
                key.extend(order.iter().map(|id| acks[*id].max(committed)));
            }
            key.push(u8::from(disk.heard.is_some()));
            disk.heard.iter().for_each(|heard| heard.write(&mut key));
        }
        write_log(&mut key, &self.committed);
        if let Some(DiskCopy { node, disk, report, is_back }) = &self.copy {
            key.extend([renamed(1 << node), u8::from(*is_back), disk.term]);
            write_log(&mut key, &disk.log);
            report.write(&mut key);
        }
        key.extend([renamed(self.emptied), self.led, self.flaws]);
        key
    }
}

/// The number of entries before the first difference.
pub(crate) fn common(one: &[Entry], other: &[Entry]) -> u8 {
    one.iter().zip(other).take_while(|(one, other)| one == other).count() as u8
}
