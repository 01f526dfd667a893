//! Checks that another node belongs to this cluster, and that a call has reached the right node.
//! The transport has already authenticated the other node.
//!
//! The [`RollbackDetector`] then checks the other node's disk. Openraft alone decides which nodes
//! are members, and which of them vote.

use std::sync::Arc;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_clock::Clock;
use leasehold_core::DataVersion;
use leasehold_disk::{BootRecord, SyncedGroup};

use super::rollback::RollbackDetector;
use super::rollback::peer_info::{malformed, to_peer_info};
use super::transport::PeerFault;
use crate::config::Member;
use crate::identity::ClusterIdentity;
use crate::library::types::{ClusterKey, Membership};

/// Verifies other nodes, and provides this node's own identity.
#[derive(Debug)]
pub(crate) struct PeerAuth {
    /// This node's own disk id, name and addresses.
    pub(crate) own: Member,
    /// The identity that this node sends to peers. `reached`, `cluster_id` and `time_token` are
    /// added for each message.
    peer_info: pb::PeerInfo,
    /// How far this node's log is synced: the number of the newest synced group. A group consists
    /// of the records that are written with one fsync.
    pub(crate) reached: SyncedGroup,
    pub(crate) identity: ClusterIdentity,
    pub(crate) rollback: RollbackDetector,
    pub(crate) clock: Arc<dyn Clock>,
}

impl PeerAuth {
    pub(crate) fn new(
        own: Member,
        start: &BootRecord,
        reached: SyncedGroup,
        identity: ClusterIdentity,
        rollback: RollbackDetector,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let peer_info = pb::PeerInfo {
            name: own.name.to_string(),
            client_address: own.client_address.to_string(),
            peer_address: own.peer_address.to_string(),
            data_version: DataVersion::NEWEST.number().into(),
            ..to_peer_info(own.node_id(), start, 0)
        };
        Self { own, peer_info, reached, identity, rollback, clock }
    }

    /// `None` if this node belongs to no cluster yet.
    pub(crate) fn cluster(&self) -> Option<Arc<ClusterKey>> {
        self.identity.cluster()
    }

    /// Refuses a caller of another cluster. A node without a cluster accepts any caller, and joins
    /// a cluster when it first stores one of that cluster's entries.
    pub(crate) fn admit(&self, call: &pb::Call) -> Result<(), PeerFault> {
        let from = call.from.as_ref().ok_or_else(|| malformed("call.from", "missing"))?;
        if self.cluster().is_some_and(|cluster| cluster.id.as_str() != from.cluster_id) {
            let why = "the caller does not belong to this cluster, so it cannot know the secret"
                .to_owned();
            return Err(PeerFault::Rejected { why });
        }
        Ok(())
    }

    /// Checks that a membership received from a peer belongs to this cluster.
    pub(crate) fn check_members(&self, members: &Membership) -> Result<(), PeerFault> {
        let listed = ClusterKey::from_members(members);
        let fits = listed.is_some_and(|listed| self.cluster().is_none_or(|own| own == *listed));
        match fits {
            true => Ok(()),
            false => Err(malformed("membership", "does not belong to this cluster")),
        }
    }

    /// This node's identity, sent with every call and response. It includes the synced log
    /// position, so call this only after the request has been processed.
    pub(crate) fn peer_info(&self) -> pb::PeerInfo {
        let cluster_id = self.cluster().map(|it| it.id.as_str().to_owned()).unwrap_or_default();
        let time_token = self.clock.time_token();
        pb::PeerInfo {
            reached: self.reached.get(),
            cluster_id,
            time_token,
            ..self.peer_info.clone()
        }
    }

    pub(crate) fn call_to(&self, member: &Member) -> pb::Call {
        pb::Call { from: Some(self.peer_info()), to_node_id: member.node_id().0 }
    }

    /// The caller's identity, if the call is meant for this node.
    pub(crate) fn caller<'a>(&self, call: &'a pb::Call) -> Result<&'a pb::PeerInfo, PeerFault> {
        if call.to_node_id != self.peer_info.node_id {
            let why = format!("expected another node at this address, but found {}", self.own.name);
            return Err(PeerFault::Rejected { why });
        }
        call.from.as_ref().ok_or_else(|| malformed("call.from", "missing"))
    }

    /// Verifies the node that answered a call to `expected`. May write to the disk, unless
    /// [`RollbackDetector::recognises`] that node.
    pub(crate) fn verify_answer(
        &self,
        expected: &Member,
        by: &pb::PeerInfo,
    ) -> Result<(), PeerFault> {
        let (expected_id, name) = (expected.node_id().0, &expected.name);
        if by.node_id != expected_id {
            let why = format!(
                "expected {name} (node {expected_id}) at this address, but found {} (node {}); if \
                 {name} lost its disk, replace it",
                by.name, by.node_id
            );
            return Err(PeerFault::Rejected { why });
        }
        let is_own = self.cluster().is_some_and(|own| own.id.as_str() == by.cluster_id);
        if !is_own && !by.cluster_id.is_empty() {
            let why = format!("{name} belongs to another cluster, {}", by.cluster_id);
            return Err(PeerFault::Rejected { why });
        }
        self.rollback.verify(by)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use leasehold_disk::{BootId, Identity, PeerMemory};
    use leasehold_fake_disk::FakeDisk;
    use leasehold_types::NodeId;

    use super::*;
    use crate::library::types::MemberRecord;
    use crate::peer::directory::Directory;
    use crate::secret::ClusterSecret;
    use crate::status::Failure;

    const SAVE_EVERY: u64 = 10;

    /// Starts a node whose log is synced up to the record group `recovered`.
    fn start(disk: &FakeDisk, node_id: u8, boot: u8, recovered: u64) -> (PeerAuth, SyncedGroup) {
        let (mount, own) = (disk.mount(), Member::example(node_id));
        let claimed = Identity::claim(&*mount, own.disk_id, BootId([boot; 16]));
        let mut identity = claimed.expect("the disk works");
        identity.opened(&*mount, recovered).expect("the disk works");
        let memory = PeerMemory::open(mount).expect("the file exists");
        let (reached, cluster) = (SyncedGroup::new(recovered), ClusterIdentity::default());
        let (directory, failure) = (Directory::default(), Failure::none());
        let rollback = RollbackDetector::new(own.clone(), memory, directory, failure, SAVE_EVERY);
        let clock = Arc::new(leasehold_clock::MachineClock);
        (PeerAuth::new(own, &identity.start, reached.clone(), cluster, rollback, clock), reached)
    }

    impl PeerAuth {
        fn verify_call(&self, call: &pb::Call) -> Result<(), PeerFault> {
            self.rollback.verify(self.caller(call)?)
        }
    }

    fn send_identity(from: &PeerAuth, to: &PeerAuth) -> Result<(), PeerFault> {
        to.verify_call(&from.call_to(&to.own))
    }

    #[test]
    fn a_known_peer_is_refused_if_any_identity_field_is_wrong() {
        let list = |record| {
            let records = BTreeMap::from([(NodeId(1), record)]);
            Membership::new(vec![[NodeId(1)].into()], records).expect("the voter is listed")
        };
        let (record, disk) = (MemberRecord::example(1), FakeDisk::new(2));
        let (node, _) = start(&FakeDisk::new(1), 1, 1, 0);
        node.identity.learn(&list(record.clone())).expect("its first cluster");
        let (earlier, _) = start(&disk, 2, 2, 7);
        let (peer, _) = start(&disk, 2, 3, 7);
        peer.identity.learn(&list(record.clone())).expect("its first cluster");
        let good = peer.call_to(&node.own);
        let called = |call: &pb::Call| node.admit(call).and_then(|()| node.verify_call(call));
        let old = pb::PeerInfo { cluster_id: peer.peer_info().cluster_id, ..earlier.peer_info() };
        for wrong in [
            pb::PeerInfo { cluster_id: "other".to_owned(), ..peer.peer_info() },
            pb::PeerInfo { node_id: 1, ..peer.peer_info() },
            pb::PeerInfo { boot_id: old.boot_id.clone(), ..peer.peer_info() },
            pb::PeerInfo { incarnation: old.incarnation, ..peer.peer_info() },
            pb::PeerInfo { past: Bytes::new(), ..peer.peer_info() },
            pb::PeerInfo { recovered: 8, ..peer.peer_info() },
            pb::PeerInfo { name: String::new(), ..peer.peer_info() },
            pb::PeerInfo { client_address: String::new(), ..peer.peer_info() },
            pb::PeerInfo { peer_address: String::new(), ..peer.peer_info() },
            old,
        ] {
            assert_eq!(called(&good), Ok(()));
            node.rollback.retain_members(&[NodeId(1), NodeId(2)].into());
            assert!(node.verify_answer(&peer.own, &wrong).is_err(), "{wrong:?}");
            let call = pb::Call { from: Some(wrong), ..good.clone() };
            assert!(called(&call).is_err(), "{call:?}");
        }
        assert!(node.admit(&earlier.call_to(&node.own)).is_err(), "it belongs to no cluster");
        assert!(called(&peer.call_to(&Member::example(3))).is_err(), "meant for another node");
        assert!(node.verify_answer(&Member::example(3), &peer.peer_info()).is_err());

        let secret = ClusterSecret::read(&[1; 16]).expect("16 bytes");
        let cluster = Arc::new(ClusterKey { secret, ..(*record.cluster).clone() });
        let foreign = list(MemberRecord { cluster, ..record.clone() });
        for auth in [&node, &peer] {
            assert_eq!(auth.check_members(&list(record.clone())), Ok(()));
            assert!(auth.check_members(&foreign).is_err());
            assert!(auth.check_members(&Membership::default()).is_err());
        }
        assert!(node.identity.learn(&foreign).is_err());

        // This node learns of the peer's restart only indirectly, so it must assume that the peer
        // now runs an older binary.
        assert_eq!(node.rollback.directory.version(NodeId(2)), DataVersion::NEWEST);
        node.rollback
            .record_starts(&[start(&disk, 2, 4, 7).0.peer_info()])
            .expect("the disk works");
        assert_eq!(node.rollback.directory.version(NodeId(2)), DataVersion::OLDEST);
        assert!(called(&good).is_err(), "this start is over");
    }

    #[test]
    fn a_peer_refuses_a_disk_copy_with_a_shorter_log() {
        let (ours, theirs) = (FakeDisk::new(1), FakeDisk::new(2));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, reached) = start(&theirs, 2, 2, 7);
        assert_eq!(send_identity(&node, &peer), Ok(()));
        let copy = theirs.image();
        reached.raise(9);
        assert_eq!(send_identity(&node, &peer), Ok(()), "the growth of the log is not compared");
        // In a stream of appends, node 2 reports only its newest synced record group.
        peer.rollback.synced_group_counter(NodeId(2)).raise(12);

        let old = send_identity(&start(&copy, 2, 3, 11).0, &peer);
        assert!(
            matches!(&old, Err(PeerFault::Rejected { why })
                if why.contains("record group 12") && why.contains("old copy")),
            "{old:?}"
        );
        // The peer still refuses the copy after a power failure, and after the copy's log has
        // grown.
        ours.crash_keeping(|_| false);
        let (peer, _) = start(&ours, 1, 4, 0);
        assert!(send_identity(&start(&copy, 2, 5, 50).0, &peer).is_err());
        assert_eq!(send_identity(&start(&theirs, 2, 6, 12).0, &peer), Ok(()));
    }

    #[test]
    fn a_peer_log_position_is_persisted_only_after_it_advances_by_the_threshold() {
        let (ours, theirs, leaders) = (FakeDisk::new(1), FakeDisk::new(2), FakeDisk::new(3));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, reached) = start(&theirs, 2, 2, 0);
        let (leader, _) = start(&leaders, 3, 3, 0);
        assert_eq!(
            (send_identity(&node, &leader), send_identity(&leader, &peer)),
            (Ok(()), Ok(()))
        );
        let (_, starts) = leader.rollback.starts(NodeId(1), 0).expect("it heard of a node");
        peer.rollback.record_starts(&starts).expect("the disk works");
        let copy = theirs.image();
        let mut writes = ours.writes();
        for (group, saved) in [(9, false), (10, true), (19, false), (20, true)] {
            reached.raise(group);
            assert_eq!(send_identity(&node, &leader), Ok(()));
            peer.rollback.record_positions(&leader.rollback.peer_positions(NodeId(1)));
            if peer.rollback.is_save_due() {
                peer.rollback.save().expect("the disk works");
            }
            assert_eq!(ours.writes() > writes, saved, "{group}");
            writes = ours.writes();
        }
        ours.crash_keeping(|_| false);
        let (peer, _) = start(&ours, 1, 4, 0);
        assert!(send_identity(&start(&copy, 2, 5, 19).0, &peer).is_err());
        assert_eq!(send_identity(&start(&theirs, 2, 6, 20).0, &peer), Ok(()));
    }

    #[test]
    fn a_log_position_reported_for_an_unknown_boot_id_is_ignored() {
        let (ours, theirs) = (FakeDisk::new(1), FakeDisk::new(2));
        let (peer, _) = start(&ours, 1, 1, 0);
        let (node, _) = start(&theirs, 2, 2, 7);
        assert_eq!(send_identity(&node, &peer), Ok(()));
        let boot_id = Bytes::copy_from_slice(&[9; 16]);
        let reported = [pb::PeerReach { node_id: 2, boot_id, reached: 1_000 }];
        peer.rollback.record_positions(&reported);
        assert_eq!(send_identity(&start(&theirs, 2, 3, 7).0, &peer), Ok(()));
    }

    #[test]
    fn a_peer_call_is_malformed_if_its_recovered_position_exceeds_its_synced_position() {
        let (peer, _) = start(&FakeDisk::new(1), 1, 1, 0);
        let (node, _) = start(&FakeDisk::new(2), 2, 2, 7);
        for (recovered, reached) in [(8, 7), (BootRecord::UNOPENED, BootRecord::UNOPENED)] {
            let from = Some(pb::PeerInfo { recovered, reached, ..node.peer_info() });
            let answer = peer.verify_call(&pb::Call { from, ..node.call_to(&peer.own) });
            assert!(matches!(answer, Err(PeerFault::Malformed { .. })), "{answer:?}");
        }
    }
}
