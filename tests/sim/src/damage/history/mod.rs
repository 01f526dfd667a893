//! Runs a script on a cluster and keeps the disks, so that trials can damage them.
//!
//! The script has claims of every kind, changes of leader, restarts, snapshots and purges. So every
//! kind of durable file and record exists. All answers are noted.
//!
//! The script ends at the worst moment: only the leader and one follower know the last answers, and
//! all nodes are killed. If one of these two has silently lost data and the other is down, the data
//! is lost.

mod author;
mod clients;

use std::collections::BTreeMap;

use leasehold_raft::AsyncRuntime;
use leasehold_sim_runtime::SimRuntime;

use super::cluster::disk_id;
use super::image::{FileKind, Image};
use super::notes::Notes;
use crate::simulation::process;
use author::Author;

/// A resource whose lease only the leader and one follower know.
pub(crate) const LAST_GRANTED: &str = "last/held";

/// The disks of a cluster, and what its clients know.
#[derive(Debug)]
pub(crate) struct History {
    /// The disks at the end.
    pub(crate) today: BTreeMap<u64, Image>,
    /// The disk of each node before its last start.
    pub(crate) yesterday: BTreeMap<u64, Image>,
    /// Copies made while the nodes ran. Since then, every node has durably noted that the others
    /// have come further.
    pub(crate) live_copies: BTreeMap<u64, Image>,
    pub(crate) notes: Notes,
    pub(crate) film: Vec<Photograph>,
    pub(crate) leader: u64,
    /// A node that knows everything that the leader knows. In a cluster of one, the leader itself.
    pub(crate) follower: u64,
    pub(crate) leader_changes: u64,
}

/// The disks just before one node changed its own.
#[derive(Debug)]
pub(crate) struct Photograph {
    pub(crate) node: u64,
    /// The next operation.
    pub(crate) operation: String,
    /// The disks if the power of this node fails and the others are killed.
    pub(crate) one: BTreeMap<u64, Image>,
    /// The disks if the power of all nodes fails.
    pub(crate) all: BTreeMap<u64, Image>,
    pub(crate) notes: Notes,
}

impl History {
    /// Runs the script. The disks are kept before every change by the node `photographed`.
    pub(crate) fn live(seed: u64, nodes: u64, photographed: u64) -> Result<Self, String> {
        process::reset(seed);
        SimRuntime::with_seed(seed).block_on(async move {
            let mut author = Author::new(seed, nodes);
            author.photograph(photographed);
            match nodes {
                1 => author.alone().await,
                _ => author.together().await,
            }
        })
    }

    /// What the script failed to produce. Damage to it could not be tested.
    pub(crate) fn lacks(&self) -> Vec<String> {
        let mut lacks = Vec::new();
        for node in [self.leader, self.follower] {
            let image = &self.today[&node];
            let kinds: Vec<_> = image.names().map(|name| (name, image.kind(name))).collect();
            for (name, _) in kinds.iter().filter(|(_, kind)| kind.is_none()) {
                lacks.push(format!("nobody thought of the durable file {name}"));
            }
            for kind in FileKind::AT_REST {
                if !kinds.iter().any(|(_, found)| *found == Some(kind)) {
                    lacks.push(format!("node {node} has no {}", kind.word()));
                }
            }
            let records = image.record_kinds(disk_id(node));
            // Kind 3 is checked below, because only a deposed leader removes entries.
            let wanted: &[u8] = if self.today.len() > 1 { &[1, 2, 4, 5] } else { &[1, 2, 4] };
            match records {
                Err(why) => lacks.push(format!("node {node}: {why}")),
                Ok(found) => lacks.extend(
                    wanted
                        .iter()
                        .filter(|kind| !found.contains(kind))
                        .map(|kind| format!("node {node} has no record of kind {kind}")),
                ),
            }
        }
        let taken_back = |image: (&u64, &Image)| {
            image.1.record_kinds(disk_id(*image.0)).is_ok_and(|kinds| kinds.contains(&3))
        };
        if self.today.len() > 1 && !self.today.iter().any(taken_back) {
            lacks.push("nobody took entries back".to_owned());
        }
        if self.leader_changes < 2 && self.today.len() > 1 {
            lacks.push("the leader hardly changed".to_owned());
        }
        let [held, waiting, ended] = self.notes.counts();
        if held.min(waiting).min(ended) == 0 {
            lacks.push(format!("{held} held, {waiting} waiting, {ended} ended claims"));
        }
        let unfinished = |photograph: &Photograph| {
            let image = &photograph.one[&photograph.node];
            image.names().any(|name| image.kind(name) == Some(FileKind::Temporary))
        };
        if !self.film.iter().any(unfinished) {
            lacks.push("no photograph shows a file that is not whole".to_owned());
        }
        lacks
    }
}
