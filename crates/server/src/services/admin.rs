//! Calls for operators: initialisation a cluster, and changing its members.

use std::collections::BTreeSet;
use std::time::Duration;

use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1 as pb;
use leasehold_clock::first_token_now;
use leasehold_core::{
    Answer, Command, FrozenState, LeaseState, LongLease, Outcome, SettingsChange, Summary,
};
use leasehold_disk::DiskId;
use leasehold_host::Context;
use leasehold_net::CallInfo;
use leasehold_raft::{ClusterInit, CommittedMembers, Member, MembersChange, NodeStatus};
use leasehold_types::{
    Address, BadField, Fault, FencingToken, Name, NodeId, Refusal, ResourceName, Source, check_text,
};
use tokio::task::JoinError;
use tonic::{Request, Status};

use super::{GrpcResult, Services, answer};
use crate::config::{spelled, with_setting, with_settings};

/// How long a transfer of leadership may take.
const TAKE_OVER: Duration = Duration::from_secs(5);
/// How many claims a backup names.
const LONGEST_MAX: usize = 10;
/// The longest time for which a new cluster may be closed.
const GRACE_PERIOD_MAX_MS: u64 = 366 * 24 * 3_600_000;

#[tonic::async_trait]
impl pb::admin_service_server::AdminService for Services {
    async fn node_info(
        &self,
        request: Request<pb::NodeInfoRequest>,
    ) -> GrpcResult<pb::NodeInfoResponse> {
        self.operator(&request, &rpcs::NODE_INFO)?;
        let own = self.node.own();
        let initial = self.node.initial_state();
        answer(Ok(pb::NodeInfoResponse {
            cluster_id: self.cluster_id(),
            node_id: own.node_id().0,
            cluster_name: self.cluster_name.to_string(),
            node: Some(node_to_wire(own)),
            first_token_now: first_token_now().unwrap_or_default(),
            first_token: initial.as_ref().map_or(0, |state| state.next_token().get()),
            grace_period_ms: initial.as_ref().map_or(0, |state| state.closed_until().0),
            first_settings: initial.iter().flat_map(|state| spelled(state.settings())).collect(),
        }))
    }

    async fn init(&self, request: Request<pb::InitRequest>) -> GrpcResult<pb::InitResponse> {
        let client = self.operator(&request, &rpcs::INIT)?;
        let found = async {
            let cluster_init = self.init_from_wire(request.into_inner())?;
            let members = names(&cluster_init.members);
            let initialised = self.node.init(cluster_init).await;
            client.audit_act("initialises the cluster", "", &members, &initialised);
            Ok(pb::InitResponse { cluster_id: initialised?.to_string() })
        };
        answer(found.await)
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> GrpcResult<pb::ChangeMembersResponse> {
        let client = self.operator(&request, &rpcs::CHANGE_MEMBERS)?;
        let pb::ChangeMembersRequest { add, remove_node_ids } = request.into_inner();
        let change = async {
            self.refuse_when_stopping()?;
            let remove: BTreeSet<NodeId> = remove_node_ids.into_iter().map(NodeId).collect();
            let add = nodes_from_wire("add", add)?;
            let reason = format!("adds {}; removes {remove:?}", names(&add));
            let only_reads = add.is_empty() && remove.is_empty();
            let changed = self.node.change_members(add, &remove).await;
            match &changed {
                _ if only_reads => {}
                // The command asks again and again until the change is done.
                Ok(MembersChange::UnderWay(_)) => {
                    client.audit_progress("changes the members", &reason)
                }
                _ => client.audit_act("changes the members", "", &reason, &changed),
            }
            Ok(match changed? {
                // If another change has begun meanwhile, the caller asks again.
                MembersChange::Done => {
                    self.node.committed_members().as_ref().map(done_to_wire).unwrap_or_default()
                }
                MembersChange::UnderWay(lacking) => {
                    let lacking = lacking.into_iter().map(|lacking| pb::CatchingUp {
                        node_id: lacking.member.node_id().0,
                        name: lacking.member.name.to_string(),
                        entries_behind: lacking.entries_behind,
                    });
                    pb::ChangeMembersResponse {
                        catching_up: lacking.collect(),
                        ..Default::default()
                    }
                }
            })
        };
        answer(change.await)
    }

    async fn readdress(
        &self,
        request: Request<pb::ReaddressRequest>,
    ) -> GrpcResult<pb::ReaddressResponse> {
        let client = self.operator(&request, &rpcs::READDRESS)?;
        let nodes = nodes_from_wire("nodes", request.into_inner().nodes).map_err(Problem::from)?;
        let each = nodes.iter().map(|node| format!("{} at {}", node.name, node.peer_address));
        client.audit_progress("readdresses members", &each.collect::<Vec<_>>().join(", "));
        answer(self.node.readdress(&nodes).await.map(|done| pb::ReaddressResponse { done }))
    }

    async fn ping(&self, request: Request<pb::PingRequest>) -> GrpcResult<pb::PingResponse> {
        self.operator(&request, &rpcs::PING)?;
        let _place =
            self.other_calls.acquire(CallInfo::of(&request).source).await.map_err(Problem::from)?;
        let answered = self.node.ping(NodeId(request.into_inner().node_id)).await;
        answer(Ok(pb::PingResponse { answered }))
    }

    async fn configure(
        &self,
        request: Request<pb::ConfigureRequest>,
    ) -> GrpcResult<pb::ConfigureResponse> {
        let client = self.operator(&request, &rpcs::CONFIGURE)?;
        let source = CallInfo::of(&request).source;
        let request = request.into_inner();
        let pb::ConfigureRequest { setting, value } = &request;
        let reason = (!setting.is_empty()).then(|| format!("{setting} = {value:?}"));
        let changed = self.change_setting(source, request).await;
        if let Some(reason) = reason {
            client.audit_act("changes a setting", "", &reason, &changed);
        }
        answer(changed)
    }

    async fn backup(&self, request: Request<pb::BackupRequest>) -> GrpcResult<pb::BackupResponse> {
        self.operator(&request, &rpcs::CLUSTER_BACKUP)?;
        let source = CallInfo::of(&request).source;
        let backup = async {
            let _place = self.lists.acquire(source).await?;
            let (cluster_id, state) = (self.cluster_id(), self.read(LeaseState::freeze).await?);
            // On another thread, because it reads every claim.
            let read = tokio::task::spawn_blocking(move || backup_to_wire(cluster_id, &state));
            let unknown = |error: JoinError| Fault::OutcomeUnknown { why: error.to_string() };
            Ok(read.await.map_err(unknown)?)
        };
        answer(backup.await)
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> GrpcResult<pb::TransferLeaderResponse> {
        let client = self.operator(&request, &rpcs::TRANSFER_LEADER)?;
        let to = request.into_inner().to_node_id;
        let transferred = self.transfer_leader_to(to).await;
        client.audit_act("transfers the leadership", "", &format!("to node {to}"), &transferred);
        answer(transferred)
    }

    async fn force_release(
        &self,
        request: Request<pb::ForceReleaseRequest>,
    ) -> GrpcResult<pb::ForceReleaseResponse> {
        let (client, source) = (self.protection.context(&request), CallInfo::of(&request).source);
        answer(self.end_lease_of_another(source, &client, request.into_inner()).await)
    }
}

impl Services {
    /// Checks the right for a call that concerns the whole cluster.
    fn operator<T>(&self, request: &Request<T>, rpc: &Rpc) -> Result<Context, Status> {
        let client = self.protection.context(request);
        client.authorize(rpc, "").map_err(Problem::from)?;
        Ok(client)
    }

    async fn end_lease_of_another(
        &self,
        source: Source,
        client: &Context,
        request: pb::ForceReleaseRequest,
    ) -> Result<pb::ForceReleaseResponse, Problem> {
        let pb::ForceReleaseRequest { resource, token, reason, work_stopped } = request;
        client.authorize(&rpcs::FORCE_RELEASE, &resource)?;
        let (resource, token) = (ResourceName::new(&resource)?, FencingToken::from_wire(token)?);
        check_text("reason", &reason, 1..=256, "1 to 256 bytes without control characters")?;
        self.refuse_when_stopping()?;
        let (services, client) = (self.clone(), client.clone());
        // A task of its own, because a cancelled call must not leave half of a group, or an act
        // without its audit line.
        let (reply, outcome) = tokio::sync::oneshot::channel();
        self.node.runtime().spawn(Box::pin(async move {
            let released = services.release_in_steps(source, &resource, token, work_stopped).await;
            let act =
                if work_stopped { "forced release without lock-delay" } else { "forced release" };
            client.audit_act(
                act,
                resource.as_str(),
                &format!("token {token}: {reason}"),
                &released,
            );
            drop(reply.send(released));
        }));
        outcome.await.map_err(|_| Fault::OutcomeUnknown { why: "the node stopped".to_owned() })?
    }

    /// Commits a forced release. A large group of shared leases needs several log entries.
    async fn release_in_steps(
        &self,
        source: Source,
        resource: &ResourceName,
        token: FencingToken,
        work_stopped: bool,
    ) -> Result<pb::ForceReleaseResponse, Problem> {
        let commit = |command| async move {
            match self.node.propose(source, command)?.await? {
                Outcome { answer: Answer::Refused(refusal), .. } => Err(Problem::from(refusal)),
                outcome => Ok(outcome),
            }
        };
        let first =
            Command::Release { resource: resource.clone(), token, caller: None, work_stopped };
        let mut outcome = commit(first).await?;
        if let Answer::Released { was_held: false } = outcome.answer {
            return Err(Refusal::NotHolder { token }.into());
        }
        while let Answer::ReleasedPart { up_to } = outcome.answer {
            let rest =
                Command::ReleaseRest { resource: resource.clone(), token, work_stopped, up_to };
            outcome = commit(rest).await.map_err(|problem| Fault::OutcomeUnknown {
                why: format!("some shared leases have ended, but others may remain ({problem}); repeat the call"),
            })?;
        }
        Ok(pb::ForceReleaseResponse { revision: outcome.revision.0 })
    }

    fn init_from_wire(&self, request: pb::InitRequest) -> Result<ClusterInit, BadField> {
        let pb::InitRequest { members, first_token, grace_period_ms, settings } = request;
        let members = nodes_from_wire("members", members)?;
        let values = settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let settings = with_settings(&self.settings, values)?;
        let by_clock = || {
            let allowed =
                "a token above those of every earlier cluster, because this node's clock is wrong";
            first_token_now().ok_or_else(|| BadField::new("first_token", "0", allowed))
        };
        let first_token = if first_token == 0 { by_clock()? } else { first_token };
        let first_token = FencingToken::from_wire(first_token)?;
        if grace_period_ms > GRACE_PERIOD_MAX_MS {
            let allowed = format!("at most {GRACE_PERIOD_MAX_MS} (a year)");
            return Err(BadField::new("grace_period_ms", grace_period_ms.to_string(), allowed));
        }
        let state = Some(LeaseState::succeeding(settings, first_token, grace_period_ms));
        Ok(ClusterInit { members, state })
    }

    async fn change_setting(
        &self,
        source: Source,
        request: pb::ConfigureRequest,
    ) -> Result<pb::ConfigureResponse, Problem> {
        let pb::ConfigureRequest { setting, value } = request;
        loop {
            let from = self.read(|state| state.settings().clone()).await?;
            let to = match setting.as_str() {
                "" => from.clone(),
                setting => with_setting(&from, setting, &value)?,
            };
            let settings = spelled(&to);
            if to == from {
                return Ok(pb::ConfigureResponse { settings: settings.into_iter().collect() });
            }
            let change = Command::Configure(Box::new(SettingsChange { from, to }));
            // If another operator has changed the settings meanwhile, this starts again with the
            // new ones.
            if let Answer::Refused(refusal) = self.node.propose(source, change)?.await?.answer {
                return Err(refusal.into());
            }
        }
    }

    async fn transfer_leader_to(&self, to: u64) -> Result<pb::TransferLeaderResponse, Problem> {
        self.refuse_when_stopping()?;
        let status = self.node.status();
        let own = self.node.own().node_id();
        let leader = status.leader.filter(|leader| leader.node_id() != own);
        if leader.is_some() || !status.serving {
            return Err(
                Fault::NoLeader { leader_address: leader.map(|one| one.client_address) }.into()
            );
        }
        let others: BTreeSet<NodeId> = status.voters.into_iter().filter(|id| *id != own).collect();
        if to != 0 && !others.contains(&NodeId(to)) {
            let allowed = "0, or the id of another member that votes";
            return Err(BadField::new("to_node_id", to.to_string(), allowed).into());
        }
        if self.node.hand_over_to(|id| to == 0 || id.0 == to).await {
            // The status follows a moment later.
            let mut status = self.node.watch_status();
            let is_new = |status: &NodeStatus| {
                status.leader.as_ref().is_some_and(|leader| leader.node_id() != own)
            };
            if let Some(Ok(status)) =
                self.node.runtime().timeout(TAKE_OVER, status.wait_for(is_new)).await
                && let Some(leader) = &status.leader
            {
                return Ok(pb::TransferLeaderResponse { leader_id: leader.node_id().0 });
            }
        }
        let why = "no other member has taken over leadership yet".to_owned();
        Err(Fault::OutcomeUnknown { why }.into())
    }
}

/// Reads every claim.
pub(crate) fn backup_to_wire(cluster_id: String, state: &FrozenState) -> pb::BackupResponse {
    let Summary { settings, next_token, grace_period_ms, claims, longest } =
        state.summary(LONGEST_MAX);
    let long_lease = |lease: LongLease| pb::LongLease {
        resource: lease.resource.to_string(),
        holder: lease.holder.to_string(),
        ttl_ms: lease.lasts_ms,
    };
    let mut longest: Vec<_> = longest.into_iter().map(long_lease).collect();
    if grace_period_ms > 0 {
        // A second restore must wait for the leases of the first lost cluster, too. No claim exists
        // during a grace period.
        let (resource, holder) =
            ("any resource".to_owned(), "clients of the cluster before".to_owned());
        longest.push(pb::LongLease { resource, holder, ttl_ms: grace_period_ms });
    }
    pb::BackupResponse {
        cluster_id,
        next_token: next_token.get(),
        settings: spelled(&settings).into_iter().collect(),
        claims,
        longest,
    }
}

fn done_to_wire(list: &CommittedMembers) -> pb::ChangeMembersResponse {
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
