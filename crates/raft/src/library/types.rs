//! The types that openraft works with. There is one leader per term, as in Raft (Ongaro and
//! Ousterhout, 2014), so the term alone identifies a leadership.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use leasehold_core::{Batch, DecodeError, Outcome};
use leasehold_types::{ClusterId, NodeId};
use openraft::RaftTypeConfig;
use openraft::entry::EntryPayload;
use openraft::impls::{InlineBatch, ProgressResponder};
use openraft::vote::leader_id_std;
use openraft_rt::AsyncRuntime;

use crate::config::Member;
use crate::secret::ClusterSecret;

/// Openraft's type configuration, for the runtime `RT`.
pub(crate) type Types<RT> = TypeConfig<PhantomData<fn() -> RT>>;

/// The parameter is a `PhantomData`, because runtimes do not implement the derived traits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig<P>(P);

/// A term and a candidate of that term. The candidate may not have won the election.
pub(crate) type LeaderId = leader_id_std::LeaderId<u64, NodeId>;
/// The term of an elected leader.
pub(crate) type Leadership = leader_id_std::CommittedLeaderId<u64>;
/// The term and index of a log entry.
pub(crate) type LogId = openraft::LogId<Leadership>;
/// A vote for a candidate, and whether a majority has granted it.
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Payload = EntryPayload<LogData, Membership>;
pub(crate) type Entry = openraft::Entry<Leadership, Payload>;
/// The members of the cluster, and which of them vote.
pub(crate) type Membership = openraft::Membership<NodeId, MemberRecord>;
/// The members, and the id of the log entry that lists them.
pub(crate) type StoredMembership = openraft::StoredMembership<Leadership, Membership>;
/// The last log entry that a snapshot covers, and the members at that point.
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<Leadership, Membership>;
pub(crate) type Metrics<RT> = openraft::metrics::RaftMetrics<Types<RT>>;
pub(crate) type AppendRequest<RT> = openraft::raft::AppendEntriesRequest<Types<RT>>;
pub(crate) type AppendResult<RT> = openraft::raft::AppendResult<Types<RT>>;
pub(crate) type VoteRequest<RT> = openraft::raft::VoteRequest<Types<RT>>;
pub(crate) type VoteResponse<RT> = openraft::raft::VoteResponse<Types<RT>>;

impl<RT: AsyncRuntime> RaftTypeConfig for Types<RT> {
    type D = LogData;
    type R = EntryOutcomes;
    type NodeId = NodeId;
    type Node = MemberRecord;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<NodeId, MemberRecord>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = RT;
    type Responder<T>
        = ProgressResponder<Self, T>
    where
        T: Send + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::AnyError;
}

/// The immutable data of a cluster, fixed when it is initialised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterKey {
    pub(crate) id: ClusterId,
    pub(crate) secret: ClusterSecret,
    /// The encoded [`LeaseState`](leasehold_core::LeaseState) with which the cluster began.
    pub(crate) initial_state: Bytes,
}

impl ClusterKey {
    /// Returns `None` if there are no members, as in a log without entries.
    pub(crate) fn from_members(members: &Membership) -> Option<&Arc<Self>> {
        members.nodes().next().map(|(_, member)| &member.cluster)
    }
}

/// A member in the replicated list. Every record also contains the cluster's key and its
/// [`leavers`], because openraft's membership type has no other place for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberRecord {
    pub(crate) member: Member,
    pub(crate) cluster: Arc<ClusterKey>,
    pub(crate) leavers: Arc<[Member]>,
}

/// Whether the voters for which `agrees` is true form a quorum. During joint consensus, this needs
/// a majority of both voter sets.
pub(crate) fn is_majority(members: &Membership, agrees: impl Fn(NodeId) -> bool) -> bool {
    let sets = members.get_joint_config();
    sets.iter().all(|set| set.iter().filter(|id| agrees(**id)).count() > set.len() / 2)
}

/// The nodes whose removal was started most recently, oldest first. A removal is complete once the
/// node is no longer a member.
pub(crate) fn leavers(members: &Membership) -> Arc<[Member]> {
    members.nodes().next().map(|(_, record)| record.leavers.clone()).unwrap_or_default()
}

/// The members of a cluster, as they are written into its log.
pub(crate) fn records(
    members: impl IntoIterator<Item = Member>,
    cluster: &Arc<ClusterKey>,
    leavers: &Arc<[Member]>,
) -> BTreeMap<NodeId, MemberRecord> {
    let record = |member: Member| {
        let (cluster, leavers) = (cluster.clone(), leavers.clone());
        (member.node_id(), MemberRecord { member, cluster, leavers })
    };
    members.into_iter().map(record).collect()
}

#[cfg(test)]
impl MemberRecord {
    pub(crate) fn example(id: u8) -> Self {
        let id_of_cluster = leasehold_types::ClusterId::new("test").expect("a good id");
        let secret = crate::secret::ClusterSecret::read(&[9; 16]).expect("16 bytes");
        let initial_state = leasehold_core::LeaseState::new(Default::default()).snapshot().into();
        let cluster = Arc::new(ClusterKey { id: id_of_cluster, secret, initial_state });
        Self { member: Member::example(id), cluster, leavers: Arc::default() }
    }
}

/// The data of a log entry: an encoded [`leasehold_core::Batch`]. The leader encodes it once, and
/// the same bytes go to the disk, to the peers and into `apply`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LogData {
    pub(crate) bytes: Bytes,
}

impl LogData {
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self { bytes }
    }

    /// Encodes a batch. The bytes are copied, because the log would otherwise retain the buffer's
    /// spare capacity.
    pub(crate) fn from_batch(batch: &Batch) -> Self {
        Self::new(Bytes::copy_from_slice(&batch.encode()))
    }

    /// Checks that the bytes are a valid batch. They are copied, because a slice would keep the
    /// connection's whole receive buffer alive.
    pub(crate) fn checked(bytes: &[u8]) -> Result<Self, DecodeError> {
        Batch::check(bytes)?;
        Ok(Self::new(Bytes::copy_from_slice(bytes)))
    }

    pub(crate) fn decode(&self) -> Result<Batch, DecodeError> {
        Batch::decode(&self.bytes)
    }
}

impl fmt::Display for LogData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.bytes.len())
    }
}

impl fmt::Debug for LogData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The outcomes of an entry's commands, in the same order. Empty for an entry without commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryOutcomes(pub(crate) Vec<Outcome>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_data_displays_its_size_but_not_its_contents() {
        assert_eq!(LogData::new(Bytes::from_static(b"abc")).to_string(), "batch of 3 bytes");
    }
}
