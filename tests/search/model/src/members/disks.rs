//! Copied and wiped disks, and what the peers remember about a copied disk.
//!
//! [`leasehold_disk::check_start`] decides which copies are refused, as in a running node.

use std::sync::Arc;

use leasehold_disk::{BootHistory, BootId, BootRecord, check_start};
use leasehold_types::NodeId;

use crate::coverage::CoveragePoint;
use crate::members::cluster::{Action, Cluster, Entry, Violation};
use crate::members::config::Config;
use crate::mutant::Mutant;

/// A node's durable state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    /// The term of the last vote.
    pub(crate) term: u8,
    pub(crate) log: Vec<Entry>,
    /// The latest report that this node has received about the copied disk. Reports from before the
    /// copy are omitted, because they cannot reveal it.
    pub(crate) last_report: Option<DiskReport>,
}

/// What a node reports about its own disk: its latest incarnation and its last synced record group.
///
/// Both values are relative to the moment of the copy. All later writes count as one record group,
/// because only their existence matters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskReport {
    start: Arc<BootRecord>,
    group: u64,
}

/// A copy of a node's disk. There is at most one.
#[derive(Clone, Debug)]
pub(crate) struct DiskCopy {
    pub(crate) node: usize,
    pub(crate) disk: Disk,
    /// The node's current report about its disk.
    pub(crate) report: DiskReport,
    /// Whether the copy has taken the place of the original disk.
    pub(crate) is_restored: bool,
}

/// Whether a node accepts a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accepted,
    /// The peer runs on a stale copy of its disk, and is detected.
    Refused,
    /// The peer runs on a stale copy of its disk, but the node has seen nothing newer and accepts
    /// it. `crates/disk/src/peers.rs` explains why nodes cannot prevent this. The model assumes
    /// that it does not happen.
    Undetected,
}

impl DiskReport {
    /// The report at the moment of the copy.
    fn first() -> Self {
        let boot_id = BootId([0; 16]);
        let start =
            BootRecord { incarnation: 1, boot_id, recovered: 0, past: BootHistory::default() };
        Self { start: Arc::new(start), group: 0 }
    }

    fn restarted(&self, is_copy: bool) -> Self {
        let BootRecord { incarnation, boot_id, recovered, past } = (*self.start).clone();
        let start = BootRecord {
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

    /// Whether a node that has received this report accepts the `presented` incarnation of the same
    /// disk.
    fn accepts(&self, config: &Config, presented: &BootRecord) -> bool {
        let check = |group, presented: &BootRecord| {
            self.start.as_ref() == presented
                || check_start(NodeId(0), &self.start, group, presented).is_ok()
        };
        match config.mutant {
            Mutant::StaleCopyAccepted => true,
            Mutant::SyncPositionIgnored => check(0, presented),
            Mutant::StartHistoryIgnored => {
                check(self.group, &BootRecord { past: BootHistory::default(), ..presented.clone() })
            }
            _ => check(self.group, presented),
        }
    }
}

impl Cluster {
    pub(crate) fn peer_verdict(&self, config: &Config, node: usize, peer: usize) -> Verdict {
        match &self.copy {
            Some(copy) if copy.is_restored && copy.node == peer => {
                match &self.nodes[node].disk.last_report {
                    None => Verdict::Undetected,
                    Some(last_report) if last_report.accepts(config, &copy.report.start) => {
                        Verdict::Accepted
                    }
                    Some(_) => Verdict::Refused,
                }
            }
            _ => Verdict::Accepted,
        }
    }

    /// Whether both nodes pass each other's check for stale disk copies.
    pub(crate) fn can_communicate(&self, config: &Config, one: usize, other: usize) -> bool {
        [(one, other), (other, one)].into_iter().all(|(node, peer)| {
            match self.peer_verdict(config, node, peer) {
                Verdict::Accepted => true,
                Verdict::Refused => false,
                Verdict::Undetected => config.mutant == Mutant::UndetectedStaleCopy,
            }
        })
    }

    /// Delivers a report about the copied disk, from its owner or relayed by a leader.
    pub(crate) fn receive_report(&mut self, config: &Config, from: usize, node: usize) {
        let Some(copy) = &self.copy else { return };
        let report = match copy.node == from {
            true => Some(copy.report.clone()).filter(|report| *report != DiskReport::first()),
            false => self.nodes[from].disk.last_report.clone(),
        };
        let (Some(report), false) = (report, copy.node == node) else { return };
        let last_report = &mut self.nodes[node].disk.last_report;
        let group = last_report.as_ref().map_or(0, |last_report| last_report.group);
        if last_report.as_ref().is_none_or(|last_report| last_report.accepts(config, &report.start))
        {
            *last_report = Some(DiskReport { group: group.max(report.group), ..report });
        } else if !copy.is_restored && copy.node == from {
            self.violations |= Violation::OriginalRefused as u8;
        }
    }

    /// The node has written to its disk.
    pub(crate) fn record_write(&mut self, node: usize) {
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
                // The copy becomes stale only after a write.
                if !copy.is_restored && copy.report.group > 0 {
                    actions.push(Action::Restore { node });
                }
            }
            _ => {}
        }
    }

    pub(crate) fn copy(&mut self, node: usize) {
        let disk = self.nodes[node].disk.clone();
        self.copy = Some(DiskCopy { node, disk, report: DiskReport::first(), is_restored: false });
    }

    /// Restarts the node whose disk was copied. Other restarts are not modelled, because they are
    /// equivalent to a leader that stays silent.
    pub(crate) fn restart(&mut self, node: usize) {
        let copy = self.copy.as_mut().expect("there is a copy");
        copy.report = copy.report.restarted(copy.is_restored);
        self.nodes[node].step_down();
    }

    pub(crate) fn restore(&mut self, node: usize) {
        let copy = self.copy.as_mut().expect("there is a copy");
        self.nodes[node].disk = std::mem::take(&mut copy.disk);
        (copy.report, copy.is_restored) = (DiskReport::first(), true);
        self.restart(node);
        // The node writes to its disk even if all peers refuse it, because it votes for itself.
        self.record_write(node);
    }

    pub(crate) fn empty(&mut self, node: usize) {
        self.coverage.insert(CoveragePoint::DiskEmptied);
        self.emptied |= 1 << node;
        self.nodes[node].disk = Disk::default();
        self.nodes[node].step_down();
    }

    /// Whether the node id is retired, because a wiped disk gets a new id.
    pub(crate) fn is_gone(&self, config: &Config, node: usize) -> bool {
        self.emptied >> node & 1 == 1 && config.mutant != Mutant::EmptiedKeepsId
    }
}
