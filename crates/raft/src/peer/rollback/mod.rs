//! Detects a node that runs on an old copy of its disk (a rollback).
//!
//! Such a node may have lost votes and log entries. It must not vote, and its log must not count
//! towards a majority. So every call and every response contains the sender's boot id and
//! incarnation (how many times the disk has been started). The receiver compares them with the
//! stored boot record ([`PeerMemory`]): an old copy has a smaller incarnation. If the copy was
//! started so often that its incarnation caught up, its boot history differs. If the copy was made
//! while the node ran, its log is shorter. A wiped disk is another node with another id, so it
//! needs no check.
//!
//! The leader includes the members' boot records in its heartbeats. So a follower can refuse an old
//! copy even if it never talked to that node before. Known limitation: a node accepts an old copy
//! of a disk until it learns of a restart or a write that the copy lacks. This can happen right
//! after a vote, or after the node was down. `PeerMemory` explains why.
//!
//! A peer's synced log position changes with every fsync, so it is kept in an atomic counter. It is
//! written to disk each time it has grown by [`crate::Limits::groups_unsaved_max`].
//!
//! Functions that may write to the disk are documented as such. [`Peers`](super::calls::Peers) runs
//! them on another thread. The other functions never wait for these writes, because a slow disk
//! must not stop the heartbeats.

pub(crate) mod peer_info;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::DataVersion;
use leasehold_disk::{
    Admission, AdmitError, BootRecord, DiskFault, PeerMemory, SyncedGroup, check_start,
};
use leasehold_types::{Address, BadField, Name, NodeId};
use parking_lot::Mutex;

use self::peer_info::{is_same_incarnation, parse_incarnation, to_peer_info};
use super::directory::Directory;
use super::transport::PeerFault;
use crate::config::Member;
use crate::status::{Failure, NodeFailure};

/// Tracks the boot records of the other nodes, and refuses a node whose disk was rolled back.
#[derive(Debug)]
pub(crate) struct RollbackDetector {
    own: Member,
    known: Mutex<PeerStarts>,
    /// Caches the last accepted boot record and synced log position of each peer. A cache hit skips
    /// the check against `known`.
    accepted: Mutex<BTreeMap<NodeId, (pb::PeerInfo, SyncedGroup)>>,
    pub(super) directory: Directory,
    failure: Failure,
    save_every: u64,
}

#[derive(Debug)]
struct PeerStarts {
    memory: PeerMemory,
    /// A version counter for `memory`. It starts at 1, and grows each time this node learns of a
    /// new incarnation of a peer.
    incarnations_version: u64,
}

impl PeerStarts {
    /// The latest boot record of each peer except `to`, and its synced log position.
    fn others(&self, to: NodeId) -> impl Iterator<Item = (NodeId, &BootRecord, u64)> {
        let others = self.memory.seen().filter(move |(id, _)| *id != to);
        others.map(|(id, start)| (id, start, self.memory.reached(id).map_or(0, SyncedGroup::get)))
    }
}

impl RollbackDetector {
    pub(crate) fn new(
        own: Member,
        memory: PeerMemory,
        directory: Directory,
        failure: Failure,
        save_every: u64,
    ) -> Self {
        directory.record_advertised(own.node_id(), own.clone(), DataVersion::NEWEST);
        let known = Mutex::new(PeerStarts { memory, incarnations_version: 1 });
        Self { own, known, accepted: Mutex::default(), directory, failure, save_every }
    }

    /// The synced log position of `peer`. Responses on the append stream advance it.
    pub(crate) fn synced_group_counter(&self, peer: NodeId) -> SyncedGroup {
        self.accepted.lock().get(&peer).map(|(_, reached)| reached.clone()).unwrap_or_default()
    }

    /// Whether this incarnation of a peer was accepted before.
    pub(crate) fn recognises(&self, peer_info: &pb::PeerInfo) -> bool {
        self.accepted
            .lock()
            .get(&NodeId(peer_info.node_id))
            .is_some_and(|(old, _)| is_same_incarnation(old, peer_info))
    }

    /// Like [`Self::verify`], but does not store the peer's identity.
    pub(crate) fn check(&self, peer_info: &pb::PeerInfo) -> Result<(), PeerFault> {
        if self.recognises(peer_info) {
            return Ok(());
        }
        let (own, peer, start) =
            (self.own.node_id(), NodeId(peer_info.node_id), parse_incarnation(peer_info)?);
        let is_old = self.known.lock().others(own).any(|(id, seen, reached)| {
            id == peer && *seen != start && check_start(id, seen, reached, &start).is_err()
        });
        // `verify` refuses a node on a copied disk, and persists the evidence.
        if is_old || peer == own { self.verify(peer_info) } else { Ok(()) }
    }

    /// Refuses a node that runs on a copied disk. Otherwise adds the node to the member directory.
    /// May write to the disk, unless [`Self::recognises`] returns true.
    pub(crate) fn verify(&self, peer_info: &pb::PeerInfo) -> Result<(), PeerFault> {
        let node_id = NodeId(peer_info.node_id);
        if node_id == self.own.node_id() {
            let why = "two nodes run on copies of one disk; stop the one that runs on the copy";
            return Err(PeerFault::Rejected { why: why.to_owned() });
        }
        if let Some((old, reached)) = self.accepted.lock().get(&node_id)
            && is_same_incarnation(old, peer_info)
        {
            reached.raise(peer_info.reached);
            self.directory.record_time_token(node_id, peer_info.time_token);
            return Ok(());
        }
        let (mut known, start) = (self.known.lock(), parse_incarnation(peer_info)?);
        let member = self
            .advertised_member(peer_info)
            .map_err(|bad| PeerFault::Malformed { why: bad.to_string() })?;
        // If this incarnation of the peer is new, `admit` writes a small file to disk before it
        // returns.
        let admitted = known.memory.admit(node_id, start).map_err(|error| {
            let why = leasehold_types::with_causes(&error);
            if matches!(error, AdmitError::Fault(_)) {
                self.failure.record(NodeFailure::Storage { why: why.clone() });
            }
            PeerFault::Rejected { why }
        })?;
        known.incarnations_version += u64::from(admitted == Admission::Remembered);
        if let Some(reached) = known.memory.reached(node_id).cloned() {
            reached.raise(peer_info.reached);
            self.accepted.lock().insert(node_id, (peer_info.clone(), reached));
        }
        self.directory.record_time_token(node_id, peer_info.time_token);
        self.directory.record_advertised(
            node_id,
            member,
            DataVersion::shared_with(peer_info.data_version),
        );
        Ok(())
    }

    /// The name and the addresses of a peer. Peers do not send their disk id.
    fn advertised_member(&self, peer_info: &pb::PeerInfo) -> Result<Member, BadField> {
        Ok(Member {
            disk_id: self.own.disk_id,
            name: Name::new("peer_info.name", &peer_info.name)?,
            client_address: Address::new("peer_info.client_address", &peer_info.client_address)?,
            peer_address: Address::new("peer_info.peer_address", &peer_info.peer_address)?,
        })
    }

    /// Whether the log of a peer has grown so much that [`Self::save`] should be called.
    pub(crate) fn is_save_due(&self) -> bool {
        let Some(known) = self.known.try_lock() else { return false };
        known
            .memory
            .seen()
            .any(|(node_id, _)| known.memory.is_persist_due(node_id, self.save_every))
    }

    /// Persists the synced log positions of the peers.
    pub(crate) fn save(&self) -> Result<(), PeerFault> {
        self.known.lock().memory.persist().map_err(|fault| self.fail(&fault))
    }

    /// Stops the node after a disk error. Openraft cannot do this, because it does not see the
    /// error.
    fn fail(&self, fault: &DiskFault) -> PeerFault {
        let why = leasehold_types::with_causes(fault);
        self.failure.record(NodeFailure::Storage { why: why.clone() });
        PeerFault::Stopping { why }
    }

    /// Drops the boot history of nodes that are not members.
    pub(crate) fn retain_members(&self, members: &BTreeSet<NodeId>) {
        let Some(mut known) = self.known.try_lock() else { return };
        known.memory.retain_members(members);
        self.accepted.lock().retain(|node_id, _| members.contains(node_id));
    }

    /// The latest boot records of the other members, for a heartbeat to the peer `to`, and the
    /// version of this list. `None` if that peer has this version already (`sent`), or if the list
    /// is locked.
    pub(crate) fn starts(&self, to: NodeId, sent: u64) -> Option<(u64, Vec<pb::PeerInfo>)> {
        let known = self.known.try_lock().filter(|known| known.incarnations_version != sent)?;
        let starts = known.others(to).map(|(id, start, reached)| to_peer_info(id, start, reached));
        Some((known.incarnations_version, starts.collect()))
    }

    /// The synced log positions of the other members, for a heartbeat to the peer `to`.
    pub(crate) fn peer_positions(&self, to: NodeId) -> Vec<pb::PeerReach> {
        let Some(known) = self.known.try_lock() else { return Vec::new() };
        let reach = known.others(to).map(|(id, start, reached)| {
            let boot_id = Bytes::copy_from_slice(&start.boot_id.0);
            pb::PeerReach { node_id: id.0, boot_id, reached }
        });
        reach.collect()
    }

    /// Records the members' synced log positions that the leader reports. Ignores a position with
    /// an unknown boot id, because it may refer to another disk.
    pub(crate) fn record_positions(&self, reported: &[pb::PeerReach]) {
        let Some(known) = self.known.try_lock() else { return };
        for pb::PeerReach { node_id, boot_id, reached } in reported {
            let node_id = NodeId(*node_id);
            let run = known.memory.seen().find(|(seen, _)| *seen == node_id);
            if run.is_some_and(|(_, start)| start.boot_id.0[..] == boot_id[..])
                && let Some(known) = known.memory.reached(node_id)
            {
                known.raise(*reached);
            }
        }
    }

    /// Whether [`Self::record_starts`] may have to write, or to wait for another write.
    pub(crate) fn has_new_start(&self, reported: &[pb::PeerInfo]) -> bool {
        reported.iter().any(|peer_info| {
            let Some(known) = self.known.try_lock() else { return true };
            let mut seen = known.memory.seen();
            !seen.any(|(id, start)| {
                id.0 == peer_info.node_id && start.incarnation >= peer_info.incarnation
            })
        })
    }

    /// Persists the members' boot records that the leader reports. So this node can refuse an old
    /// copy of a member's disk even if it never talked to that member.
    pub(crate) fn record_starts(&self, reported: &[pb::PeerInfo]) -> Result<(), PeerFault> {
        for peer_info in
            reported.iter().filter(|peer_info| peer_info.node_id != self.own.node_id().0)
        {
            let start = parse_incarnation(peer_info)?;
            let mut known = self.known.lock();
            let heard = known.memory.record_reported_start(NodeId(peer_info.node_id), start);
            if heard.map_err(|fault| self.fail(&fault))? {
                known.incarnations_version += 1;
                self.accepted.lock().remove(&NodeId(peer_info.node_id));
                self.directory.record_restart(NodeId(peer_info.node_id));
            }
        }
        Ok(())
    }
}
