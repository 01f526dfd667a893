//! Persists the boot records of the other nodes, to detect and refuse a node whose disk was rolled
//! back.
//!
//! A node cannot detect that its own disk was rolled back. Its peers can, because they persist its
//! incarnation number. Each peer decides independently, and ignores the votes and acknowledgements
//! of a node that it refuses.
//!
//! A peer that missed a restart may not detect a rollback. For example, node 3 is down while node 2
//! restarts and acknowledges entries with node 1. Then node 1 is lost, and node 2 comes back on a
//! copy of its disk from before that restart. Node 3 accepts the copy, because it never heard of
//! the restart. To prevent this, a node would have to wait at each start until all other nodes have
//! recorded that start. Then one node that is down would keep the others from starting. So this gap
//! remains, and operators must treat a disk that is restored from an old copy as lost.
//!
//! A copy of a disk that was made while the node ran has the latest boot record, but a shorter log.
//! Log records are written in numbered groups, with one fsync for each group. Each acknowledgement
//! from a node carries the number of its newest synced group. Its peers remember this number
//! ([`SyncedGroup`]). At every later start, the disk must have at least as many groups.
//!
//! A peer keeps the number in memory, so that no message waits for an fsync. It writes the number
//! to disk whenever it writes this file. The caller decides how far the stored number may lag
//! ([`PeerMemory::is_persist_due`]). If a peer refuses a node because of the number, it writes
//! the number first, so that it still refuses the node after a crash.
//!
//! A disk keeps only its last [`BOOTS_KEPT`](crate::BOOTS_KEPT) boot records. If a peer knows
//! only an older boot record, it accepts the disk. Otherwise a node that restarted many times
//! during a partition would be refused forever. As a result, the peer also accepts an old copy
//! after that many restarts, provided that each boot record shows enough record groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leasehold_types::NodeId;

use crate::atomic::{read_checked, replace_atomically};
use crate::bytes_le::{array_at, u64_at};
use crate::damage::{Damage, OpenError};
use crate::disk::Disk;
use crate::error::DiskFault;
use crate::ids::BootId;
use crate::start::{BootHistory, BootRecord};
use crate::synced_group::SyncedGroup;

pub(crate) const FILE: &str = "peers";
/// Length of the fixed-size part of an entry: node id, incarnation, boot id, `recovered` and
/// `reached`. The boot history ([`BootHistory`]) follows; the incarnation determines its length.
const FIXED_BYTES: usize = 48;

/// A durable record of each peer's disk: its latest boot record and its newest synced record group.
/// It keeps an entry for each node that was admitted, until [`PeerMemory::retain_members`] is
/// called.
#[derive(Debug)]
pub struct PeerMemory {
    disk: Arc<dyn Disk>,
    seen: BTreeMap<NodeId, Peer>,
    fault: Option<DiskFault>,
}

#[derive(Debug)]
struct Peer {
    start: BootRecord,
    reached: SyncedGroup,
    /// The value of `reached` in the file.
    persisted: u64,
}

/// How [`PeerMemory::admit`] has accepted a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// This incarnation of the peer was already known.
    Known,
    /// The peer or its incarnation was new, and its boot record is now persisted.
    Remembered,
}

/// Why a peer is refused. This node ignores the votes and acknowledgements of a refused peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRefused {
    /// The incarnation number has decreased, so the disk is an old copy.
    #[error(
        "the disk of node {node_id} reports incarnation {presented}, but reported {remembered} \
         before: this is an old copy; start node {node_id} on its original disk"
    )]
    OldIncarnation {
        /// The peer.
        node_id: NodeId,
        /// The incarnation that the peer reports now.
        presented: u64,
        /// The largest incarnation that the peer ever reported.
        remembered: u64,
    },
    /// The incarnation number has increased, but a known boot id is missing from the boot history.
    /// So the disk is an old copy that was restarted many times.
    #[error(
        "the disk of node {node_id} is at incarnation {presented}, but has no boot record for \
         incarnation {remembered}, with boot id {run}: this is an old copy; start node {node_id} \
         on its original disk"
    )]
    DivergedHistory {
        /// The peer.
        node_id: NodeId,
        /// The incarnation that the peer reports now.
        presented: u64,
        /// The largest incarnation that the peer reported before.
        remembered: u64,
        /// The boot id that was recorded for the remembered incarnation.
        run: BootId,
    },
    /// The node recovered fewer record groups than it had synced. So the disk is an old copy, made
    /// while the node was running.
    #[error(
        "node {node_id} had synced its log up to record group {remembered}, but restarted with a \
         log up to record group {presented}: this is an old copy of its disk, or the end of its \
         log was damaged; start node {node_id} on its original disk"
    )]
    ShorterLog {
        /// The peer.
        node_id: NodeId,
        /// The shortest log, in record groups, that the peer recovered at any later start.
        presented: u64,
        /// The newest record group that the peer reported as synced.
        remembered: u64,
    },
    /// The same incarnation has a different boot id, so two copies of one disk are in use.
    #[error(
        "two copies of the disk of node {node_id} are in use: boot ids {presented} and \
         {remembered} both have incarnation {incarnation}; stop the node that runs on the copy"
    )]
    TwoCopies {
        /// The peer.
        node_id: NodeId,
        /// The incarnation that both runs report.
        incarnation: u64,
        /// The boot id that the peer reports now.
        presented: BootId,
        /// The boot id that the peer reported before.
        remembered: BootId,
    },
}

/// Why a peer was not admitted.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdmitError {
    /// The peer is refused.
    #[error(transparent)]
    Refused(#[from] PeerRefused),
    /// The peers file could not be written, now or earlier. So the peer is not admitted.
    #[error(transparent)]
    Fault(#[from] DiskFault),
}

/// Creates an empty peers file. Call this before creating the identity file, so that a directory
/// with an identity always has both.
pub(crate) fn create_empty(disk: &dyn Disk) -> Result<(), DiskFault> {
    replace_atomically(disk, FILE, &[])
}

/// Whether `name` is the peers file and has no entries.
pub(crate) fn is_empty_file(disk: &dyn Disk, name: &str) -> Result<bool, OpenError> {
    Ok(name == FILE && read_checked(disk, FILE)?.is_some_and(|bytes| bytes.is_empty()))
}

impl PeerMemory {
    /// Reads the peers file. [`Identity::claim`](crate::Identity::claim) created it at the first
    /// start.
    ///
    /// # Errors
    /// [`OpenError`]. A missing file is an error too, because the node then does not know which
    /// peers to refuse.
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, OpenError> {
        let damaged = |what| Damage::whole_file(FILE, what);
        let missing = || damaged("it is missing, so this node does not know which peers to refuse");
        let seen = decode(&read_checked(&*disk, FILE)?.ok_or_else(missing)?)
            .ok_or_else(|| damaged("its last entry is incomplete, or an entry is inconsistent"))?;
        Ok(Self { disk, seen, fault: None })
    }

    /// Admits or refuses a peer. A new boot record is durable on return. After a refusal, the
    /// evidence for it is durable too, so that the peer is still refused after a crash.
    pub fn admit(
        &mut self,
        node_id: NodeId,
        presented: BootRecord,
    ) -> Result<Admission, AdmitError> {
        self.check_fault()?;
        if let Some(seen) = self.seen.get(&node_id) {
            if seen.start == presented {
                return Ok(Admission::Known);
            }
            let reached = seen.reached.get();
            if let Err(refused) = check_start(node_id, &seen.start, reached, &presented) {
                if reached > seen.persisted {
                    self.persist()?;
                }
                return Err(refused.into());
            }
        }
        self.remember(node_id, presented)?;
        Ok(Admission::Remembered)
    }

    /// Persists the boot record of a third node, as reported by an admitted peer. Ignores a record
    /// that contradicts the stored one. Returns whether the record was new.
    pub fn record_reported_start(
        &mut self,
        node_id: NodeId,
        reported: BootRecord,
    ) -> Result<bool, DiskFault> {
        self.check_fault()?;
        let known = self.seen.get(&node_id);
        let is_new = known.is_none_or(|known| {
            let reached = known.reached.get();
            known.start != reported
                && check_start(node_id, &known.start, reached, &reported).is_ok()
        });
        if is_new {
            self.remember(node_id, reported)?;
        }
        Ok(is_new)
    }

    /// Every known peer, with its latest boot record.
    pub fn seen(&self) -> impl Iterator<Item = (NodeId, &BootRecord)> {
        self.seen.iter().map(|(node_id, seen)| (*node_id, &seen.start))
    }

    /// The newest record group that a node has synced, as far as this node knows. The caller raises
    /// it when that node reports a larger number. `None` for an unknown node.
    pub fn reached(&self, node_id: NodeId) -> Option<&SyncedGroup> {
        self.seen.get(&node_id).map(|seen| &seen.reached)
    }

    /// Whether a node has synced at least `groups` record groups since the file was last written.
    /// If so, call [`PeerMemory::persist`].
    pub fn is_persist_due(&self, node_id: NodeId, groups: u64) -> bool {
        self.seen.get(&node_id).is_some_and(|seen| seen.reached.get() - seen.persisted >= groups)
    }

    /// Durably writes the newest synced record group of every node.
    pub fn persist(&mut self) -> Result<(), DiskFault> {
        self.check_fault()?;
        self.seen.values_mut().for_each(|seen| seen.persisted = seen.reached.get());
        replace_atomically(&*self.disk, FILE, &self.encode())
            .inspect_err(|fault| self.fault = Some(fault.clone()))
    }

    fn remember(&mut self, node_id: NodeId, start: BootRecord) -> Result<(), DiskFault> {
        let before = self.seen.get(&node_id).map_or(0, |seen| seen.reached.get());
        let reached = SyncedGroup::new(before.max(start.recovered));
        self.seen.insert(node_id, Peer { start, reached, persisted: 0 });
        self.persist()
    }

    /// Forgets all nodes that are not members. The change becomes durable when the file is next
    /// written.
    pub fn retain_members(&mut self, members: &BTreeSet<NodeId>) {
        self.seen.retain(|node_id, _| members.contains(node_id));
    }

    fn check_fault(&self) -> Result<(), DiskFault> {
        self.fault.as_ref().map_or(Ok(()), |fault| Err(fault.latched()))
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (node_id, Peer { start, persisted, .. }) in &self.seen {
            bytes.extend_from_slice(&node_id.0.to_le_bytes());
            bytes.extend_from_slice(&start.incarnation.to_le_bytes());
            bytes.extend_from_slice(&start.boot_id.0);
            bytes.extend_from_slice(&start.recovered.to_le_bytes());
            bytes.extend_from_slice(&persisted.to_le_bytes());
            bytes.extend_from_slice(start.past.bytes());
        }
        bytes
    }
}

fn decode(mut bytes: &[u8]) -> Option<BTreeMap<NodeId, Peer>> {
    let mut seen = BTreeMap::new();
    while !bytes.is_empty() {
        let (fixed, rest) = bytes.split_at_checked(FIXED_BYTES)?;
        let incarnation = u64_at(fixed, 8);
        let (past, rest) = rest.split_at_checked(BootHistory::len_before(incarnation))?;
        let boot_id = BootId(array_at(fixed, 16));
        let (recovered, persisted) = (u64_at(fixed, 32), u64_at(fixed, 40));
        let past = BootHistory::read(incarnation, past).filter(|_| recovered <= persisted)?;
        let start = BootRecord { incarnation, boot_id, recovered, past };
        seen.insert(
            NodeId(u64_at(fixed, 0)),
            Peer { start, reached: SyncedGroup::new(persisted), persisted },
        );
        bytes = rest;
    }
    Some(seen)
}

/// Checks that `presented` is the node's stored boot record or a successor of it. `reached` is the
/// newest record group that the node had synced, as far as this node knows.
pub fn check_start(
    node_id: NodeId,
    remembered: &BootRecord,
    reached: u64,
    presented: &BootRecord,
) -> Result<(), PeerRefused> {
    let (run, incarnation) = (remembered.boot_id, remembered.incarnation);
    if presented.incarnation < incarnation {
        let (presented, remembered) = (presented.incarnation, incarnation);
        return Err(PeerRefused::OldIncarnation { node_id, presented, remembered });
    }
    if presented.incarnation == incarnation && presented.boot_id != run {
        let (presented, remembered) = (presented.boot_id, run);
        return Err(PeerRefused::TwoCopies { node_id, incarnation, presented, remembered });
    }
    if presented.comes_after(remembered) == Some(false) {
        let (presented, remembered) = (presented.incarnation, incarnation);
        return Err(PeerRefused::DivergedHistory { node_id, presented, remembered, run });
    }
    let least = presented.least_recovered_after(remembered);
    if presented.incarnation > incarnation && least < reached {
        let (presented, remembered) = (least, reached);
        return Err(PeerRefused::ShorterLog { node_id, presented, remembered });
    }
    Ok(())
}
