//! Initialises a cluster, and changes its members.
//!
//! An operator requests a change, and repeats the request until it is done ([`Members::change`]).
//! Each request takes the next step that is possible, and the log alone records which steps are
//! done. So a change can be interrupted anywhere, and any leader can complete it:
//!
//! 1. The new members get the log, but do not vote (learners).
//! 2. When they have caught up, they become voters, and the removed members leave. Both happen in
//!    one joint consensus change (Ongaro and Ousterhout, 2014, section 6): first, decisions need a
//!    majority of both the old and the new voters. Openraft skips this stage if all old and new
//!    majorities overlap, as when only one voter joins or leaves (Ongaro, PhD thesis, 4.1).
//!
//! If the leader dies during the joint change, the next leader completes it ([`Members::run`]).
//!
//! The entry that begins a removal also adds the node to `leavers`, the list of removed nodes. This
//! list proves to a node that it was removed. With it, a retried command can distinguish a removed
//! member from a misspelt name.

mod replace;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use leasehold_api::Problem;
use leasehold_core::{DataVersion, LeaseState, Settings};
use leasehold_types::{BadField, ClusterId, Fault, MembersRefusal, Name, NodeId, command_line};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ChangeMembershipError::{InProgress, UncommittedLeaderLog};
use openraft::errors::ClientWriteError::{
    ChangeMembershipError, ForwardToLeader, PreconditionFailed,
};
use openraft::errors::RaftError;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant, ServerState};
use openraft_rt::AsyncRuntime;
use rand::Rng;

use crate::barrier::ReadIndexes;
use crate::config::{ClusterInit, Member};
use crate::library::types::{
    ClusterKey, LogId, MemberRecord, Membership, Metrics, leavers, records,
};
use crate::peer::leader_view::LeaderView;
use crate::peer::transport::Lane;
use crate::replica::Replica;
use crate::secret::ClusterSecret;

/// The maximum number of voters. More voters would slow down every write without adding safety.
const VOTERS_MAX: u64 = 9;

/// A learner is promoted when it lags by at most this many entries. One append then catches it up,
/// so it does not delay commits.
const ENTRIES_BEHIND_MAX: u64 = 16;

/// How many removed nodes the membership remembers.
const LEAVERS_MAX: usize = 32;

/// The state of a membership change after a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembersChange {
    /// The change is complete. The new membership is committed, and a majority has confirmed that
    /// it is current.
    Done,
    /// The change is incomplete, so repeat the request. The listed learners are still catching up.
    InProgress(Vec<LaggingLearner>),
}

/// A new member that does not have the whole log yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaggingLearner {
    /// The member.
    pub member: Member,
    /// The number of log entries by which the member lags.
    pub entries_behind: u64,
}

/// A committed member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedMembers {
    /// Voters and learners.
    pub members: Vec<Member>,
    /// The members that vote.
    pub voters: BTreeSet<NodeId>,
    /// The nodes whose removal was started most recently. A removal is complete once the node is no
    /// longer in `members`.
    pub leavers: Vec<Member>,
    /// The log entry that contains the list.
    pub(crate) set_by: LogId,
}

impl CommittedMembers {
    pub(crate) fn removed(&self) -> impl Iterator<Item = NodeId> {
        let is_gone = |id: &NodeId| self.members.iter().all(|member| member.node_id() != *id);
        self.leavers.iter().map(Member::node_id).filter(is_gone)
    }
}

/// Initialises the cluster and changes its members, one change at a time.
pub(crate) struct Members<RT: AsyncRuntime> {
    pub(crate) replica: Arc<Replica<RT>>,
    pub(crate) read_indexes: Arc<ReadIndexes<RT>>,
    pub(crate) cluster_name: Name,
    /// The settings of a cluster that this node initialises.
    pub(crate) settings: Settings,
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl<RT: AsyncRuntime> Members<RT> {
    /// Initialises a cluster. This node must be one of its members, and all members must be up and
    /// belong to no cluster.
    pub(crate) async fn init(&self, cluster_init: ClusterInit) -> Result<ClusterId, Problem> {
        let ClusterInit { members, state, uptime_min } = cluster_init;
        let _changing = self.changing.lock().await;
        if let Some(cluster) = self.replica.peers.auth.cluster() {
            let cluster_id = cluster.id.to_string();
            return Err(MembersRefusal::AlreadyInitialised { cluster_id }.into());
        }
        let own = self.replica.own();
        if !members.contains(own) {
            let allowed =
                format!("a list that includes the node that initialises the cluster, {}", own.name);
            return Err(BadField::new("members", "other nodes", allowed).into());
        }
        check_size(members.len())?;
        check_names(&members, &members)?;
        let secret = ClusterSecret::generate::<RT>();
        let id = ClusterId::generate(&self.cluster_name, RT::thread_rng().next_u64());
        let others = || members.iter().filter(|member| *member != own);
        let uptimes = self.introduce_to_all(others()).await?;
        for (member, uptime) in others().zip(uptimes).chain([(own, self.replica.uptime())]) {
            check_uptime(member, uptime, uptime_min)?;
        }
        let state = state.unwrap_or_else(|| LeaseState::new(self.settings.clone()));
        // Choose the data version now, while all members are up. Later, a single member that is
        // down would block the upgrade to this version.
        let directory = &self.replica.directory;
        let version = members.iter().map(|member| directory.version(member.node_id())).min();
        let initial_state =
            state.with_version(version.unwrap_or(DataVersion::OLDEST)).snapshot().into();
        let cluster = Arc::new(ClusterKey { id: id.clone(), secret, initial_state });
        let (members, records) = (names(&members), records(members, &cluster, &Arc::default()));
        match self.replica.raft.initialize(records).await {
            Ok(()) => {
                tracing::info!(cluster = %id, members, "this node has initialised a cluster");
                Ok(id)
            }
            Err(RaftError::Fatal(_)) => Err(Fault::ShuttingDown.into()),
            Err(RaftError::APIError(_)) => Err(MembersRefusal::HasVoted.into()),
        }
    }

    /// Probes all prospective members. Returns how long each has run.
    async fn introduce_to_all(
        &self,
        nodes: impl Iterator<Item = &Member>,
    ) -> Result<Vec<Duration>, Problem> {
        let calls = nodes.map(|node| async move {
            let reply = self.replica.introduce_to(node, Lane::Urgent).await;
            Ok(Duration::from_millis(reply.map_err(|fault| cannot_join(node, fault))?.uptime_ms))
        });
        future::join_all(calls).await.into_iter().collect()
    }

    /// Contacts members at their new addresses. Both sides of such a call verify each other, and
    /// then put the other's addresses into their directories. So they can elect a leader, which
    /// writes the addresses to the log ([`Self::reconcile`]).
    pub(crate) async fn readdress(&self, nodes: &[Member]) -> Result<bool, Problem> {
        let listed = self.replica.metrics().membership_config;
        let logged = |node: &Member| Some(&listed.membership().get_node(&node.node_id())?.member);
        let left = leavers(listed.membership());
        let has_left = |node: &Member| left.iter().any(|old| old.node_id() == node.node_id());
        if let Some(removed) = nodes.iter().find(|node| logged(node).is_none() && has_left(node)) {
            return Err(MembersRefusal::WasRemoved { name: removed.name.to_string() }.into());
        }
        // Members report their disk id without its secret part.
        let with_key = |node: &Member| {
            let disk_id = logged(node)?.disk_id;
            let is_member = [disk_id, disk_id.without_key()].contains(&node.disk_id);
            is_member.then(|| Member { disk_id, ..node.clone() })
        };
        let members: Vec<Member> = nodes.iter().filter_map(with_key).collect();
        let others = members.iter().filter(|node| *node != self.replica.own());
        let reached = self.introduce_to_all(others).await;
        if members.iter().all(|node| logged(node) == Some(node)) {
            return Ok(true);
        }
        self.reconcile().await;
        reached.map(|_| false)
    }

    /// Takes the next steps of a membership change. Adding a voter or removing a non-member is a
    /// no-op.
    pub(crate) async fn change(
        &self,
        add: Vec<Member>,
        remove: &BTreeSet<NodeId>,
    ) -> Result<MembersChange, Problem> {
        let _changing = self.changing.lock().await;
        let cluster = self.replica.peers.auth.cluster().ok_or_else(|| self.no_leader())?;
        let metrics = self.as_leader()?;
        let known = metrics.membership_config.membership().clone();
        if let [_, goal] = known.get_joint_config().as_slice() {
            self.complete(&metrics, goal).await?;
            return Ok(MembersChange::InProgress(Vec::new()));
        }
        let new = |member: &&Member| known.get_node(&member.node_id()).is_none();
        let new: Vec<Member> = add.iter().filter(new).cloned().collect();
        let left = leavers(&known);
        let was_removed = |node: &&Member| left.iter().any(|old| old.node_id() == node.node_id());
        if let Some(removed) = new.iter().find(was_removed) {
            return Err(MembersRefusal::WasRemoved { name: removed.name.to_string() }.into());
        }
        let voters: BTreeSet<NodeId> = known.voter_ids().collect();
        let added: BTreeSet<NodeId> = add.iter().map(Member::node_id).collect();
        let mut after = &(&voters | &added) - remove;
        check_size(after.len())?;
        let stay = known.nodes().filter(|(id, _)| !remove.contains(id));
        let stay: Vec<Member> = stay.map(|(_, record)| record.member.clone()).collect();
        check_names(&add, &[&stay[..], &new].concat())?;
        self.check_addresses(&new, &stay)?;

        let leaves = |id: &&NodeId| known.get_node(id).is_some() && !voters.contains(id);
        let learners: BTreeSet<NodeId> = remove.iter().filter(leaves).copied().collect();
        if !learners.is_empty() {
            let listed = self.with_leavers(&known, &cluster, &learners);
            let change = ChangeMembers::Batch(vec![listed, ChangeMembers::RemoveNodes(learners)]);
            self.propose(&metrics, change).await?;
            return Ok(MembersChange::InProgress(Vec::new()));
        }
        if !new.is_empty() {
            self.introduce_to_all(new.iter()).await?;
            self.check_versions(&new)?;
            tracing::info!(members = names(&new), "adding learners");
            self.propose(&metrics, ChangeMembers::AddNodes(records(new, &cluster, &left))).await?;
            return Ok(MembersChange::InProgress(Vec::new()));
        }
        let behind = self.lagging_learners(&metrics, &add, &voters);
        if !behind.is_empty() {
            return Ok(MembersChange::InProgress(behind));
        }
        if after != voters {
            self.check_majority(&after).await?;
            if remove.contains(&metrics.id) {
                let has_successor =
                    self.replica.successor(&metrics, |id| after.contains(&id)).is_some();
                if has_successor || after.is_subset(&voters) {
                    self.transfer_leadership_to_one_of(&metrics, &after);
                    return Err(self.no_leader());
                }
                // Only a voter can become the leader, so keep this leader until the new members are
                // promoted.
                after.insert(metrics.id);
            }
            let voters = after.iter().filter_map(|id| Some(known.get_node(id)?.member.clone()));
            tracing::info!(voters = names(&voters.collect::<Vec<_>>()), "changing the voters");
            let listed = self.with_leavers(&known, &cluster, remove);
            let change = ChangeMembers::Batch(vec![listed, ChangeMembers::ReplaceAllVoters(after)]);
            self.propose(&metrics, change).await?;
            return Ok(MembersChange::InProgress(Vec::new()));
        }
        self.confirm(&metrics).await
    }

    /// Checks that the membership in `metrics` is committed and current. A leader uses a membership
    /// as soon as it is appended, but a newer leader may have dropped or replaced it.
    async fn confirm(&self, metrics: &Metrics<RT>) -> Result<MembersChange, Problem> {
        let caught_up = async {
            let point = self.read_indexes.as_leader().await?;
            let mut newer = self.replica.raft.metrics();
            let applied = newer.wait_until(|now| now.last_applied >= Some(point)).await;
            applied.map(drop).map_err(|_| Fault::ShuttingDown)
        };
        let caught_up = self.replica.timeout(self.replica.timing.barrier_deadline, caught_up).await;
        caught_up.ok_or_else(|| self.no_leader())??;
        let committed = self.committed().map(|list| list.set_by);
        Ok(match committed == *metrics.membership_config.log_id() {
            true => MembersChange::Done,
            false => MembersChange::InProgress(Vec::new()),
        })
    }

    /// The change that adds the members in `leave` to the list of removed nodes.
    fn with_leavers(
        &self,
        known: &Membership,
        cluster: &Arc<ClusterKey>,
        leave: &BTreeSet<NodeId>,
    ) -> ChangeMembers<NodeId, MemberRecord> {
        let members = || known.nodes().map(|(_, record)| &record.member);
        let mut left = leavers(known).to_vec();
        for member in members().filter(|member| leave.contains(&member.node_id())) {
            left.retain(|old| old.node_id() != member.node_id());
            left.push(self.replica.directory.member(member));
        }
        let newest = left[left.len().saturating_sub(LEAVERS_MAX)..].into();
        ChangeMembers::SetNodes(records(members().cloned(), cluster, &newest))
    }

    /// Refuses a new node that has the same address as a remaining member.
    fn check_addresses(&self, new: &[Member], stay: &[Member]) -> Result<(), BadField> {
        let address_of = |old| self.replica.directory.member(old).peer_address;
        for Member { peer_address, .. } in new {
            if let Some(old) = stay.iter().find(|old| address_of(*old) == *peer_address) {
                let allowed = format!(
                    "an address that no member uses; to replace {}, run `{}`",
                    old.name,
                    command_line("cluster replace", &[old.name.as_str()], "")
                );
                return Err(BadField::new("peer_address", peer_address.to_string(), allowed));
            }
        }
        Ok(())
    }

    /// Refuses a node whose binary is too old for the log's data version.
    fn check_versions(&self, new: &[Member]) -> Result<(), MembersRefusal> {
        let summary = self.replica.progress.borrow().summary;
        let used = summary.map_or(DataVersion::OLDEST, |now| now.version);
        let directory = &self.replica.directory;
        let why = "the node runs an older version of leasehold, which cannot read the log of this \
            cluster";
        let old = new.iter().find(|node| directory.version(node.node_id()) < used);
        old.map_or(Ok(()), |old| Err(cannot_join(old, why)))
    }

    /// The members in `add` that cannot vote yet, because they lag too far behind.
    fn lagging_learners(
        &self,
        metrics: &Metrics<RT>,
        add: &[Member],
        voters: &BTreeSet<NodeId>,
    ) -> Vec<LaggingLearner> {
        let last = metrics.last_log_index.map_or(0, |last| last + 1);
        let reached = |id| metrics.replication.as_ref()?.get(&id).copied().flatten();
        let learners = add.iter().filter(|member| !voters.contains(&member.node_id()));
        let lacking = learners.filter_map(|member| {
            let reached = reached(member.node_id()).map(|reached| reached.index + 1);
            let entries_behind = last.saturating_sub(reached.unwrap_or(0));
            // A member with an empty log may need a large snapshot first, even if the log is short.
            (reached.is_none() || entries_behind > ENTRIES_BEHIND_MAX)
                .then(|| LaggingLearner { member: member.clone(), entries_behind })
        });
        lacking.collect()
    }

    /// Refuses a change that would lose the quorum. Checks this by replicating a new entry, because
    /// a member may have just died, or may respond while its disk hangs.
    async fn check_majority(&self, after: &BTreeSet<NodeId>) -> Result<(), Problem> {
        let pulse = Some(self.read_indexes.commit_pulse().await?);
        let deadline = RT::Instant::now() + self.replica.timing.quorum_timeout;
        let (voters, needed) = (after.len() as u64, after.len() as u64 / 2 + 1);
        loop {
            let reached = self.as_leader()?.replication.unwrap_or_default();
            let has_it = |id: &&NodeId| reached.get(id).is_some_and(|last| *last >= pulse);
            let answering = after.iter().filter(has_it).count() as u64;
            if answering >= needed {
                return Ok(());
            }
            let hangs = after.iter().any(|id| self.replica.latencies.disk_hangs(*id));
            let allowance = if hangs { Duration::ZERO } else { self.replica.latencies.allowance() };
            if RT::Instant::now() > deadline + allowance {
                let refusal = MembersRefusal::MajorityWouldBeLost { voters, needed, answering };
                return Err(refusal.into());
            }
            RT::sleep(self.replica.timing.heartbeat / 10).await;
        }
    }

    /// Transfers leadership away from a leader that is being removed. A remaining member completes
    /// the change, so the cluster keeps a leader, and no node ever stores its own removal.
    fn transfer_leadership_to_one_of(&self, metrics: &Metrics<RT>, stay: &BTreeSet<NodeId>) {
        if let Some(successor) = self.replica.successor(metrics, |id| stay.contains(&id)) {
            self.replica.transfer_leadership(successor);
        }
    }

    /// Completes a membership change by leaving joint consensus.
    async fn complete(
        &self,
        metrics: &Metrics<RT>,
        goal: &BTreeSet<NodeId>,
    ) -> Result<(), Problem> {
        if !goal.contains(&metrics.id) {
            self.transfer_leadership_to_one_of(metrics, goal);
            return Err(self.no_leader());
        }
        self.propose(metrics, ChangeMembers::ReplaceAllVoters(goal.clone())).await
    }

    /// Proposes a change to the membership in `metrics`, and waits until it is committed.
    async fn propose(
        &self,
        metrics: &Metrics<RT>,
        change: ChangeMembers<NodeId, MemberRecord>,
    ) -> Result<(), Problem> {
        let last_membership_log_id = *metrics.membership_config.log_id();
        let known = Precondition::LastMembershipLogId { last_membership_log_id };
        let changed = self.replica.raft.change_membership_if(change, false, [known]);
        let unknown = |why: String| Err(Fault::OutcomeUnknown { why }.into());
        let Replica { latencies, timing, .. } = &*self.replica;
        let Some(changed) = self.replica.timeout(timing.proposal_deadline, changed).await else {
            return unknown(latencies.explain("no majority confirmed the change in time"));
        };
        let Err(error) = changed else { return Ok(()) };
        match error.api_error() {
            Some(ChangeMembershipError(InProgress(_))) => {
                unknown("an earlier membership change is not committed yet".to_owned())
            }
            // The members have changed, or this leader was just elected. The operator retries.
            Some(ChangeMembershipError(UncommittedLeaderLog(_)) | PreconditionFailed(_)) => Ok(()),
            Some(ForwardToLeader(_)) => Err(self.no_leader()),
            _ => unknown(error.to_string()),
        }
    }

    fn as_leader(&self) -> Result<Metrics<RT>, Problem> {
        let metrics = self.replica.metrics();
        if metrics.state == ServerState::Leader { Ok(metrics) } else { Err(self.no_leader()) }
    }

    fn no_leader(&self) -> Problem {
        self.replica.no_leader().into()
    }

    /// As leader, completes a joint change that an earlier leader began, and keeps names and
    /// addresses in the log up to date. Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::select! {
                biased;
                () = self.replica.stopped() => return,
                () = RT::sleep(self.replica.timing.leaderless_timeout) => {}
            }
            match self.replica.leader_view.now() {
                LeaderView::Leading { .. } => {
                    self.reconcile().await;
                    self.replace_emptied().await;
                }
                LeaderView::Following { .. } => self.forget_removed(),
                LeaderView::Leaderless => {}
            }
        }
    }

    async fn reconcile(&self) {
        let (Ok(_changing), Ok(metrics)) = (self.changing.try_lock(), self.as_leader()) else {
            return;
        };
        let Some(cluster) = self.replica.peers.auth.cluster() else { return };
        self.forget_removed();
        let members = metrics.membership_config.membership();
        let moved = members.nodes().filter_map(|(_, record)| {
            let member = self.replica.member(record);
            (member != record.member).then_some(member)
        });
        let moved = records(moved, &cluster, &leavers(members));
        let changed = match members.get_joint_config().as_slice() {
            [_, goal] => self.complete(&metrics, goal).await,
            _ if !moved.is_empty() => self.propose(&metrics, ChangeMembers::SetNodes(moved)).await,
            _ => return,
        };
        if let Err(problem) = changed {
            tracing::info!(%problem, "a membership change is not complete yet");
        }
    }

    /// Drops the boot history of nodes that are no longer members.
    fn forget_removed(&self) {
        if let Some(list) = self.committed() {
            self.replica
                .peers
                .auth
                .rollback
                .retain_members(&list.members.iter().map(Member::node_id).collect());
        }
    }

    /// The newest member list, or `None` if it is not committed yet.
    pub(crate) fn committed(&self) -> Option<CommittedMembers> {
        let metrics = self.replica.metrics();
        let listed = &metrics.membership_config;
        let set_by = listed.log_id().filter(|set_by| metrics.last_applied >= Some(*set_by))?;
        Some(CommittedMembers {
            members: listed.nodes().map(|(_, record)| self.replica.member(record)).collect(),
            voters: listed.voter_ids().collect(),
            leavers: leavers(listed.membership()).to_vec(),
            set_by,
        })
    }
}

/// Refuses a node that has just started, because clients may still hold leases of a cluster that
/// ran on its machine before.
fn check_uptime(
    node: &Member,
    uptime: Duration,
    uptime_min: Duration,
) -> Result<(), MembersRefusal> {
    if uptime >= uptime_min {
        return Ok(());
    }
    let seconds = (uptime_min - uptime).as_millis().div_ceil(1_000);
    let why = format!(
        "the node has just started, so clients may still hold leases of an earlier cluster; retry \
         in {seconds} s"
    );
    Err(cannot_join(node, why))
}

fn cannot_join(node: &Member, why: impl ToString) -> MembersRefusal {
    let (name, address) = (node.name.to_string(), node.peer_address.to_string());
    MembersRefusal::CannotJoin { name, address, why: why.to_string() }
}

fn check_size(voters: usize) -> Result<(), MembersRefusal> {
    let voters = voters as u64;
    match (1..=VOTERS_MAX).contains(&voters) {
        true => Ok(()),
        false => Err(MembersRefusal::MembersOutOfBounds { voters, limit: VOTERS_MAX }),
    }
}

/// Refuses a node in `add` whose name occurs twice in `all`, because operators could not tell the
/// two apart. Other names may occur twice, because the old and the new node are both listed until a
/// replacement is complete.
fn check_names(add: &[Member], all: &[Member]) -> Result<(), MembersRefusal> {
    let mut seen = BTreeSet::new();
    let twice: BTreeSet<&Name> =
        all.iter().map(|node| &node.name).filter(|name| !seen.insert(*name)).collect();
    match add.iter().find(|node| twice.contains(&node.name)) {
        Some(second) => Err(MembersRefusal::NameTaken { name: second.name.to_string() }),
        None => Ok(()),
    }
}

fn names(members: &[Member]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}
