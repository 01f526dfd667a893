//! Admin calls: initialising a cluster, and changing its members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::{Problem, duration_from_ms, duration_from_std, ms_from_duration};
use leasehold_clock::first_token_now;
use leasehold_core::{
    Answer, Command, FrozenState, LeaseState, LongLease, Settings, SettingsChange, Summary,
};
use leasehold_disk::DiskId;
use leasehold_host::{AuditGuard, Context};
use leasehold_net::CLUSTER_ID_HEADER;
use leasehold_raft::pb::IntroduceReply;
use leasehold_raft::transport::PeerFault;
use leasehold_raft::{
    ClusterInit, CommittedMembers, LinkTest, Member, MembersChange, Node, NodeStatus,
};
use leasehold_types::{Address, BadField, Fault, FencingToken, Name, NodeId};

use crate::admission::Policy;
use crate::config::{settings_as_text, with_setting, with_settings};
use crate::pipeline::{Call, Pipeline, unexpected};

/// How long a transfer of leadership may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How many of the longest-lasting claims a backup lists.
const LONGEST_CLAIMS_LISTED: usize = 10;
/// The maximum grace period of a new cluster.
const GRACE_PERIOD_MAX_MS: u64 = 366 * 24 * 3_600_000;
/// A new cluster grants nothing until all its nodes have run for this long, because it may replace
/// a lost one. This is the default ttl of the client libraries.
const INIT_WAIT: Duration = Duration::from_secs(30);

impl Call for pb::NodeInfoRequest {
    const RPC: Rpc = rpcs::NODE_INFO;
    const POLICY: Policy = Policy::Always;
    type Response = pb::NodeInfoResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        let mut own = pipeline.node.own().clone();
        let initial = pipeline.node.initial_state();
        if initial.is_some() {
            // Hide the secret key in the disk id. With the key, an attacker could impersonate this
            // node until the node has received the log.
            own.disk_id = own.disk_id.without_key();
        }
        let expected = pipeline.admission.expected_cluster.get().filter(|_| initial.is_none());
        Ok(pb::NodeInfoResponse {
            cluster_id: pipeline.cluster_id(),
            node_id: own.node_id().0,
            cluster_name: pipeline.cluster_name.to_string(),
            node: Some(node_to_wire(&own)),
            first_token_now: first_token_now().unwrap_or_default(),
            first_token: initial.as_ref().map_or(0, |state| state.next_token().get()),
            grace_period: initial
                .as_ref()
                .map(|state| duration_from_ms(state.grace_period_end().0)),
            first_settings: initial
                .iter()
                .flat_map(|state| settings_as_text(state.settings()))
                .collect(),
            init_wait: Some(duration_from_std(INIT_WAIT.saturating_sub(pipeline.node.uptime()))),
            expected_cluster_id: expected.map(ToString::to_string).unwrap_or_default(),
        })
    }
}

impl Call for pb::InitRequest {
    const RPC: Rpc = rpcs::INIT;
    type Response = pb::InitResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let init = init_from_wire(&pipeline.settings, self)?;
        let members = names(&init.members);
        let audit = AuditGuard::begin(&context, "initialises the cluster", "", &members);
        let cluster_id = audit.run(pipeline.node.init(init)).await;
        Ok(pb::InitResponse { cluster_id: cluster_id?.to_string() })
    }
}

impl Call for pb::ChangeMembersRequest {
    const RPC: Rpc = rpcs::CHANGE_MEMBERS;
    type Response = pb::ChangeMembersResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let remove: BTreeSet<NodeId> = self.remove_node_ids.into_iter().map(NodeId).collect();
        let add = nodes_from_wire("add", self.add)?;
        let reason = format!("adds {}; removes {remove:?}", names(&add));
        let only_reads = add.is_empty() && remove.is_empty();
        let audit =
            (!only_reads).then(|| AuditGuard::begin(&context, "changes the members", "", &reason));
        let changed = pipeline.node.change_members(add, &remove).await;
        if let Some(mut audit) = audit {
            match changed {
                Ok(MembersChange::InProgress(_)) => audit.record_progress(),
                _ => audit.record(&changed),
            }
        }
        let MembersChange::InProgress(lacking) = changed? else {
            // If another change has begun meanwhile, the client retries.
            let members = pipeline.node.committed_members();
            return Ok(members.as_ref().map(completed_change_to_wire).unwrap_or_default());
        };
        let lacking = lacking.into_iter().map(|lacking| pb::CatchingUp {
            node_id: lacking.member.node_id().0,
            name: lacking.member.name.to_string(),
            entries_behind: lacking.entries_behind,
        });
        Ok(pb::ChangeMembersResponse { catching_up: lacking.collect(), ..Default::default() })
    }
}

impl Call for pb::ReaddressRequest {
    const RPC: Rpc = rpcs::READDRESS;
    type Response = pb::ReaddressResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let nodes = nodes_from_wire("nodes", self.nodes)?;
        let each = nodes.iter().map(|node| format!("{} at {}", node.name, node.peer_address));
        let mut audit = AuditGuard::begin(
            &context,
            "readdresses members",
            "",
            &each.collect::<Vec<_>>().join(", "),
        );
        let done = pipeline.node.readdress(&nodes).await;
        match done {
            Ok(false) => audit.record_progress(),
            _ => audit.record(&done),
        }
        Ok(pb::ReaddressResponse { done: done? })
    }
}

impl Call for pb::PingRequest {
    const RPC: Rpc = rpcs::PING;
    type Response = pb::PingResponse;

    async fn serve(self, pipeline: &Arc<Pipeline>, _: Context) -> Result<Self::Response, Problem> {
        let Some(LinkTest { small, large }) = pipeline.node.ping(NodeId(self.node_id)).await else {
            return Ok(pb::PingResponse { error: "no such member".into(), ..Default::default() });
        };
        let error = large.as_ref().err().map(ToString::to_string).unwrap_or_default();
        // The handshake has verified the member's id, so a rejected response means that it runs on
        // an old copy of its disk.
        let has_old_disk = matches!(large, Err(PeerFault::AnswerRejected { .. }));
        let reply = small.or(large);
        let answered = reply.is_ok() || has_old_disk;
        let IntroduceReply { unreachable_node_ids, sync_us, .. } = reply.unwrap_or_default();
        let sync_duration = Some(duration_from_std(Duration::from_micros(sync_us)));
        Ok(pb::PingResponse { answered, error, has_old_disk, unreachable_node_ids, sync_duration })
    }
}

impl Call for pb::ConfigureRequest {
    const RPC: Rpc = rpcs::CONFIGURE;
    type Response = pb::ConfigureResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let Self { setting, value } = &self;
        let change = change_setting(pipeline, &context, setting, value);
        let audit = || {
            AuditGuard::begin(&context, "changes a setting", "", &format!("{setting} = {value:?}"))
        };
        let changed = if setting.is_empty() { change.await } else { audit().run(change).await };
        Ok(pb::ConfigureResponse { settings: settings_as_text(&changed?).into_iter().collect() })
    }
}

impl Call for pb::ShortenGracePeriodRequest {
    const RPC: Rpc = rpcs::SHORTEN_GRACE_PERIOD;
    type Response = pb::ShortenGracePeriodResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        // Admission has compared the id. Without one, a delayed call could end the grace period of
        // a cluster that was restored later.
        if context.expected_cluster.is_none() {
            return Err(BadField::new(CLUSTER_ID_HEADER, "", "the id of the cluster").into());
        }
        // An absent field is not 0, because an empty request would then end the grace period.
        let missing =
            || BadField::new("remaining", "nothing", "a duration; 0 s ends the grace period");
        let remaining_ms = ms_from_duration("remaining", &self.remaining.ok_or_else(missing)?)?;
        let reason = format!("at most {remaining_ms} ms remain");
        let audit = AuditGuard::begin(&context, "shortens the grace period", "", &reason);
        let commit = pipeline.commit(&context, Command::ShortenGracePeriod { remaining_ms });
        match audit.run(commit).await?.answer {
            Answer::Shortened { done, remaining_ms } => {
                let remaining = Some(duration_from_ms(remaining_ms));
                Ok(pb::ShortenGracePeriodResponse { remaining, changed: done })
            }
            other => Err(unexpected(&other)),
        }
    }
}

impl Call for pb::BackupRequest {
    const RPC: Rpc = rpcs::CLUSTER_BACKUP;
    type Response = pb::BackupResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let permit = pipeline.admission.large_answer_turns.acquire(context.source()).await?;
        let backup = async {
            let state = if self.local {
                pipeline.node.state_at_end_of_log().await?.freeze()
            } else {
                advance_next_token(pipeline, &context).await?;
                pipeline.node.query(LeaseState::freeze).await?
            };
            let cluster_id = pipeline.cluster_id();
            // Runs on another thread, because it reads every claim. The thread keeps the permit,
            // because it continues when the call is cancelled.
            let read = move || (backup_to_wire(cluster_id, &state), permit).0;
            let read = tokio::task::spawn_blocking(read).await;
            read.map_err(|error| Fault::OutcomeUnknown { why: error.to_string() }.into())
        };
        AuditGuard::begin(&context, "takes a backup of the cluster", "", "").run(backup).await
    }
}

/// Advances the next token to the current time, and waits until this node has applied that. The
/// next token of an idle cluster is old, so a store's tokens would seem to be ahead of it.
async fn advance_next_token(pipeline: &Pipeline, context: &Context) -> Result<(), Problem> {
    match pipeline.commit(context, Command::Pulse).await {
        Ok(_) => Ok(pipeline.node.barrier().await?),
        // The caller need not know the outcome, because a second pulse does no harm.
        Err(Problem::Fault(Fault::OutcomeUnknown { .. })) => {
            Err(Fault::NoLeader { leader_address: None }.into())
        }
        Err(problem) => Err(problem),
    }
}

impl Call for pb::TransferLeaderRequest {
    const RPC: Rpc = rpcs::TRANSFER_LEADER;
    type Response = pb::TransferLeaderResponse;

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let to = self.to_node_id;
        let audit =
            AuditGuard::begin(&context, "transfers the leadership", "", &format!("to node {to}"));
        audit.run(transfer_leader_to(&pipeline.node, to)).await
    }
}

fn init_from_wire(defaults: &Settings, request: pb::InitRequest) -> Result<ClusterInit, BadField> {
    let pb::InitRequest { members, first_token, grace_period, settings, skip_wait } = request;
    let members = nodes_from_wire("members", members)?;
    let values = settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let settings = with_settings(defaults, values)?;
    let by_clock = || {
        let allowed =
            "a token above those of every earlier cluster, because this node's clock is wrong";
        first_token_now().ok_or_else(|| BadField::new("first_token", "0", allowed))
    };
    let first_token = if first_token == 0 { by_clock()? } else { first_token };
    let first_token = FencingToken::from_wire(first_token)?;
    let grace_period_ms = ms_from_duration("grace_period", &grace_period.unwrap_or_default())?;
    if grace_period_ms > GRACE_PERIOD_MAX_MS {
        let got = format!("{} s", grace_period_ms.div_ceil(1_000));
        let allowed = format!("at most {} s (a year)", GRACE_PERIOD_MAX_MS / 1_000);
        return Err(BadField::new("grace_period", got, allowed));
    }
    let state = Some(LeaseState::after_lost_cluster(settings, first_token, grace_period_ms));
    let wait = if skip_wait { Duration::ZERO } else { INIT_WAIT };
    let uptime_min = wait.saturating_sub(Duration::from_millis(grace_period_ms));
    Ok(ClusterInit { members, state, uptime_min })
}

/// Changes one setting, unless its name is empty. Returns the settings in effect.
async fn change_setting(
    pipeline: &Pipeline,
    context: &Context,
    setting: &str,
    value: &str,
) -> Result<Settings, Problem> {
    loop {
        pipeline.node.barrier().await?;
        let from = pipeline.node.query(|state| state.settings().clone()).await?;
        let to =
            if setting.is_empty() { from.clone() } else { with_setting(&from, setting, value)? };
        if to == from {
            return Ok(to);
        }
        // Retry if another operator has changed the settings concurrently.
        pipeline.commit(context, Command::Configure(Box::new(SettingsChange { from, to }))).await?;
    }
}

async fn transfer_leader_to(node: &Node, to: u64) -> Result<pb::TransferLeaderResponse, Problem> {
    let status = node.status();
    let own = node.own().node_id();
    let leader = status.leader.filter(|leader| leader.node_id() != own);
    if leader.is_some() || !status.serving {
        return Err(Fault::NoLeader { leader_address: leader.map(|one| one.client_address) }.into());
    }
    let others: BTreeSet<NodeId> = status.voters.into_iter().filter(|id| *id != own).collect();
    if to != 0 && !others.contains(&NodeId(to)) {
        let allowed = "0, or the id of another voter";
        return Err(BadField::new("to_node_id", to.to_string(), allowed).into());
    }
    if node.transfer_leadership_to(|id| to == 0 || id.0 == to).await {
        // The node's status is updated slightly later, so wait for it.
        let mut status = node.watch_status();
        let is_new = |status: &NodeStatus| {
            status.leader.as_ref().is_some_and(|leader| leader.node_id() != own)
        };
        if let Some(Ok(status)) =
            node.runtime().timeout(TRANSFER_TIMEOUT, status.wait_for(is_new)).await
            && let Some(leader) = &status.leader
        {
            return Ok(pb::TransferLeaderResponse { leader_id: leader.node_id().0 });
        }
    }
    let why = "no other member has taken over leadership yet".to_owned();
    Err(Fault::OutcomeUnknown { why }.into())
}

/// Builds the backup response. Slow for a large state, because it scans every claim.
pub(crate) fn backup_to_wire(cluster_id: String, state: &FrozenState) -> pb::BackupResponse {
    let Summary { settings, next_token, skipped_tokens, grace_period_ms, claims, longest } =
        state.summary(LONGEST_CLAIMS_LISTED);
    let long_lease = |lease: LongLease| pb::LongLease {
        resource: lease.resource.to_string(),
        holder: lease.holder.to_string(),
        ttl_plus_lock_delay: Some(duration_from_ms(lease.lasts_ms)),
    };
    let mut longest: Vec<_> = longest.into_iter().map(long_lease).collect();
    if grace_period_ms > 0 {
        // Report the remaining grace period as a lease, because a restore from this backup must
        // also wait for the previous cluster's leases. The list is otherwise empty, because no
        // claim exists during a grace period.
        let (resource, holder) =
            ("any resource".to_owned(), "clients of the previous cluster".to_owned());
        let ttl_plus_lock_delay = Some(duration_from_ms(grace_period_ms));
        longest.push(pb::LongLease { resource, holder, ttl_plus_lock_delay });
    }
    pb::BackupResponse {
        cluster_id,
        next_token: next_token.get(),
        settings: settings_as_text(&settings).into_iter().collect(),
        claims,
        longest,
        skipped_tokens,
    }
}

fn completed_change_to_wire(list: &CommittedMembers) -> pb::ChangeMembersResponse {
    let listed = |node: &Member| pb::ListedNode {
        node_id: node.node_id().0,
        name: node.name.to_string(),
        client_address: node.client_address.to_string(),
        is_voter: list.voters.contains(&node.node_id()),
    };
    pb::ChangeMembersResponse {
        done: true,
        catching_up: Vec::new(),
        members: list.members.iter().map(listed).collect(),
        leavers: list.leavers.iter().map(listed).collect(),
    }
}

fn names(members: &[Member]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn node_to_wire(member: &Member) -> pb::Node {
    let Member { disk_id, name, client_address, peer_address } = member;
    pb::Node {
        disk_id: disk_id.0.to_vec().into(),
        name: name.to_string(),
        client_address: client_address.to_string(),
        peer_address: peer_address.to_string(),
    }
}

fn nodes_from_wire(field: &'static str, nodes: Vec<pb::Node>) -> Result<Vec<Member>, BadField> {
    let read = |node: pb::Node| {
        let bytes = node.disk_id.len();
        let disk_id = node.disk_id[..].try_into().map(DiskId);
        Ok(Member {
            disk_id: disk_id
                .map_err(|_| BadField::new("disk_id", format!("{bytes} bytes"), "16 bytes"))?,
            name: Name::new("name", &node.name)?,
            client_address: Address::new("client_address", &node.client_address)?,
            peer_address: Address::new("peer_address", &node.peer_address)?,
        })
    };
    nodes.into_iter().map(read).collect::<Result<_, BadField>>().map_err(|bad| bad.inside(field))
}
