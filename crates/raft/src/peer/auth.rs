//! Authenticates other nodes, so that strangers take no part in the cluster.
//!
//! A node that calls must know the cluster's secret. Without it, the node learns nothing, and
//! nothing that it sends is stored. A node that belongs to no cluster yet does not know the secret.
//! It accepts a call that names the id of its disk ([`PeerAuth::admit`]). The node shows this id
//! only at its port for clients, in `AdminService.NodeInfo`.
//!
//! The [`RollbackDetector`] then checks the other node's disk. The consensus library alone decides
//! which nodes are members, and which of them vote.

use std::sync::Arc;

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::DataVersion;
use leasehold_disk::{Reached, Start};
use parking_lot::Mutex;

use super::rollback::RollbackDetector;
use super::rollback::facts::{facts_of, malformed};
use super::transport::PeerFault;
use crate::config::Member;
use crate::identity::ClusterIdentity;
use crate::library::types::{ClusterKey, Membership};
use crate::secret::{ClusterSecret, same_key};

/// Verifies other nodes, and provides this node's own identity.
#[derive(Debug)]
pub(crate) struct PeerAuth {
    /// This node, as the other members know it.
    pub(crate) own: Member,
    /// The facts that this node sends about itself. `reached` and `secret` are added for each
    /// message.
    facts: pb::Facts,
    /// How far this node's log is synced: the number of the newest synced group. A group consists
    /// of the records that are written with one sync.
    pub(crate) reached: Reached,
    identity: ClusterIdentity,
    /// The secret of the future cluster, while this node belongs to no cluster.
    early_secret: Mutex<Option<ClusterSecret>>,
    pub(crate) rollback: RollbackDetector,
}

impl PeerAuth {
    pub(crate) fn new(
        own: Member,
        start: &Start,
        reached: Reached,
        identity: ClusterIdentity,
        rollback: RollbackDetector,
    ) -> Self {
        let facts = pb::Facts {
            name: own.name.to_string(),
            client_address: own.client_address.to_string(),
            peer_address: own.peer_address.to_string(),
            data_version: DataVersion::NEWEST.number().into(),
            ..facts_of(own.node_id(), start, 0)
        };
        Self { own, facts, reached, identity, early_secret: Mutex::default(), rollback }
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
        pb::Facts { reached: self.reached.get(), secret, ..self.facts.clone() }
    }

    pub(crate) fn call_to(&self, member: &Member) -> pb::Call {
        let to_disk_id = Bytes::copy_from_slice(&member.disk_id.0);
        pb::Call { from: Some(self.facts()), to_disk_id }
    }

    /// Verifies a caller that [`Self::admit`] has accepted. May write to the disk, unless
    /// [`RollbackDetector::recognises`] the caller.
    pub(crate) fn verify_call(&self, call: &pb::Call) -> Result<(), PeerFault> {
        let from = call.from.as_ref().ok_or_else(|| malformed("call.from", "missing"))?;
        // First, because the caller may have moved to the address of the node that it wants to
        // reach.
        self.rollback.verify(from)?;
        if !same_key(&self.own.disk_id.0, &call.to_disk_id) {
            let why =
                format!("another node was called, but {} answers at this address", self.own.name);
            return Err(PeerFault::Rejected { why });
        }
        Ok(())
    }

    /// Verifies the node that answered a call to `expected`. May write to the disk, unless
    /// [`RollbackDetector::recognises`] that node.
    pub(crate) fn verify_answer(&self, expected: &Member, by: &pb::Facts) -> Result<(), PeerFault> {
        let (expected_id, name) = (expected.node_id().0, &expected.name);
        if by.node_id != expected_id {
            let why = format!(
                "{name} (node {expected_id}) was called, but {} (node {}) answered; if {name} lost \
                 its disk, replace it",
                by.name, by.node_id
            );
            return Err(PeerFault::Rejected { why });
        }
        if !self.secret().is_some_and(|secret| secret.is(&by.secret)) {
            let why = format!("{name} does not know this cluster's secret");
            return Err(PeerFault::Rejected { why });
        }
        self.rollback.verify(by)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use leasehold_disk::{BootId, Identity, PeerMemory};
    use leasehold_fake_disk::FakeDisk;
    use leasehold_types::NodeId;

    use super::*;
    use crate::library::types::MemberRecord;
    use crate::peer::directory::Directory;
    use crate::status::Failure;

    const SAVE_EVERY: u64 = 10;

    /// Starts a node whose log is synced up to the group `recovered`.
    fn start(disk: &FakeDisk, node_id: u8, boot: u8, recovered: u64) -> (PeerAuth, Reached) {
        let (mount, own) = (disk.mount(), Member::example(node_id));
        let claimed = Identity::claim(&*mount, own.disk_id, BootId([boot; 16]));
        let mut identity = claimed.expect("the disk is well");
        identity.opened(&*mount, recovered).expect("the disk is well");
        let memory = PeerMemory::open(mount).expect("it was made");
        let (reached, cluster) = (Reached::new(recovered), ClusterIdentity::default());
        let (directory, failure) = (Directory::default(), Failure::none());
        let rollback = RollbackDetector::new(own.clone(), memory, directory, failure, SAVE_EVERY);
        (PeerAuth::new(own, &identity.start, reached.clone(), cluster, rollback), reached)
    }

    fn says(from: &PeerAuth, to: &PeerAuth) -> Result<(), PeerFault> {
        to.verify_call(&from.call_to(&to.own))
    }

    #[test]
    fn a_node_without_a_cluster_follows_a_caller_that_knows_the_id_of_its_disk() {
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
            node.rollback.forget_all_but(&[NodeId(1), NodeId(2)].into());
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
        assert_eq!(node.rollback.directory.version(NodeId(2)), DataVersion::NEWEST);
        node.rollback.hear_starts(&[start(&disk, 2, 4, 7).0.facts()]).expect("the disk is well");
        assert_eq!(node.rollback.directory.version(NodeId(2)), DataVersion::OLDEST);
        assert!(called(&good).is_err(), "this start is over");
    }

    #[test]
    fn a_peer_that_heard_how_far_a_node_had_come_refuses_a_copy_of_its_disk_from_before() {
        let (ours, theirs) = (FakeDisk::new(1), FakeDisk::new(2));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, reached) = start(&theirs, 2, 2, 7);
        assert_eq!(says(&node, &peer), Ok(()));
        let copy = theirs.image();
        reached.raise(9);
        assert_eq!(says(&node, &peer), Ok(()), "the growth of the log is not compared");
        // In a stream of appends, node 2 reports only this number.
        peer.rollback.reached_by(NodeId(2)).raise(12);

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
    fn what_was_only_heard_of_a_node_is_saved_when_it_has_grown_enough() {
        let (ours, theirs, leaders) = (FakeDisk::new(1), FakeDisk::new(2), FakeDisk::new(3));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, reached) = start(&theirs, 2, 2, 0);
        let (leader, _) = start(&leaders, 3, 3, 0);
        assert_eq!((says(&node, &leader), says(&leader, &peer)), (Ok(()), Ok(())));
        let (_, starts) = leader.rollback.starts(NodeId(1), 0).expect("it heard of a node");
        peer.rollback.hear_starts(&starts).expect("the disk is well");
        let copy = theirs.image();
        let mut writes = ours.writes();
        for (group, saved) in [(9, false), (10, true), (19, false), (20, true)] {
            reached.raise(group);
            assert_eq!(says(&node, &leader), Ok(()));
            peer.rollback.hear_reach(&leader.rollback.reach(NodeId(1)));
            if peer.rollback.is_save_due() {
                peer.rollback.save().expect("the disk is well");
            }
            assert_eq!(ours.writes() > writes, saved, "{group}");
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
        let reported = [pb::PeerReach { node_id: 2, boot_id, reached: 1_000 }];
        peer.rollback.hear_reach(&reported);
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
