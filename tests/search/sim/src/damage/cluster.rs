//! A cluster of real nodes on simulated disks, for fixtures and recovery tests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use leasehold_core::{Command, LeaseState, Outcome, Settings};
use leasehold_disk::{BootId, Disk, DiskId, Identity};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::transport::{PeerFault, rpc};
use leasehold_raft::{
    AsyncRuntime, Execution, Limits, Member, Node, NodeConfig, NodeStatus, Role, Runtime,
    SnapshotPolicy, Timing, pb,
};
use leasehold_types::{Fault, LeaseTtl, Source, with_causes};
use tokio::sync::oneshot;

use super::hooked_disk::{Hook, HookedDisk};
use crate::simulation::clocks::MachineClocks;
use crate::simulation::fingerprint::digest;
use crate::simulation::members;
use crate::simulation::network::{Host, Network, NetworkConditions};
use crate::simulation::process::{self, Pid, ProcessRuntime, true_time};
use crate::simulation::transport::SimTransport;

/// The timeout of every wait, in virtual time. Only a bug takes this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The id of the first disk of a node.
pub(crate) fn disk_id(node: u64) -> DiskId {
    members::disk_id(node, 0)
}

/// The state of a replica at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaSummary {
    pub(crate) revision: u64,
    pub(crate) next_token: u64,
    pub(crate) digest: u64,
    pub(crate) broken: Vec<&'static str>,
}

fn summary(state: &LeaseState) -> ReplicaSummary {
    ReplicaSummary {
        revision: state.revision().0,
        next_token: state.next_token().get(),
        digest: digest(&state.snapshot()),
        broken: state.broken_invariants(),
    }
}

pub(crate) struct Cluster {
    pub(crate) network: Network,
    pub(crate) disks: BTreeMap<u64, FakeDisk>,
    running: BTreeMap<u64, (Pid, Node)>,
    fresh_disk: BTreeMap<u64, DiskId>,
    hooks: BTreeMap<u64, Hook>,
    boots: u64,
}

impl Cluster {
    /// Creates the cluster without starting any node.
    pub(crate) fn new(seed: u64, disks: BTreeMap<u64, FakeDisk>) -> Self {
        Self {
            network: Network::new(seed, NetworkConditions::ideal()),
            fresh_disk: disks.keys().map(|id| (*id, disk_id(*id))).collect(),
            disks,
            running: BTreeMap::new(),
            hooks: BTreeMap::new(),
            boots: seed << 16,
        }
    }

    /// Calls `hook` before each change to the node's disk, beginning with its next start.
    pub(crate) fn set_hook(&mut self, node: u64, hook: Hook) {
        self.hooks.insert(node, hook);
    }

    /// Sets the disk id that the node uses if it starts on an empty disk.
    pub(crate) fn set_fresh_disk(&mut self, node: u64, disk_id: DiskId) {
        self.fresh_disk.insert(node, disk_id);
    }

    /// Starts a node. Returns the reason if the node refuses to start.
    pub(crate) async fn start(&mut self, id: u64) -> Result<(), String> {
        self.boots += 1;
        let pid = process::new_process();
        let mount = self.disks[&id].mount();
        let disk: Arc<dyn Disk> = match self.hooks.get(&id) {
            Some(hook) => Arc::new(HookedDisk::new(mount, hook.clone())),
            None => mount,
        };
        let config = config(id);
        let boot = BootId((u128::from(id) << 64 | u128::from(self.boots)).to_le_bytes());
        let clocks = MachineClocks::new(Duration::from_secs(1_000 * id), 0, 0, true);
        let port = Arc::new(SimTransport { network: self.network.clone(), node: id });
        let fresh = self.fresh_disk[&id];
        let (tell, start_result) = oneshot::channel();
        process::spawn_in(pid, async move {
            let started = async {
                let identity = Identity::claim(&*disk, fresh, boot);
                let identity = identity.map_err(|error| with_causes(&error))?;
                let node = Node::start(
                    Runtime::of::<ProcessRuntime>(),
                    config,
                    identity,
                    disk,
                    Arc::new(clocks),
                    port,
                )
                .await;
                node.map_err(|error| with_causes(&error))
            };
            // The receiver exists, because `start` waits for the result.
            let _ = tell.send(started.await);
        });
        match start_result.await {
            Ok(Ok(node)) => {
                self.network.attach(id, pid, node.peer_handler());
                self.running.insert(id, (pid, node));
                Ok(())
            }
            Ok(Err(why)) => {
                process::kill(pid);
                Err(why)
            }
            Err(_) => {
                process::kill(pid);
                Err("its process died".to_owned())
            }
        }
    }

    /// Initialises a cluster of the running nodes. Does nothing if one of them already belongs to a
    /// cluster.
    pub(crate) async fn init(&self) -> Result<(), String> {
        let nodes = || self.running.values().map(|(_, node)| node);
        let members: Vec<_> = nodes().map(|node| node.own().clone()).collect();
        match nodes().next() {
            Some(first) if nodes().all(|node| node.cluster_id().is_none()) => {
                first.init(members).await.map(|_| ()).map_err(|problem| problem.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Kills a node with SIGKILL, or by cutting its power.
    pub(crate) fn kill(&mut self, id: u64, power: bool) {
        let Some((pid, _)) = self.running.remove(&id) else { return };
        self.network.detach(id);
        process::kill(pid);
        match power {
            true => self.disks[&id].crash(),
            false => self.disks[&id].kill_process(),
        }
    }

    pub(crate) fn kill_all(&mut self) {
        for id in self.ids() {
            self.kill(id, false);
        }
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.disks.keys().copied().collect()
    }

    pub(crate) fn node(&self, id: u64) -> Option<Node> {
        self.running.get(&id).map(|(_, node)| node.clone())
    }

    /// The ids of the running nodes.
    pub(crate) fn running(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    pub(crate) fn statuses(&self) -> Vec<NodeStatus> {
        self.running.values().map(|(_, node)| node.status()).collect()
    }

    /// Cuts a node off from the others, or reconnects it.
    pub(crate) fn isolate(&self, id: u64, cut: bool) {
        for other in self.ids() {
            for (from, to) in [(id, other), (other, id)] {
                let (from, to) = (Host::Node(from), Host::Node(to));
                match cut {
                    true => self.network.cut(from, to),
                    false => self.network.heal_link(from, to),
                }
            }
        }
    }

    /// Waits for a serving leader that a majority follows. The node given in `not` is excluded.
    pub(crate) async fn leader(&self, not: Option<u64>) -> Result<u64, String> {
        let found = poll_until(|| {
            let statuses: Vec<(u64, NodeStatus)> =
                self.running.iter().map(|(id, (_, node))| (*id, node.status())).collect();
            let leads = |(id, status): &&(u64, NodeStatus)| {
                status.role == Role::Leader && status.serving && not != Some(*id)
            };
            let leaders = statuses.iter().filter(leads);
            let (id, leader) = leaders.max_by_key(|(_, status)| status.term)?;
            let follow = statuses.iter().filter(|(_, status)| {
                status.term == leader.term
                    && status.leader.as_ref().map(Member::node_id) == Some(leader.node_id)
            });
            (follow.count() * 2 > self.disks.len()).then_some(*id)
        });
        found.await.ok_or_else(|| format!("no leader: {:?}", self.describe()))
    }

    fn describe(&self) -> Vec<String> {
        let tell = |status: NodeStatus| {
            format!(
                "node {} {:?} term {} log {:?} applied {:?} failed {:?}",
                status.node_id,
                status.role,
                status.term,
                status.last_log_index,
                status.applied_index,
                status.failed
            )
        };
        self.statuses().into_iter().map(tell).collect()
    }

    /// Proposes a command through one node, and retries it until it is answered.
    pub(crate) async fn propose(&self, through: u64, command: &Command) -> Result<Outcome, String> {
        let node = self.node(through).ok_or_else(|| format!("node {through} is not running"))?;
        propose(&node, command).await
    }

    /// Proposes all commands at the same time.
    pub(crate) async fn propose_all(
        &self,
        through: u64,
        commands: &[Command],
    ) -> Result<Vec<Outcome>, String> {
        let node = self.node(through).ok_or_else(|| format!("node {through} is not running"))?;
        future::try_join_all(commands.iter().map(|command| propose(&node, command))).await
    }

    pub(crate) async fn summary(&self, id: u64) -> Option<ReplicaSummary> {
        self.node(id)?.query(summary).await.ok()
    }

    /// Waits until these nodes have the same revision, and returns their states.
    pub(crate) async fn converge(&self, ids: &[u64]) -> Result<Vec<ReplicaSummary>, String> {
        let end = true_time() + TIMEOUT;
        while true_time() < end {
            let seen = future::join_all(ids.iter().map(|id| self.summary(*id))).await;
            if let Some(seen) = seen.into_iter().collect::<Option<Vec<_>>>()
                && seen.windows(2).all(|pair| pair[0].revision == pair[1].revision)
            {
                return Ok(seen);
            }
            process::sleep(Duration::from_millis(7)).await;
        }
        Err(format!("{ids:?} do not converge: {:?}", self.describe()))
    }

    /// The reason why another node refuses this one, if one does.
    pub(crate) async fn peer_refusal(&self, id: u64) -> Option<String> {
        let peer_info = self.node(id)?.peer_handler().peer_info();
        for (_, (_, node)) in self.running.iter().filter(|(other, _)| **other != id) {
            let to_node_id = node.own().node_id().0;
            let call = pb::Call { from: Some(peer_info.clone()), to_node_id };
            let asked = rpc::ReadIndex(pb::ReadIndexRequest {});
            if let Err(PeerFault::Rejected { why }) = node.peer_handler().answer(call, asked).await
            {
                return Some(why);
            }
        }
        None
    }
}

async fn propose(node: &Node, command: &Command) -> Result<Outcome, String> {
    let end = true_time() + TIMEOUT;
    let mut last = String::new();
    while true_time() < end {
        let answered = match node.propose(Source::NODE, command.clone()) {
            Ok(proposal) => proposal.await,
            Err(fault) => Err(fault),
        };
        match answered {
            Ok(outcome) => return Ok(outcome),
            Err(fault @ Fault::ShuttingDown) => return Err(fault.to_string()),
            Err(fault) => last = fault.to_string(),
        }
        process::sleep(Duration::from_millis(20)).await;
    }
    Err(format!("{command:?} is not answered: {last}"))
}

/// Calls `look` until it returns a value, or until the timeout.
pub(crate) async fn poll_until<T>(mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let end = true_time() + TIMEOUT;
    while true_time() < end {
        if let Some(found) = look() {
            return Some(found);
        }
        ProcessRuntime::sleep(Duration::from_millis(5)).await;
    }
    None
}

/// Uses small segments and early snapshots, so that a short history creates and removes every kind
/// of file.
fn config(id: u64) -> NodeConfig {
    let own = members::member(id, disk_id(id));
    NodeConfig {
        cluster_name: members::cluster_name(),
        name: own.name,
        client_address: own.client_address,
        peer_address: own.peer_address,
        timing: Timing::quick(),
        limits: Limits {
            segment_bytes: 96 << 10,
            segment_step_bytes: 16 << 10,
            groups_unsaved_max: 2,
            ..Limits::default()
        },
        snapshots: SnapshotPolicy { entries: 40, keep_entries: 30, ..SnapshotPolicy::default() },
        execution: Execution::Tasks { sync: Duration::from_micros(200) },
        settings: Settings {
            ttl_min: LeaseTtl::from_ms(1_000).expect("a valid ttl"),
            request_id_retention_ms: 3_600_000,
            ..Settings::default()
        },
    }
}
