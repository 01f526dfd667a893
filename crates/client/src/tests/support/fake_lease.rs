//! A fake lease cluster that serves gRPC on loopback or in memory. The test chooses the faults of
//! each node.
//!
//! All nodes share one clock, which the test sets, and one simple [`Model`] per resource.

use std::time::Duration;

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::ClientConfig;
use crate::lease::rules::message::{Command, Reply};
use futures_util::{Stream, StreamExt, stream};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use leasehold_api::pb::lease::v1::lease_service_server::{LeaseService, LeaseServiceServer};
use leasehold_api::{
    CheckedCancel, CheckedRelease, Problem, acquire_from_wire, duration_from_ms, renew_from_wire,
};
use leasehold_clock::Clock;
use leasehold_types::{AccessRefusal, Acquire, Address, Caller, Fault, Refusal, RequestId};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::model::Model;
use super::plain::{InMemory, ManualClock, SequentialRandom};
use super::wire::{command, renew_response, response};

pub const CLUSTER_ID: &str = "test-cluster";

/// The faults of a node.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Neither applies nor answers requests.
    pub mute: bool,
    /// Applies requests, but sends their responses only after this fault has ended.
    pub slow: bool,
    /// The number of responses to drop. Their commands are still applied.
    pub answers_to_lose: u32,
    /// Answers every request with "outcome unknown", like a leader that cannot reach a majority.
    pub cut_off: bool,
    /// Refuses the next Acquires with these, last first.
    pub refusals: Vec<Refusal>,
    /// Redirects requests to the leader instead of forwarding them.
    pub does_not_forward: bool,
    /// Keeps a watch open and silent after its last message.
    pub watches_hang: bool,
    /// Does not push grant events.
    pub no_pushes: bool,
    /// The node acts as if each predecessor had been granted, and had ended just afterwards.
    pub ignores_predecessors: bool,
    /// Refuses new streams, Status and List.
    pub down: bool,
    /// Refuses new streams with [`not_authenticated`].
    pub rejects_credential: bool,
    /// Denies a List of exactly these prefixes.
    pub denied_prefixes: Vec<&'static str>,
}

/// A command, and the node that received it.
#[derive(Clone, Debug)]
pub struct ReceivedCommand {
    pub node: u64,
    pub command: Command,
}

#[derive(Default)]
struct Shared {
    resources: BTreeMap<String, Model>,
    by_request: BTreeMap<RequestId, String>,
    log: Vec<ReceivedCommand>,
    leader: u64,
    nodes: BTreeMap<u64, Node>,
    /// Reported as the leader's address, instead of the true one.
    advertised_leader: Option<String>,
    watches: VecDeque<Vec<Result<pb::WatchResponse, Status>>>,
    watched: Vec<pb::WatchRequest>,
    notes: Vec<(String, u64)>,
    /// The only leases that Get and List report.
    listed: Vec<pb::Lease>,
    /// If set, the test serves the sessions. These are the new ones.
    sessions: Option<Vec<Session>>,
}

/// The node's end of a Session stream, after the welcome message.
pub struct Session {
    pub requests: Streaming<pb::SessionRequest>,
    pub responses: mpsc::Sender<Result<pb::SessionResponse, Status>>,
}

#[derive(Default)]
struct Node {
    address: String,
    faults: Faults,
    streams: Vec<mpsc::Sender<Result<pb::SessionResponse, Status>>>,
}

/// A handle with which the test inspects and controls the cluster.
#[derive(Clone)]
pub struct FakeCluster {
    clock: Arc<ManualClock>,
    cluster_id: String,
    shared: Arc<Mutex<Shared>>,
}

impl FakeCluster {
    pub async fn start(nodes: u64) -> (Self, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::default());
        (Self::start_with_id(CLUSTER_ID, nodes, &clock).await, clock)
    }

    /// Starts a cluster with this id. Node 1 is the leader.
    pub async fn start_with_id(cluster_id: &str, nodes: u64, clock: &Arc<ManualClock>) -> Self {
        let shared = Shared { leader: 1, ..Shared::default() };
        let cluster = Self {
            clock: clock.clone(),
            cluster_id: cluster_id.into(),
            shared: Arc::new(Mutex::new(shared)),
        };
        for node in 1..=nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let address = listener.local_addr().expect("bound").to_string();
            cluster.shared.lock().nodes.insert(node, Node { address, ..Node::default() });
            let service = FakeNode { node, cluster: cluster.clone() };
            let server = tonic::transport::Server::builder()
                .add_service(ClusterServiceServer::new(service.clone()))
                .add_service(LeaseServiceServer::new(service))
                .serve_with_incoming(TcpListenerStream::new(listener));
            tokio::spawn(server);
        }
        cluster
    }

    /// A cluster of one node without sockets or tasks, for tests in virtual time. Also returns the
    /// configuration of a client. The test must serve the [sessions](Self::take_sessions).
    pub fn in_memory(clock: &Arc<ManualClock>) -> (Self, ClientConfig) {
        let nodes = [(1, Node { address: "node:1".into(), ..Node::default() })].into();
        let shared = Shared { leader: 1, nodes, sessions: Some(Vec::new()), ..Shared::default() };
        let shared = Arc::new(Mutex::new(shared));
        let cluster = Self { clock: clock.clone(), cluster_id: CLUSTER_ID.into(), shared };
        let service = FakeNode { node: 1, cluster: cluster.clone() };
        let routes = Routes::new(ClusterServiceServer::new(service.clone()))
            .add_service(LeaseServiceServer::new(service));
        let config = ClientConfig {
            endpoints: cluster.endpoints(),
            connector: Arc::new(InMemory(leasehold_net::channel(routes))),
            clock: clock.clone(),
            random: Arc::new(SequentialRandom::default()),
            ..ClientConfig::default()
        };
        (cluster, config)
    }

    /// Makes an in-memory cluster serve its sessions itself.
    pub fn serve_sessions(&self) {
        self.shared.lock().sessions = None;
    }

    pub fn take_sessions(&self) -> Vec<Session> {
        self.shared.lock().sessions.replace(Vec::new()).expect("an in-memory cluster")
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.shared.lock().nodes.values().map(|node| node.address.clone()).collect()
    }

    pub fn endpoint(&self, node: u64) -> String {
        self.shared.lock().nodes[&node].address.clone()
    }

    pub fn inject_fault(&self, node: u64, inject_fault: impl FnOnce(&mut Faults)) {
        inject_fault(&mut self.shared.lock().nodes.get_mut(&node).expect("a node").faults);
    }

    /// Ends all streams of a node, as a crash does.
    pub fn break_streams(&self, node: u64) {
        self.shared.lock().nodes.get_mut(&node).expect("a node").streams.clear();
    }

    /// Changes the leader, and reports the change on all streams. With 0 there is no leader.
    pub fn lead(&self, leader: u64) {
        let mut shared = self.shared.lock();
        shared.leader = leader;
        for node in shared.nodes.keys().copied().collect::<Vec<_>>() {
            let welcome = self.welcome(&shared, node);
            for stream in &shared.nodes[&node].streams {
                let _ = stream.try_send(Ok(welcome.clone()));
            }
        }
    }

    /// Makes all nodes report this address as the leader's.
    pub fn advertise_leader(&self, address: &str) {
        self.shared.lock().advertised_leader = Some(address.into());
    }

    /// Applies a command directly, without a client and without faults.
    pub fn apply(&self, command: &Command) -> Reply {
        self.shared.lock().apply(command, self.now())
    }

    /// Scripts one more watch: the messages that it sends before its stream ends.
    pub fn next_watch(&self, messages: Vec<Result<pb::WatchResponse, Status>>) {
        self.shared.lock().watches.push_back(messages);
    }

    /// Scripts the leases that Get and the last page of List report.
    pub fn set_listed(&self, leases: Vec<pb::Lease>) {
        self.shared.lock().listed = leases;
    }

    /// The watch requests received so far.
    pub fn watched(&self) -> Vec<pb::WatchRequest> {
        self.shared.lock().watched.clone()
    }

    /// The notes received so far, with their sequence numbers.
    pub fn notes(&self) -> Vec<(String, u64)> {
        self.shared.lock().notes.clone()
    }

    pub fn log(&self) -> Vec<ReceivedCommand> {
        self.shared.lock().log.clone()
    }

    /// The received commands that `pick` selects, in order of arrival.
    pub fn commands<T>(&self, pick: impl Fn(&Command) -> Option<T>) -> Vec<T> {
        self.shared.lock().log.iter().filter_map(|logged| pick(&logged.command)).collect()
    }

    pub fn acquires(&self) -> Vec<RequestId> {
        self.commands(|command| match command {
            Command::Acquire(ask) => Some(ask.request),
            _ => None,
        })
    }

    pub fn renewals(&self) -> Vec<Vec<RequestId>> {
        self.commands(|command| match command {
            Command::Renew(requests, _) => Some(requests.clone()),
            _ => None,
        })
    }

    /// The received Releases and Cancels.
    pub fn ends(&self) -> Vec<Command> {
        self.commands(|command| match command {
            Command::Release { .. } | Command::Cancel { .. } => Some(command.clone()),
            _ => None,
        })
    }

    /// The token of the current lease.
    pub fn holder(&self, resource: &str) -> Option<u64> {
        let mut shared = self.shared.lock();
        let model = shared.resources.get_mut(resource)?;
        model.advance_to(self.now());
        model.holder().map(leasehold_types::FencingToken::get)
    }

    pub fn is_free(&self, resource: &str) -> bool {
        self.holder(resource).is_none()
    }

    /// The requests of the lease and of the waiting claims.
    pub fn claims(&self, resource: &str) -> Vec<Acquire> {
        self.shared.lock().resources.get(resource).map(Model::claims).unwrap_or_default()
    }

    pub fn grants(&self, resource: &str) -> usize {
        self.shared.lock().resources.get(resource).map_or(0, |model| model.granted.len())
    }

    pub fn streams(&self, node: u64) -> usize {
        self.shared.lock().nodes[&node].streams.iter().filter(|stream| !stream.is_closed()).count()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.clock.read().monotonic.as_millis()).expect("a short test")
    }

    fn welcome(&self, shared: &Shared, node: u64) -> pb::SessionResponse {
        let address = shared.nodes.get(&shared.leader).map(|leader| leader.address.clone());
        let welcome = pb::SessionWelcome {
            cluster_id: self.cluster_id.clone(),
            node_id: node,
            leader_id: shared.leader,
            leader_address: shared.advertised_leader.clone().or(address).unwrap_or_default(),
            request_id_retention: Some(duration_from_ms(60_000)),
            member_addresses: Vec::new(),
        };
        pb::SessionResponse {
            attempt: 0,
            message: Some(pb::session_response::Message::Welcome(Box::new(welcome))),
        }
    }

    /// Processes a command on a node. Returns `None` if the node does not respond.
    fn take(&self, node: u64, command: Command) -> Option<Reply> {
        let now = self.now();
        let mut shared = self.shared.lock();
        shared.log.push(ReceivedCommand { node, command: command.clone() });
        let leader = shared.leader;
        let address = |node: &Node| Address::new("address", &node.address).expect("a good one");
        let leader_address = shared.nodes.get(&leader).map(address);
        let faults = &mut shared.nodes.get_mut(&node).expect("a node").faults;
        if faults.mute {
            return None;
        }
        if let Some(refusal) = faults.refusals.pop_if(|_| matches!(command, Command::Acquire(_))) {
            return Some(Reply::Failed { problem: refusal.into(), retry_after: None });
        }
        if faults.cut_off {
            let problem = Problem::from(Fault::OutcomeUnknown { why: "no majority".into() });
            return Some(Reply::Failed { problem, retry_after: None });
        }
        if leader == 0 || (faults.does_not_forward && leader != node) {
            let problem = Problem::from(Fault::NoLeader { leader_address });
            return Some(Reply::Failed { problem, retry_after: None });
        }
        let lost = faults.answers_to_lose > 0;
        faults.answers_to_lose = faults.answers_to_lose.saturating_sub(1);
        let answer = match faults.ignores_predecessors || shared.is_predecessor_held(&command) {
            true => shared.apply(&command, now),
            false => {
                Reply::Failed { problem: Refusal::PredecessorNotHeld.into(), retry_after: None }
            }
        };
        (!lost).then_some(answer)
    }
}

impl Shared {
    fn is_predecessor_held(&self, command: &Command) -> bool {
        let Command::Acquire(ask) = command else { return true };
        ask.predecessor.is_none_or(|id| {
            let claim = self.by_request.get(&id).and_then(|name| self.resources[name].answer(id));
            claim.is_some_and(|it| matches!(it.state, leasehold_types::ClaimState::Held { .. }))
        })
    }

    fn apply(&mut self, command: &Command, now: u64) -> Reply {
        for model in self.resources.values_mut() {
            model.advance_to(now);
        }
        let answer = match command {
            Command::Renew(requests, _) => {
                Reply::Renewed(requests.iter().map(|id| self.renew(*id)).collect(), Duration::ZERO)
            }
            Command::Acquire(ask) => {
                self.by_request.insert(ask.request, ask.resource.to_string());
                self.model(ask.resource.as_str(), now).apply(command)
            }
            Command::Release { resource, .. } => self.model(resource.as_str(), now).apply(command),
            Command::Cancel { request: id, .. } => {
                let resource = self.by_request.get(id).cloned().unwrap_or_default();
                self.model(&resource, now).apply(command)
            }
        };
        self.push_grants();
        answer
    }

    fn model(&mut self, resource: &str, now: u64) -> &mut Model {
        let model = self.resources.entry(resource.to_owned()).or_default();
        model.advance_to(now);
        model
    }

    fn renew(&mut self, id: RequestId) -> Result<leasehold_types::ClaimAnswer, Problem> {
        let resource = self.by_request.get(&id).cloned().unwrap_or_default();
        let model = self.resources.entry(resource).or_default();
        match model.apply(&Command::Renew(vec![id], Duration::ZERO)) {
            Reply::Renewed(mut results, _) => results.remove(0),
            _ => unreachable!("a renewal is answered as one"),
        }
    }

    /// Sends the last grant of each resource to every stream, after every command. The repetitions
    /// are harmless, because a push is only a hint.
    fn push_grants(&self) {
        for granted in self.resources.values().filter_map(|model| model.granted.last()) {
            let event = pb::Event {
                kind: pb::EventKind::Granted.into(),
                request_id: granted.as_bytes().to_vec().into(),
                ..pb::Event::default()
            };
            let message = Some(pb::session_response::Message::Pushed(Box::new(event)));
            for node in self.nodes.values().filter(|node| !node.faults.no_pushes) {
                for stream in &node.streams {
                    let push = pb::SessionResponse { attempt: 0, message: message.clone() };
                    let _ = stream.try_send(Ok(push));
                }
            }
        }
    }
}

#[derive(Clone)]
struct FakeNode {
    node: u64,
    cluster: FakeCluster,
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl ClusterService for FakeNode {
    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        if self.cluster.shared.lock().nodes[&self.node].faults.down {
            return Err(Status::unavailable("down"));
        }
        let cluster_id = self.cluster.cluster_id.clone();
        let leads = self.cluster.shared.lock().leader == self.node;
        let role = if leads { pb::NodeRole::Leader } else { pb::NodeRole::Follower }.into();
        Ok(Response::new(pb::StatusResponse { cluster_id, role, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl LeaseService for FakeNode {
    type SessionStream = Answers<pb::SessionResponse>;
    type WatchStream = Answers<pb::WatchResponse>;

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (sender, answers) = mpsc::channel(1_024);
        let weak = sender.downgrade();
        {
            let mut shared = self.cluster.shared.lock();
            if shared.nodes[&self.node].faults.down {
                return Err(Status::unavailable("down"));
            }
            if shared.nodes[&self.node].faults.rejects_credential {
                return Err(not_authenticated().into());
            }
            let welcome = self.cluster.welcome(&shared, self.node);
            // A message that a newer server has added reads as an empty one.
            sender.try_send(Ok(pb::SessionResponse::default())).expect("room");
            sender.try_send(Ok(welcome)).expect("room");
            if let Some(sessions) = &mut shared.sessions {
                sessions.push(Session { requests: request.into_inner(), responses: sender });
                return Ok(Response::new(Box::pin(ReceiverStream::new(answers))));
            }
            shared.nodes.get_mut(&self.node).expect("a node").streams.push(sender);
        }
        let (node, mut requests) = (self.clone(), request.into_inner());
        tokio::spawn(async move {
            while let Some(Ok(request)) = requests.next().await {
                let Some(sender) = weak.upgrade() else { return };
                let (attempt, answer) =
                    (request.attempt, node.cluster.take(node.node, command(request)));
                node.wait_while_slow().await;
                if let Some(answer) = answer {
                    let _ = sender.send(Ok(response(attempt, answer))).await;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn acquire(
        &self,
        request: Request<pb::AcquireRequest>,
    ) -> Result<Response<pb::AcquireResponse>, Status> {
        let ask = acquire_from_wire(request.into_inner(), Caller::NODE).map_err(status)?;
        match self.unary(Command::Acquire(ask)).await? {
            Reply::Acquired(claim) => Ok(Response::new(pb::AcquireResponse {
                lease: leasehold_api::lease_from_answer(&claim),
                revision: 1,
                cluster_id: self.cluster.cluster_id.clone(),
            })),
            _ => Err(Status::internal("an odd answer")),
        }
    }

    async fn batch(
        &self,
        _: Request<pb::BatchRequest>,
    ) -> Result<Response<pb::BatchResponse>, Status> {
        Err(Status::unimplemented("the library uses sessions"))
    }

    async fn renew(
        &self,
        request: Request<pb::RenewRequest>,
    ) -> Result<Response<pb::RenewResponse>, Status> {
        let renew = renew_from_wire(request.into_inner(), Caller::NODE).map_err(status)?;
        match self.unary(Command::Renew(renew.requests, Duration::ZERO)).await? {
            Reply::Renewed(results, _) => Ok(Response::new(renew_response(results))),
            _ => Err(Status::internal("an odd answer")),
        }
    }

    async fn release(
        &self,
        request: Request<pb::ReleaseRequest>,
    ) -> Result<Response<pb::ReleaseResponse>, Status> {
        let CheckedRelease { resource, token, work_stopped, is_abandoned } =
            CheckedRelease::try_from(request.into_inner()).map_err(status)?;
        match self.unary(Command::Release { resource, token, work_stopped, is_abandoned }).await? {
            Reply::Released { was_held } => {
                Ok(Response::new(pb::ReleaseResponse { was_held, revision: 1 }))
            }
            _ => Err(Status::internal("an odd answer")),
        }
    }

    async fn cancel(
        &self,
        request: Request<pb::CancelRequest>,
    ) -> Result<Response<pb::CancelResponse>, Status> {
        let CheckedCancel { request, work_stopped, is_abandoned } =
            CheckedCancel::try_from(request.into_inner()).map_err(status)?;
        match self.unary(Command::Cancel { request, work_stopped, is_abandoned }).await? {
            Reply::Cancelled { was_live } => {
                Ok(Response::new(pb::CancelResponse { was_live, released_token: 0, revision: 1 }))
            }
            _ => Err(Status::internal("an odd answer")),
        }
    }

    async fn set_note(
        &self,
        request: Request<pb::SetNoteRequest>,
    ) -> Result<Response<pb::SetNoteResponse>, Status> {
        let pb::SetNoteRequest { note, sequence, .. } = request.into_inner();
        self.cluster.shared.lock().notes.push((note, sequence));
        Ok(Response::new(pb::SetNoteResponse { revision: 1 }))
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        let resource = request.into_inner().resource;
        let listed = &self.cluster.shared.lock().listed;
        let mut leases = listed.iter().filter(|it| it.resource == resource).cloned();
        let (lease, other_leases) = (leases.next(), leases.collect());
        let state =
            pb::ResourceState { resource, lease, other_leases, ..pb::ResourceState::default() };
        Ok(Response::new(pb::GetResponse { state: Some(state), revision: 1 }))
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        if self.cluster.shared.lock().nodes[&self.node].faults.down {
            return Err(Status::unavailable("down"));
        }
        let pb::ListRequest { prefix, page_token, .. } = request.into_inner();
        if self.cluster.shared.lock().nodes[&self.node].faults.denied_prefixes.contains(&&*prefix) {
            let (principal, permission) = ("test".into(), "inspect".into());
            let denial = AccessRefusal::NotAllowed { principal, permission, resource: prefix };
            return Err(Problem::from(denial).into());
        }
        // There are three pages with one resource each. Each page has a later revision.
        let page =
            page_token.strip_prefix('p').map_or(0, |at| at.parse::<u64>().expect("our own token"));
        let state = pb::ResourceState { resource: format!("r{page}"), ..Default::default() };
        let mut resources = vec![state];
        for lease in &self.cluster.shared.lock().listed {
            if page == 2 && lease.resource.starts_with(&prefix) {
                let (resource, lease) = (lease.resource.clone(), Some(lease.clone()));
                resources.push(pb::ResourceState { resource, lease, ..Default::default() });
            }
        }
        Ok(Response::new(pb::ListResponse {
            next_fencing_token: 1,
            resources,
            next_page_token: if page < 2 { format!("p{}", page + 1) } else { String::new() },
            revision: 7 + page,
        }))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut shared = self.cluster.shared.lock();
        shared.watched.push(request.into_inner());
        match shared.watches.pop_front() {
            Some(messages) if shared.nodes[&self.node].faults.watches_hang => {
                Ok(Response::new(stream::iter(messages).chain(stream::pending()).boxed()))
            }
            Some(messages) => Ok(Response::new(stream::iter(messages).boxed())),
            None => Err(Status::unavailable("no watch was scripted")),
        }
    }
}

impl FakeNode {
    async fn wait_while_slow(&self) {
        let is_slow = || self.cluster.shared.lock().nodes[&self.node].faults.slow;
        super::until("the slowness ends", || (!is_slow()).then_some(())).await;
    }

    async fn unary(&self, command: Command) -> Result<Reply, Status> {
        let answer = self.cluster.take(self.node, command);
        self.wait_while_slow().await;
        match answer {
            Some(Reply::Failed { problem, .. }) => Err(problem.into()),
            Some(answer) => Ok(answer),
            None => std::future::pending().await,
        }
    }
}

pub fn not_authenticated() -> Problem {
    AccessRefusal::NotAuthenticated { why: "it was removed".into() }.into()
}

fn status(bad: leasehold_types::BadField) -> Status {
    Problem::from(bad).into()
}
