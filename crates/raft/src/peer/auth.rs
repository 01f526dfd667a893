//! Verifies other nodes, so that strangers and nodes that lost data take no part in the cluster.
//!
//! It asks two questions:
//!
//! * **Does the caller know the cluster's secret?** Without it, a caller learns nothing, and
//!   nothing that it sends is stored. A node that belongs to no cluster yet does not know the
//!   secret. It accepts a caller that knows the id of its disk ([`PeerAuth::admit`]). The node
//!   tells this id only at its port for clients, in `AdminService.NodeInfo`.
//! * **Is its disk an old copy of itself?** Such a node may have lost votes and log entries. It
//!   must not vote, and its log must not count towards a majority. So every call and every answer
//!   names the sender's run (one execution of the process) and incarnation (how many times the disk
//!   has been started). The receiver compares them with the last start that it remembers
//!   ([`PeerMemory`]): an old copy has a smaller incarnation. If the copy was started so often that
//!   its incarnation caught up, its list of earlier runs differs. If the copy was made while the
//!   node ran, its log is shorter.
//!
//! Who is a member, and who votes, is decided by the consensus library alone. An emptied disk is
//! another node with another id, so it needs no check.
//!
//! With its heartbeats, a leader sends the starts that it knows. So a follower can refuse an old
//! copy even if it never talked to that node before. One gap remains: a node accepts an old copy of
//! a disk if it has heard of nothing that the copy lacks. This is so until a leader reports it, for
//! example right after a vote, or after the node was down. `PeerMemory` explains why.
//!
//! The comparison ignores how far a node's log is synced, because this number grows with every
//! sync. An atomic counter for each peer holds the number. It is written to disk each time it has
//! grown by [`Limits::groups_unsaved_max`](crate::Limits::groups_unsaved_max).
//!
//! Functions that may write to the disk say so. [`Peers`](super::Peers) runs them on another
//! thread, and the other functions never wait for them, because a slow disk must not stop the
//! heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::DataVersion;
use leasehold_disk::{AdmitError, Admitted, BootId, DiskFault, Past, PeerMemory, Reached, Start};
use leasehold_types::{Address, BadField, Name, NodeId};
use parking_lot::Mutex;

use super::directory::Directory;
use super::transport::PeerFault;
use crate::config::Member;
use crate::identity::ClusterIdentity;
use crate::library::types::{ClusterKey, Membership};
use crate::secret::{ClusterSecret, same_key};

/// Verifies other nodes, and provides this node's own identity.
#[derive(Debug)]
pub(crate) struct PeerAuth {
    own: Member,
    /// What this node tells of itself. `reached` and `secret` are added for each message.
    facts: pb::Facts,
    reached: Reached,
    identity: ClusterIdentity,
    /// The secret of the future cluster, while this node belongs to no cluster.
    early_secret: Mutex<Option<ClusterSecret>>,
    directory: Directory,
    known: Mutex<Known>,
    /// The last accepted identity of each peer. It is a cache: while a peer presents the same
    /// identity, `known` need not check it again.
    believed: Mutex<BTreeMap<NodeId, Believed>>,
    note_every: u64,
    /// A disk error that the consensus library does not see. Once it is set, the node stops.
    storage_fault: OnceLock<String>,
}

#[derive(Debug)]
struct Known {
    memory: PeerMemory,
    /// The version of `memory`. It starts at 1 and grows each time this node learns that a peer was
    /// started.
    edition: u64,
}

#[derive(Debug)]
struct Believed {
    facts: pb::Facts,
    reached: Reached,
}

impl PeerAuth {
    pub(crate) fn new(
        own: Member,
        start: &Start,
        reached: Reached,
        memory: PeerMemory,
        identity: ClusterIdentity,
        directory: Directory,
        note_every: u64,
    ) -> Self {
        let known = Mutex::new(Known { memory, edition: 1 });
        directory.hear(own.node_id(), own.clone(), DataVersion::NEWEST);
        let facts = pb::Facts {
            name: own.name.to_string(),
            client_address: own.client_address.to_string(),
            peer_address: own.peer_address.to_string(),
            data_version: DataVersion::NEWEST.number().into(),
            ..facts_of(own.node_id(), start, 0)
        };
        Self {
            own,
            facts,
            reached,
            identity,
            early_secret: Mutex::default(),
            directory,
            known,
            believed: Mutex::default(),
            note_every,
            storage_fault: OnceLock::new(),
        }
    }

    /// A disk error that the consensus library does not see. After such an error, the node must
    /// stop.
    pub(crate) fn storage_fault(&self) -> Option<&str> {
        self.storage_fault.get().map(String::as_str)
    }

    /// Records a disk error that the consensus library does not see. The node then stops.
    pub(crate) fn cannot_store(&self, why: &str) {
        self.storage_fault.get_or_init(|| why.to_owned());
    }

    /// This node, as the other members know it.
    pub(crate) fn own(&self) -> &Member {
        &self.own
    }

    /// `None` if this node belongs to no cluster yet.
    pub(crate) fn cluster(&self) -> Option<Arc<ClusterKey>> {
        self.identity.cluster()
    }

    fn secret(&self) -> Option<ClusterSecret> {
        let early = || *self.early_secret.lock();
        self.identity.cluster().map(|cluster| cluster.secret).or_else(early)
    }

    /// Sets the secret of the future cluster, while this node belongs to no cluster.
    pub(crate) fn adopt(&self, secret: ClusterSecret) {
        *self.early_secret.lock() = Some(secret);
    }

    /// Refuses a caller that does not know the cluster's secret. While this node belongs to no
    /// cluster, the id of its disk stands for the secret, and this node takes over the secret that
    /// the caller presents. If several clusters want the node, it belongs to the first one whose
    /// entry it stores.
    pub(crate) fn admit(&self, call: &pb::Call) -> Result<(), PeerFault> {
        let presented = call.from.as_ref().map_or(&[][..], |from| &from.secret);
        match self.identity.cluster() {
            Some(cluster) if cluster.secret.is(presented) => Ok(()),
            None if same_key(&self.own.disk_id.0, &call.to_disk_id) => {
                let secret = ClusterSecret::read(presented);
                self.adopt(secret.ok_or_else(|| malformed("facts.secret", "not 16 bytes"))?);
                Ok(())
            }
            Some(_) | None => {
                let why = "a caller does not know this cluster's secret".to_owned();
                Err(PeerFault::Rejected { why })
            }
        }
    }

    /// Checks that a list of members from a peer is that of this cluster.
    pub(crate) fn check_members(&self, members: &Membership) -> Result<(), PeerFault> {
        let listed = ClusterKey::of(members);
        let fits = listed.is_some_and(|listed| match self.identity.cluster() {
            Some(own) => own == *listed,
            None => self.secret() == Some(listed.secret),
        });
        match fits {
            true => Ok(()),
            false => Err(malformed("membership", "not a list of this cluster")),
        }
    }

    /// This node's identity, sent with every call and answer. It also says how far the log is
    /// synced. So for an answer, call this only after the work that the answer confirms.
    pub(crate) fn facts(&self) -> pb::Facts {
        let secret = self.secret().map(ClusterSecret::to_bytes).unwrap_or_default();
        pb::Facts { reached: self.own_reached(), secret, ..self.facts.clone() }
    }

    /// How far this node's log is synced: the number of the newest synced group. A group consists
    /// of the records that are written with one sync.
    pub(crate) fn own_reached(&self) -> u64 {
        self.reached.get()
    }

    /// A counter that says how far the log of `peer` is synced. The caller raises the counter when
    /// the peer reports progress in a stream of appends.
    pub(crate) fn reached_by(&self, peer: NodeId) -> Reached {
        self.believed.lock().get(&peer).map_or_else(Reached::default, |peer| peer.reached.clone())
    }

    pub(crate) fn call_to(&self, member: &Member) -> pb::Call {
        let to_disk_id = Bytes::copy_from_slice(&member.disk_id.0);
        pb::Call { from: Some(self.facts()), to_disk_id }
    }

    /// Verifies a caller that [`Self::admit`] has accepted. May write to the disk, unless
    /// [`Self::recognises`] the caller.
    pub(crate) fn verify_call(&self, call: &pb::Call) -> Result<(), PeerFault> {
        let from = call.from.as_ref().ok_or_else(|| malformed("call.from", "missing"))?;
        // First, because the caller may have moved to the address of the node that it wants to
        // reach.
        self.believe(from)?;
        if !same_key(&self.own.disk_id.0, &call.to_disk_id) {
            let why =
                format!("another node was called, but {} answers at this address", self.own.name);
            return Err(PeerFault::Rejected { why });
        }
        Ok(())
    }

    /// Verifies the node that answered a call to `expected`. May write to the disk, unless
    /// [`Self::recognises`] that node.
    pub(crate) fn verify_answer(&self, expected: &Member, by: &pb::Facts) -> Result<(), PeerFault> {
        let (expected_id, name) = (expected.node_id().0, &expected.name);
        if by.node_id != expected_id {
            let why = format!(
                "{name} (node {expected_id}) was called, but {} (node {}) answered; if {name} lost its disk, replace it",
                by.name, by.node_id
            );
            return Err(PeerFault::Rejected { why });
        }
        if !self.secret().is_some_and(|secret| secret.is(&by.secret)) {
            let why = format!("{name} does not know this cluster's secret");
            return Err(PeerFault::Rejected { why });
        }
        self.believe(by)
    }

    /// Whether this start of a peer was accepted before. If so, records how far its log is synced.
    pub(crate) fn recognises(&self, facts: &pb::Facts) -> bool {
        let believed = self.believed.lock();
        let same = believed.get(&NodeId(facts.node_id)).filter(|old| is_same(&old.facts, facts));
        same.inspect(|peer| peer.reached.raise(facts.reached)).is_some()
    }

    fn believe(&self, facts: &pb::Facts) -> Result<(), PeerFault> {
        if facts.node_id == self.facts.node_id {
            let why = "two nodes run on copies of one disk; stop the one that runs on the copy";
            return Err(PeerFault::Rejected { why: why.to_owned() });
        }
        if self.recognises(facts) {
            return Ok(());
        }
        let (node_id, mut known) = (NodeId(facts.node_id), self.known.lock());
        let (start, told) = (start_in(facts)?, self.described(facts)?);
        // If this start of the peer is new, `admit` writes a small file to disk before it returns.
        let admitted = known.memory.admit(node_id, start);
        let admitted = admitted.map_err(|error| {
            let why = leasehold_types::with_causes(&error);
            if matches!(error, AdmitError::Fault(_)) {
                self.cannot_store(&why);
            }
            PeerFault::Rejected { why }
        })?;
        known.edition += u64::from(admitted == Admitted::Remembered);
        if let Some(reached) = known.memory.reached(node_id).cloned() {
            reached.raise(facts.reached);
            self.believed.lock().insert(node_id, Believed { facts: facts.clone(), reached });
        }
        self.directory.hear(node_id, told, DataVersion::shared_with(facts.data_version));
        Ok(())
    }

    /// The name and the addresses of a peer. A peer does not tell the id of its disk.
    fn described(&self, facts: &pb::Facts) -> Result<Member, PeerFault> {
        let read = || -> Result<Member, BadField> {
            Ok(Member {
                disk_id: self.own.disk_id,
                name: Name::new("facts.name", &facts.name)?,
                client_address: Address::new("facts.client_address", &facts.client_address)?,
                peer_address: Address::new("facts.peer_address", &facts.peer_address)?,
            })
        };
        read().map_err(|bad| PeerFault::Malformed { why: bad.to_string() })
    }

    /// Whether the log of a peer has grown so much that [`Self::note`] should be called.
    pub(crate) fn is_note_due(&self) -> bool {
        let Some(known) = self.known.try_lock() else { return false };
        known.memory.seen().any(|(node_id, _)| known.memory.is_due(node_id, self.note_every))
    }

    /// Writes to the disk how far the logs of the peers are synced.
    pub(crate) fn note(&self) -> Result<(), PeerFault> {
        self.known.lock().memory.note().map_err(|fault| self.forgets(&fault))
    }

    fn forgets(&self, fault: &DiskFault) -> PeerFault {
        let why = leasehold_types::with_causes(fault);
        self.cannot_store(&why);
        PeerFault::Stopping { why }
    }

    /// Forgets the starts of all nodes that are not members.
    pub(crate) fn forget_all_but(&self, members: &BTreeSet<NodeId>) {
        let Some(mut known) = self.known.try_lock() else { return };
        known.memory.forget_all_but(members);
        self.believed.lock().retain(|node_id, _| members.contains(node_id));
    }

    /// What this node knows about the latest starts of the other members, with the version of this
    /// knowledge. It is sent to the peer `to`. `None` if that peer already has this version
    /// (`told`).
    pub(crate) fn news(&self, to: NodeId, told: u64) -> Option<(u64, Vec<pb::Facts>)> {
        let known = self.known.try_lock()?;
        let others = || known.memory.seen().filter(|(node_id, _)| *node_id != to);
        let facts = |(node_id, start)| {
            let reached = known.memory.reached(node_id).map_or(0, Reached::get);
            facts_of(node_id, start, reached)
        };
        (known.edition != told).then(|| (known.edition, others().map(facts).collect()))
    }

    /// How far the logs of the other members are synced. This is sent to the peer `to`, so it
    /// leaves out `to`.
    pub(crate) fn reach(&self, to: NodeId) -> Vec<pb::PeerReach> {
        let Some(known) = self.known.try_lock() else { return Vec::new() };
        let others = known.memory.seen().filter(|(node_id, _)| *node_id != to);
        let reach = others.map(|(node_id, start)| pb::PeerReach {
            node_id: node_id.0,
            boot_id: Bytes::copy_from_slice(&start.boot_id.0),
            reached: known.memory.reached(node_id).map_or(0, Reached::get),
        });
        reach.collect()
    }

    /// Records how far the logs of the other members are synced, as a leader reports it. Ignores a
    /// report about an unknown run, because that run may have used another disk.
    pub(crate) fn hear_reach(&self, told: &[pb::PeerReach]) {
        let Some(known) = self.known.try_lock() else { return };
        for pb::PeerReach { node_id, boot_id, reached } in told {
            let node_id = NodeId(*node_id);
            let run = known.memory.seen().find(|(seen, _)| *seen == node_id);
            if run.is_some_and(|(_, start)| start.boot_id.0[..] == boot_id[..])
                && let Some(known) = known.memory.reached(node_id)
            {
                known.raise(*reached);
            }
        }
    }

    /// Whether [`Self::hear`] may have to write, or to wait for another write.
    pub(crate) fn is_news(&self, told: &[pb::Facts]) -> bool {
        told.iter().any(|facts| {
            let Some(known) = self.known.try_lock() else { return true };
            let mut seen = known.memory.seen();
            !seen.any(|(id, start)| id.0 == facts.node_id && start.incarnation >= facts.incarnation)
        })
    }

    /// Writes to disk what a leader knows about the latest starts of the other members. So this
    /// node can refuse an old copy of a member's disk even if it never talked to that member.
    pub(crate) fn hear(&self, told: &[pb::Facts]) -> Result<(), PeerFault> {
        for facts in told.iter().filter(|facts| facts.node_id != self.facts.node_id) {
            let start = start_in(facts)?;
            let mut known = self.known.lock();
            let heard = known.memory.hear(NodeId(facts.node_id), start);
            if heard.map_err(|fault| self.forgets(&fault))? {
                known.edition += 1;
                self.believed.lock().remove(&NodeId(facts.node_id));
                self.directory.restarted(NodeId(facts.node_id));
            }
        }
        Ok(())
    }
}

/// Whether both come from the same start of a node, at the same addresses. They may differ in how
/// far the log is synced.
fn is_same(one: &pb::Facts, other: &pb::Facts) -> bool {
    let pb::Facts {
        node_id,
        name,
        client_address,
        peer_address,
        incarnation,
        boot_id,
        past,
        recovered,
        reached: _,
        secret: _,
        data_version: _,
    } = one;
    (boot_id, node_id, incarnation, recovered, past)
        == (&other.boot_id, &other.node_id, &other.incarnation, &other.recovered, &other.past)
        && (name, client_address, peer_address)
            == (&other.name, &other.client_address, &other.peer_address)
}

fn facts_of(node_id: NodeId, start: &Start, reached: u64) -> pb::Facts {
    pb::Facts {
        node_id: node_id.0,
        incarnation: start.incarnation,
        boot_id: Bytes::copy_from_slice(&start.boot_id.0),
        past: Bytes::copy_from_slice(start.past.bytes()),
        recovered: start.recovered,
        reached,
        ..pb::Facts::default()
    }
}

fn start_in(facts: &pb::Facts) -> Result<Start, PeerFault> {
    let (incarnation, past) = (facts.incarnation, &facts.past);
    let boot_id = BootId(sixteen("facts.boot_id", &facts.boot_id)?);
    let past = Past::read(incarnation, past).ok_or_else(|| {
        malformed("facts.past", &format!("{} bytes for incarnation {incarnation}", past.len()))
    })?;
    let recovered = facts.recovered;
    if recovered > facts.reached || recovered == Start::UNOPENED {
        let got = format!("{recovered}, but facts.reached is {}", facts.reached);
        return Err(malformed("facts.recovered", &got));
    }
    Ok(Start { incarnation, boot_id, recovered, past })
}

fn sixteen(field: &'static str, bytes: &[u8]) -> Result<[u8; 16], PeerFault> {
    bytes.try_into().map_err(|_| malformed(field, &format!("{} bytes, not 16", bytes.len())))
}

fn malformed(field: &str, got: &str) -> PeerFault {
    PeerFault::Malformed { why: format!("{field}: {got}") }
}

#[cfg(test)]
mod tests {
    use leasehold_disk::Identity;
    use leasehold_disk::fake::FakeDisk;

    use super::*;
    use crate::library::types::MemberRecord;

    const NOTE_EVERY: u64 = 10;

    /// Starts a node whose log is synced up to the group `recovered`.
    fn start(disk: &FakeDisk, node_id: u8, boot: u8, recovered: u64) -> (PeerAuth, Reached) {
        let (mount, own) = (disk.mount(), Member::example(node_id));
        let claimed = Identity::claim(&*mount, own.disk_id, BootId([boot; 16]));
        let mut identity = claimed.expect("the disk is well");
        identity.opened(&*mount, recovered).expect("the disk is well");
        let memory = PeerMemory::open(mount).expect("it was made");
        let (reached, identity) = (Reached::new(recovered), ClusterIdentity::default());
        let directory = Directory::default();
        let auth = PeerAuth::new(
            own,
            &identity.start,
            reached.clone(),
            memory,
            identity,
            directory,
            NOTE_EVERY,
        );
        (auth, reached)
    }

    fn says(from: &PeerAuth, to: &PeerAuth) -> Result<(), PeerFault> {
        to.verify_call(&from.call_to(&to.own))
    }

    #[test]
    fn a_node_without_a_cluster_follows_whoever_knows_the_id_of_its_disk() {
        let (node, _) = start(&FakeDisk::new(1), 1, 1, 0);
        let (caller, _) = start(&FakeDisk::new(2), 2, 2, 0);
        let secret = ClusterSecret::read(&[5; 16]).expect("16 bytes");
        caller.adopt(secret);
        let call = caller.call_to(&node.own);
        let guessed = pb::Call { to_disk_id: Bytes::from_static(&[1; 16]), ..call.clone() };
        assert!(node.admit(&guessed).is_err() && node.secret().is_none());
        assert_eq!(node.admit(&call), Ok(()));
        assert_eq!(caller.verify_answer(&node.own, &node.facts()), Ok(()));
    }

    #[test]
    fn a_known_peer_is_refused_as_soon_as_one_part_of_its_identity_is_wrong() {
        let list = |record| {
            let records = BTreeMap::from([(NodeId(1), record)]);
            Membership::new(vec![[NodeId(1)].into()], records).expect("the voter is listed")
        };
        let (record, disk) = (MemberRecord::example(1), FakeDisk::new(2));
        let (node, _) = start(&FakeDisk::new(1), 1, 1, 0);
        node.identity.learn(&list(record.clone())).expect("its first cluster");
        let (earlier, _) = start(&disk, 2, 2, 7);
        let (peer, _) = start(&disk, 2, 3, 7);
        peer.adopt(record.cluster.secret);
        let good = peer.call_to(&node.own);
        let called = |call: &pb::Call| node.admit(call).and_then(|()| node.verify_call(call));
        let old = pb::Facts { secret: peer.facts().secret, ..earlier.facts() };
        for wrong in [
            pb::Facts { secret: Bytes::new(), ..peer.facts() },
            pb::Facts { secret: Bytes::from_static(&[1; 16]), ..peer.facts() },
            pb::Facts { node_id: 1, ..peer.facts() },
            pb::Facts { boot_id: old.boot_id.clone(), ..peer.facts() },
            pb::Facts { incarnation: old.incarnation, ..peer.facts() },
            pb::Facts { past: Bytes::new(), ..peer.facts() },
            pb::Facts { recovered: 8, ..peer.facts() },
            pb::Facts { name: String::new(), ..peer.facts() },
            pb::Facts { client_address: String::new(), ..peer.facts() },
            pb::Facts { peer_address: String::new(), ..peer.facts() },
            old,
        ] {
            assert_eq!(called(&good), Ok(()));
            node.forget_all_but(&[NodeId(1), NodeId(2)].into());
            assert!(node.verify_answer(&peer.own, &wrong).is_err(), "{wrong:?}");
            let call = pb::Call { from: Some(wrong), ..good.clone() };
            assert!(called(&call).is_err(), "{call:?}");
        }
        assert!(called(&peer.call_to(&Member::example(3))).is_err(), "meant for another node");
        assert!(node.verify_answer(&Member::example(3), &peer.facts()).is_err());

        let secret = ClusterSecret::read(&[1; 16]).expect("16 bytes");
        let cluster = Arc::new(ClusterKey { secret, ..(*record.cluster).clone() });
        let foreign = list(MemberRecord { cluster, ..record.clone() });
        for auth in [&node, &peer] {
            assert_eq!(auth.check_members(&list(record.clone())), Ok(()));
            assert!(auth.check_members(&foreign).is_err());
            assert!(auth.check_members(&Membership::default()).is_err());
        }
        assert!(node.identity.learn(&foreign).is_err());

        // After a restart of which this node has only heard, the peer may run an older program.
        assert_eq!(node.directory.version(NodeId(2)), DataVersion::NEWEST);
        node.hear(&[start(&disk, 2, 4, 7).0.facts()]).expect("the disk is well");
        assert_eq!(node.directory.version(NodeId(2)), DataVersion::OLDEST);
        assert!(called(&good).is_err(), "this start is over");
    }

    #[test]
    fn whoever_heard_how_far_a_node_had_come_refuses_a_copy_of_its_disk_from_before() {
        let (ours, theirs) = (FakeDisk::new(1), FakeDisk::new(2));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, reached) = start(&theirs, 2, 2, 7);
        assert_eq!(says(&node, &peer), Ok(()));
        let copy = theirs.image();
        reached.raise(9);
        assert_eq!(says(&node, &peer), Ok(()), "the growth of the log is not compared");
        // In a stream of appends, node 2 reports only this number.
        peer.reached_by(NodeId(2)).raise(12);

        let old = says(&start(&copy, 2, 3, 11).0, &peer);
        assert!(
            matches!(&old, Err(PeerFault::Rejected { why })
                if why.contains("up to group 12") && why.contains("old copy")),
            "{old:?}"
        );
        // The peer still refuses the copy after a power failure, and after the copy's log has
        // grown.
        ours.crash_keeping(|_| false);
        let (peer, _) = start(&ours, 1, 4, 0);
        assert!(says(&start(&copy, 2, 5, 50).0, &peer).is_err());
        assert_eq!(says(&start(&theirs, 2, 6, 12).0, &peer), Ok(()));
    }

    #[test]
    fn what_was_only_heard_of_a_node_is_noted_when_it_has_grown_enough() {
        let (ours, theirs, leaders) = (FakeDisk::new(1), FakeDisk::new(2), FakeDisk::new(3));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, reached) = start(&theirs, 2, 2, 0);
        let (leader, _) = start(&leaders, 3, 3, 0);
        assert_eq!((says(&node, &leader), says(&leader, &peer)), (Ok(()), Ok(())));
        let (_, news) = leader.news(NodeId(1), 0).expect("it heard of a node");
        peer.hear(&news).expect("the disk is well");
        let copy = theirs.image();
        let mut writes = ours.writes();
        for (group, noted) in [(9, false), (10, true), (19, false), (20, true)] {
            reached.raise(group);
            assert_eq!(says(&node, &leader), Ok(()));
            peer.hear_reach(&leader.reach(NodeId(1)));
            if peer.is_note_due() {
                peer.note().expect("the disk is well");
            }
            assert_eq!(ours.writes() > writes, noted, "{group}");
            writes = ours.writes();
        }
        ours.crash_keeping(|_| false);
        let (peer, _) = start(&ours, 1, 4, 0);
        assert!(says(&start(&copy, 2, 5, 19).0, &peer).is_err());
        assert_eq!(says(&start(&theirs, 2, 6, 20).0, &peer), Ok(()));
    }

    #[test]
    fn how_far_another_run_has_come_says_nothing_about_the_one_that_is_known() {
        let (ours, theirs) = (FakeDisk::new(1), FakeDisk::new(2));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, _) = start(&theirs, 2, 2, 7);
        assert_eq!(says(&node, &peer), Ok(()));
        let boot_id = Bytes::copy_from_slice(&[9; 16]);
        let told = [pb::PeerReach { node_id: 2, boot_id, reached: 1_000 }];
        peer.hear_reach(&told);
        assert_eq!(says(&start(&theirs, 2, 3, 7).0, &peer), Ok(()));
    }

    #[test]
    fn a_node_that_says_it_found_more_than_it_has_is_malformed() {
        let (peer, _) = start(&FakeDisk::new(1), 1, 1, 0);
        let (node, _) = start(&FakeDisk::new(2), 2, 2, 7);
        for (recovered, reached) in [(8, 7), (Start::UNOPENED, Start::UNOPENED)] {
            let from = Some(pb::Facts { recovered, reached, ..node.facts() });
            let answer = peer.verify_call(&pb::Call { from, ..node.call_to(&peer.own) });
            assert!(matches!(answer, Err(PeerFault::Malformed { .. })), "{answer:?}");
        }
    }
}
