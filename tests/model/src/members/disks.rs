//! Disks that are copied or emptied, and what the nodes remember of the copied one.
//!
//! [`leasehold_disk::check_start`] decides which copies are refused, as in a running node.

use std::sync::Arc;

use leasehold_disk::{BootId, Past, Start, check_start};
use leasehold_types::NodeId;

use crate::happening::Happening;
use crate::members::cluster::{Action, Cluster, Entry, Flaw};
use crate::members::config::Config;
use crate::mutant::Mutant;

/// What a node keeps when its process ends.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    /// The term of the last vote.
    pub(crate) term: u8,
    pub(crate) log: Vec<Entry>,
    /// What this node has heard of the copied disk since the copy was made. Older reports make no
    /// difference, because the copy has everything that they tell.
    pub(crate) heard: Option<Report>,
}

/// What a node says of its own disk: its latest start and its newest synced group.
///
/// Both count from the moment of the copy. All writes after it are one group, because only their
/// existence matters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    start: Arc<Start>,
    group: u64,
}

/// A copy of a node's disk. There is at most one.
#[derive(Clone, Debug)]
pub(crate) struct DiskCopy {
    pub(crate) node: usize,
    pub(crate) disk: Disk,
    /// What the node says of its disk now.
    pub(crate) report: Report,
    /// Whether the copy has taken the place of the original disk.
    pub(crate) is_back: bool,
}

/// The decision of a node about another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Believed,
    /// The node is on an old copy of its disk.
    Refused,
    /// The node is on an old copy of its disk, and the other one has heard of nothing that the copy
    /// lacks. So it accepts the copy. `crates/disk/src/peers.rs` explains why nodes cannot prevent
    /// this. The model assumes that it does not happen.
    NeverHeard,
}

impl Report {
    /// The report of the run in which the copy is made.
    fn first() -> Self {
        let boot_id = BootId([0; 16]);
        let start = Start { incarnation: 1, boot_id, recovered: 0, past: Past::default() };
        Self { start: Arc::new(start), group: 0 }
    }

    fn started_again(&self, is_copy: bool) -> Self {
        let Start { incarnation, boot_id, recovered, past } = (*self.start).clone();
        let start = Start {
            incarnation: incarnation + 1,
            boot_id: BootId([incarnation as u8 * 2 + u8::from(is_copy); 16]),
            recovered: self.group,
            past: past.and_then(boot_id, recovered),
        };
        Self { start: Arc::new(start), group: self.group }
    }

    pub(crate) fn write(&self, key: &mut Vec<u8>) {
        key.extend([self.start.boot_id.0[0], self.start.recovered as u8, self.group as u8]);
        key.extend(self.start.past.bytes());
    }

    /// Whether a node that has heard this accepts a start of the same disk.
    fn accepts(&self, config: &Config, presented: &Start) -> bool {
        let check = |group, presented: &Start| {
            self.start.as_ref() == presented
                || check_start(NodeId(0), &self.start, group, presented).is_ok()
        };
        match config.mutant {
            Mutant::CopiesBelieved => true,
            Mutant::GroupsIgnored => check(0, presented),
            Mutant::PastIgnored => {
                check(self.group, &Start { past: Past::default(), ..presented.clone() })
            }
            _ => check(self.group, presented),
        }
    }
}

impl Cluster {
    pub(crate) fn judge(&self, config: &Config, node: usize, peer: usize) -> Verdict {
        match &self.copy {
            Some(copy) if copy.is_back && copy.node == peer => match &self.nodes[node].disk.heard {
                None => Verdict::NeverHeard,
                Some(heard) if heard.accepts(config, &copy.report.start) => Verdict::Believed,
                Some(_) => Verdict::Refused,
            },
            _ => Verdict::Believed,
        }
    }

    /// Whether each of two nodes believes that the other one is not on an old copy of its disk.
    pub(crate) fn can_meet(&self, config: &Config, one: usize, other: usize) -> bool {
        [(one, other), (other, one)].into_iter().all(|(node, peer)| {
            match self.judge(config, node, peer) {
                Verdict::Believed => true,
                Verdict::Refused => false,
                Verdict::NeverHeard => config.mutant == Mutant::CopyBeforeNews,
            }
        })
    }

    /// A node hears of the copied disk from its node, or from a leader.
    pub(crate) fn hear(&mut self, config: &Config, from: usize, node: usize) {
        let Some(copy) = &self.copy else { return };
        let report = match copy.node == from {
            true => Some(copy.report.clone()).filter(|report| *report != Report::first()),
            false => self.nodes[from].disk.heard.clone(),
        };
        let (Some(report), false) = (report, copy.node == node) else { return };
        let heard = &mut self.nodes[node].disk.heard;
        let group = heard.as_ref().map_or(0, |heard| heard.group);
        if heard.as_ref().is_none_or(|heard| heard.accepts(config, &report.start)) {
            *heard = Some(Report { group: group.max(report.group), ..report });
        } else if !copy.is_back && copy.node == from {
            self.flaws |= Flaw::OriginalRefused as u8;
        }
    }

    /// The node has written to its disk.
    pub(crate) fn wrote(&mut self, node: usize) {
        if let Some(copy) = self.copy.as_mut().filter(|copy| copy.node == node) {
            copy.report.group = 1;
        }
    }

    pub(crate) fn disk_actions(&self, config: &Config, node: usize, actions: &mut Vec<Action>) {
        if (self.emptied.count_ones() as usize) < config.emptied {
            actions.push(Action::Empty { node });
        }
        match &self.copy {
            None if config.starts > 0 => actions.push(Action::Copy { node }),
            Some(copy) if copy.node == node => {
                if copy.report.start.incarnation < config.starts {
                    actions.push(Action::Restart { node });
                }
                // Without a write, the copy lacks nothing.
                if !copy.is_back && copy.report.group > 0 {
                    actions.push(Action::PutBack { node });
                }
            }
            _ => {}
        }
    }

    pub(crate) fn copy(&mut self, node: usize) {
        let disk = self.nodes[node].disk.clone();
        self.copy = Some(DiskCopy { node, disk, report: Report::first(), is_back: false });
    }

    /// Restarts the node of the copied disk. The restart of another node makes no difference,
    /// because a leader that is silent for ever is a node without leadership.
    pub(crate) fn restart(&mut self, node: usize) {
        let copy = self.copy.as_mut().expect("there is a copy");
        copy.report = copy.report.started_again(copy.is_back);
        self.nodes[node].resign();
    }

    pub(crate) fn put_back(&mut self, node: usize) {
        let copy = self.copy.as_mut().expect("there is a copy");
        self.nodes[node].disk = std::mem::take(&mut copy.disk);
        (copy.report, copy.is_back) = (Report::first(), true);
        self.restart(node);
        // A node that everybody refuses still writes its votes for itself.
        self.wrote(node);
    }

    pub(crate) fn empty(&mut self, node: usize) {
        self.happened.note(Happening::DiskEmptied);
        self.emptied |= 1 << node;
        self.nodes[node].disk = Disk::default();
        self.nodes[node].resign();
    }

    /// An emptied disk gets another node id, so no node has the old id any more.
    pub(crate) fn is_gone(&self, config: &Config, node: usize) -> bool {
        self.emptied >> node & 1 == 1 && config.mutant != Mutant::EmptiedKeepsId
    }
}
