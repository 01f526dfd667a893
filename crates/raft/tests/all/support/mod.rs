//! A cluster in one process, with fake disks, an in-memory network and the machine's clock.
#![allow(dead_code, unreachable_pub, reason = "the fuzz targets use only some helpers")]
#![allow(missing_docs, reason = "test helpers")]

pub mod handshake;
pub mod loopback;
pub mod net;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock, Reading};
use leasehold_core::{Acquire, Answer, ClaimState, Command, Outcome, Renew, Settings};
use leasehold_disk::{BootId, DiskId, Identity};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{
    Execution, Limits, Member, Node, NodeConfig, NodeStatus, Role, Runtime, SnapshotPolicy,
    StartError, Timing, pb,
};
use leasehold_types::{
    Address, Caller, Fault, FencingToken, Holder, LeaseTtl, Name, RequestId, ResourceName, Source,
    WaitLimit,
};
use tokio::time::timeout;

use net::Net;

/// The timeout for every wait. A wait that succeeds takes much less time.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

static NEXT_BOOT: AtomicU64 = AtomicU64::new(1);
static NEXT_REQUEST: AtomicU64 = AtomicU64::new(1);

/// The settings that a test can change.
#[derive(Clone)]
pub struct Options {
    pub nodes: u64,
    pub clock: Arc<dyn Clock>,
    pub limits: Limits,
    pub snapshots: SnapshotPolicy,
    pub settings: Settings,
    pub timing: Timing,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            nodes: 3,
            clock: Arc::new(MachineClock),
            limits: Limits::default(),
            snapshots: SnapshotPolicy::default(),
            settings: Settings::default(),
            timing: Timing::quick(),
        }
    }
}

/// Nodes on numbered hosts. Host 2 has the address `peer-2:1`, and the node on its first disk has
/// the id 2.
pub struct Cluster {
    pub net: Net,
    pub disks: BTreeMap<u64, FakeDisk>,
    pub nodes: BTreeMap<u64, Node>,
    /// Applies to each node at its start.
    pub options: Options,
    /// The offset for the ids of nodes that start on an empty disk. It grows with each wiped disk,
    /// because ids are never reused.
    ids_from: u64,
}

impl Cluster {
    /// Creates empty disks, but starts no node.
    pub fn prepare(options: Options) -> Self {
        let disks = (1..=options.nodes).map(|id| (id, FakeDisk::new(id))).collect();
        Self { net: Net::new(), disks, nodes: BTreeMap::new(), options, ids_from: 0 }
    }

    /// Starts all nodes and initialises their cluster. Waits until one of them leads and serves
    /// requests.
    pub async fn start(options: Options) -> Self {
        let mut cluster = Self::prepare(options);
        for id in 1..=cluster.options.nodes {
            cluster.start_node(id).await;
        }
        init(cluster.nodes.values()).await;
        cluster.leader().await;
        cluster
    }

    /// Starts the node on this host. A new host gets an empty disk.
    pub async fn start_node(&mut self, id: u64) {
        self.try_start_node(id).await.expect("the node starts");
    }

    pub async fn try_start_node(&mut self, id: u64) -> Result<(), StartError> {
        let disk = self.disks.entry(id).or_insert_with(|| FakeDisk::new(id)).mount();
        let identity = Identity::claim(&*disk, disk_id(self.ids_from + id), next_boot());
        let (config, identity) = (self.config(id), identity.expect("a good disk"));
        let (transport, clock) = (self.net.transport(id), self.options.clock.clone());
        let node = Node::start(Runtime::tokio(), config, identity, disk, clock, transport).await?;
        self.net.attach(id, node.peer_handler());
        self.nodes.insert(id, node);
        Ok(())
    }

    /// Wipes the disk of a stopped node. The next start on this host gets a new node id.
    pub fn empty_disk(&mut self, id: u64) {
        self.ids_from += 100;
        self.disks.insert(id, FakeDisk::new(self.ids_from + id));
    }

    pub fn config(&self, id: u64) -> NodeConfig {
        config(id, &self.options)
    }

    /// Stops a node gracefully.
    pub async fn stop(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("the node runs");
        node.shutdown().await;
        self.net.detach(id);
    }

    /// Kills a node, as SIGKILL does: its later messages and writes are lost.
    pub async fn kill(&mut self, id: u64) {
        self.net.detach(id);
        for other in self.disks.keys() {
            self.net.cut(id, *other);
        }
        self.disks[&id].kill_process();
        let node = self.nodes.remove(&id).expect("the node runs");
        node.shutdown().await;
        self.net.heal();
    }

    /// Waits for a leader that serves requests and that a majority follows. Returns its host.
    pub async fn leader(&self) -> u64 {
        let found = timeout(WAIT_TIMEOUT, async {
            loop {
                if let Some(leader) = self.agreed_leader() {
                    return leader;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        found.await.unwrap_or_else(|_| panic!("no leader: {:#?}", self.statuses()))
    }

    fn agreed_leader(&self) -> Option<u64> {
        let statuses = self.statuses();
        let leads = |status: &&NodeStatus| status.role == Role::Leader && status.serving;
        let leader = statuses.iter().filter(leads).max_by_key(|status| status.term)?;
        let follows = |status: &&NodeStatus| {
            leader.voters.contains(&status.node_id)
                && status.term == leader.term
                && status.leader.as_ref().map(Member::node_id) == Some(leader.node_id)
        };
        let followers = statuses.iter().filter(follows).count();
        let leader = leader.leader.as_ref().filter(|_| followers > leader.voters.len() / 2);
        leader.map(host_of)
    }

    pub fn statuses(&self) -> Vec<NodeStatus> {
        self.nodes.values().map(Node::status).collect()
    }

    pub fn node(&self, id: u64) -> &Node {
        &self.nodes[&id]
    }

    /// Builds the call metadata that node `from` would send to node `to`.
    pub fn call(&self, from: u64, to: u64) -> pb::Call {
        call(self.node(from), self.node(to).own())
    }

    pub fn others(&self, than: u64) -> Vec<u64> {
        self.nodes.keys().copied().filter(|id| *id != than).collect()
    }

    /// Waits until every running node has applied the same last entry, and returns its index.
    pub async fn settle(&self) -> u64 {
        let settled = timeout(WAIT_TIMEOUT, async {
            loop {
                let ends: Vec<_> = self
                    .statuses()
                    .iter()
                    .map(|s| (s.applied_index, s.last_log_index, s.revision))
                    .collect();
                if let (Some(applied), Some(last), _) = ends[0]
                    && applied == last
                    && ends.iter().all(|end| *end == ends[0])
                {
                    return applied;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        settled.await.unwrap_or_else(|_| panic!("not settled: {:#?}", self.statuses()))
    }

    pub async fn shutdown(mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }
}

/// A new id for each start of a node.
pub fn next_boot() -> BootId {
    BootId(u128::from(NEXT_BOOT.fetch_add(1, Ordering::Relaxed)).to_le_bytes())
}

/// A disk id from which `node_id` is derived.
pub fn disk_id(node_id: u64) -> DiskId {
    let key = u128::from(node_id.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    DiskId((key << 64 | u128::from(node_id)).to_le_bytes())
}

/// Initialises a cluster of these nodes.
pub async fn init(nodes: impl Iterator<Item = &Node>) {
    let nodes: Vec<_> = nodes.collect();
    let members: Vec<_> = nodes.iter().map(|node| node.own().clone()).collect();
    nodes[0].init(members).await.expect("all are up, and on empty disks");
}

/// Builds the call metadata that `from` would send to `to`.
pub fn call(from: &Node, to: &Member) -> pb::Call {
    pb::Call { from: Some(from.peer_handler().peer_info()), to_node_id: to.node_id().0 }
}

/// The number of the host where a member of a [`Cluster`] runs.
pub fn host_of(member: &Member) -> u64 {
    let address = member.peer_address.as_str().strip_prefix("peer-");
    let number = address.and_then(|address| address.strip_suffix(":1")).map(str::parse);
    number.expect("an address from `config`").expect("a number")
}

pub fn address(text: &str) -> Address {
    Address::new("address", text).expect("a good address")
}

pub fn address_of(socket: SocketAddr) -> Address {
    address(&socket.to_string())
}

/// The configuration of the node on host `id`.
pub fn config(id: u64, options: &Options) -> NodeConfig {
    let name = |name: &str| Name::new("name", name).expect("a good name");
    NodeConfig {
        cluster_name: name("test"),
        name: name(&format!("node-{id}")),
        client_address: address(&format!("client-{id}:1")),
        peer_address: address(&format!("peer-{id}:1")),
        timing: options.timing.clone(),
        limits: options.limits.clone(),
        snapshots: options.snapshots.clone(),
        execution: Execution::Threads,
        settings: options.settings.clone(),
    }
}

/// A clock that stands still until the test advances it.
#[derive(Clone, Debug, Default)]
pub struct ManualClock {
    ms: Arc<AtomicU64>,
}

impl ManualClock {
    pub fn advance(&self, ms: u64) {
        self.ms.fetch_add(ms, Ordering::Relaxed);
    }
}

impl Clock for ManualClock {
    fn read(&self) -> Reading {
        let now = Duration::from_millis(self.ms.load(Ordering::Relaxed));
        Reading { monotonic: now, raw: now, boot: now }
    }
}

/// An Acquire with a new request id.
pub fn acquire(resource: &str, ttl_ms: u64) -> Command {
    let request = u128::from(NEXT_REQUEST.fetch_add(1, Ordering::Relaxed)).to_le_bytes();
    Command::Acquire(Acquire {
        resource: ResourceName::new(resource).expect("a name"),
        holder: Holder::new("test").expect("a holder"),
        request: RequestId::from_bytes(request),
        ttl: LeaseTtl::from_ms(ttl_ms).expect("a ttl"),
        wait: WaitLimit::NONE,
        caller: Caller::NODE,
        predecessor: None,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    })
}

pub fn renew(token: FencingToken) -> Command {
    Command::Renew(Renew { tokens: vec![token], requests: Vec::new(), caller: Caller::NODE })
}

pub fn release(resource: &str, token: FencingToken) -> Command {
    Command::Release {
        resource: ResourceName::new(resource).expect("a name"),
        token,
        caller: None,
        work_stopped: false,
        is_abandoned: false,
    }
}

/// Proposes a command, and retries it after a fault until there is an outcome. An Acquire keeps its
/// request id, so it is not applied twice.
pub async fn ask(node: &Node, command: Command) -> Outcome {
    let asked = timeout(WAIT_TIMEOUT, async {
        loop {
            match try_ask(node, command.clone()).await {
                Ok(outcome) => return outcome,
                Err(
                    Fault::NoLeader { .. } | Fault::QueueFull { .. } | Fault::OutcomeUnknown { .. },
                ) => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Err(fault) => panic!("{fault}"),
            }
        }
    });
    asked.await.expect("the cluster answers")
}

pub async fn try_ask(node: &Node, command: Command) -> Result<Outcome, Fault> {
    node.propose(Source::NODE, command)?.await
}

/// Acquires a free resource and returns the token.
pub async fn grant(node: &Node, resource: &str, ttl_ms: u64) -> FencingToken {
    let outcome = ask(node, acquire(resource, ttl_ms)).await;
    token(&outcome).unwrap_or_else(|| panic!("not granted: {outcome:?}"))
}

pub fn token(outcome: &Outcome) -> Option<FencingToken> {
    match &outcome.answer {
        Answer::Claim(claim) => match claim.state {
            ClaimState::Held { token } => Some(token),
            ClaimState::Waiting { .. } => None,
        },
        _ => None,
    }
}

/// Waits until the node's status satisfies `wanted`.
pub async fn until(node: &Node, what: &str, wanted: impl Fn(&NodeStatus) -> bool) -> NodeStatus {
    let mut status = node.watch_status();
    let reached = timeout(WAIT_TIMEOUT, status.wait_for(|status| wanted(status))).await;
    match reached {
        Ok(Ok(status)) => status.clone(),
        _ => panic!("timed out waiting for {what}: {:#?}", node.status()),
    }
}
