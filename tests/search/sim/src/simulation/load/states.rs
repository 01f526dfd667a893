//! Checks the invariants and the snapshot round trip while the nodes' states are large.

use std::sync::{Arc, OnceLock};

use leasehold_client::LeaseGuard;
use leasehold_core::{Command, LeaseState};
use leasehold_raft::{AsyncRuntime, Change, Node, Role};
use leasehold_types::ClusterId;
use parking_lot::Mutex;

use super::super::event::SimEvent;
use super::super::network::Host;
use super::super::process::ProcessRuntime;
use super::{
    CheckError, LATENCY_MAX, LONG, NODES, Outcome, SHORT, Scenario, TIMEOUT, all, failed_at, start,
};

/// The running nodes. Clones share one list.
#[derive(Clone, Default)]
pub(super) struct Nodes(Arc<Mutex<NodesState>>);

#[derive(Default)]
struct NodesState {
    /// Each node with the number of its machine.
    nodes: Vec<(u64, Node)>,
    snapshots_installed: u64,
    cluster_id: Arc<OnceLock<ClusterId>>,
}

impl Nodes {
    pub(super) fn observe(&self, sim_event: SimEvent) {
        match sim_event {
            SimEvent::Booted { node, outcome: Ok(handle) } => {
                self.0.lock().nodes.push((node, handle))
            }
            SimEvent::Applied { change: Change::SnapshotInstalled { .. }, .. } => {
                self.0.lock().snapshots_installed += 1;
            }
            SimEvent::RoleChanged { serves: true, .. } => {
                let known = self.0.lock();
                if let Some(id) = known.nodes.iter().find_map(|(_, node)| node.cluster_id()) {
                    known.cluster_id.get_or_init(|| id);
                }
            }
            _ => {}
        }
    }

    /// The cluster id, which is set once the cluster serves requests.
    pub(super) fn cluster_id(&self) -> Arc<OnceLock<ClusterId>> {
        self.0.lock().cluster_id.clone()
    }

    /// Checks that all nodes have the same state, that it has at least `size` claims and remembered
    /// ids, and that it passes [`check_state`].
    pub(super) async fn check(&self, when: &str, size: usize) -> Outcome<()> {
        let nodes = self.0.lock().nodes.clone();
        // A follower learns of a commit later than the leader, so the first try can find different
        // revisions.
        for _ in 0..20 {
            let mut states = Vec::new();
            for (_, node) in &nodes {
                states.push(node.query(LeaseState::clone).await.map_err(failed_at(when))?);
            }
            if states.iter().any(|state| state.revision() != states[0].revision()) {
                ProcessRuntime::sleep(LATENCY_MAX).await;
                continue;
            }
            let bytes = states[0].snapshot();
            for state in &states {
                let broken = state.broken_invariants();
                if !broken.is_empty() {
                    return Err(CheckError(format!("{when}: {broken:?}")));
                }
                if state.snapshot() != bytes {
                    return Err(CheckError(format!("{when}: I5 the nodes have different states")));
                }
            }
            return check_state(states.swap_remove(0), size).map_err(failed_at(when));
        }
        Err(CheckError(format!("{when}: the nodes are never at the same revision")))
    }
}

/// Restores the state from its snapshot, and compares it with the original. Both must have the same
/// bytes, give the same query results, and expire all claims in the same way.
fn check_state(mut state: LeaseState, size: usize) -> Result<(), String> {
    if state.claims_len() + state.ended_len() < size {
        return Err(format!("the state has fewer than {size} claims and ids"));
    }
    let mut restored = LeaseState::restore(&state.snapshot()).map_err(|bad| bad.to_string())?;
    let reads = |state: &LeaseState| {
        let resources = state.list("", None, usize::MAX);
        let claims_of = |name: &str| state.resource_claims(name, usize::MAX);
        let claims: Vec<_> = resources.iter().map(|one| claims_of(one.resource.as_str())).collect();
        (state.snapshot(), resources, claims, state.ended_len())
    };
    if reads(&restored) != reads(&state) {
        return Err("the restored state differs from the original".to_owned());
    }
    while let Some(at) = state.next_deadline() {
        if restored.apply(at, &[Command::Pulse]) != state.apply(at, &[Command::Pulse]) {
            return Err(format!("the restored state has other events at {at:?}"));
        }
    }
    match reads(&restored) == reads(&state) {
        true => Ok(()),
        false => Err("the restored state differs after all claims have ended".to_owned()),
    }
}

impl Scenario {
    /// A follower misses many claims of all kinds, and must catch up from a snapshot. The claims
    /// are never ended.
    pub(super) async fn check_snapshot_transfer(&self) -> Outcome<()> {
        let nodes = self.nodes.0.lock().nodes.clone();
        let follower = nodes.iter().find(|(_, node)| node.status().role != Role::Leader);
        let follower = Host::Node(follower.ok_or_else(|| CheckError("no follower".to_owned()))?.0);
        for other in (1..=NODES).map(Host::Node) {
            self.network.cut(follower, other);
            self.network.cut(other, follower);
        }
        let size = self.names.len();
        let claim = |number: usize| {
            let claim = match number % 3 {
                0 => self.first.acquire(&self.names[number]),
                1 => self.first.acquire("file").shared(),
                _ => self.first.acquire("pool").slots(size as u32),
            };
            claim.ttl(LONG).wait(LONG).lock_delay(LONG).note(&format!("note {number}"))
        };
        let mut leases =
            all((0..size).map(claim)).await.map_err(failed_at("leases of all kinds"))?;
        let abandoned = leases.split_off(size / 2).into_iter().map(LeaseGuard::abandon);
        all(abandoned).await.map_err(failed_at("lock-delays"))?;
        let writer = |_| self.successor.acquire("file").ttl(SHORT).wait(LONG).into_future();
        let _waiting = start((0..size / 2).map(writer));
        // Time for the leader to purge the entries that the follower lacks.
        ProcessRuntime::sleep(TIMEOUT).await;
        let installed = self.nodes.0.lock().snapshots_installed;
        self.network.heal_all();
        ProcessRuntime::sleep(SHORT).await;
        if self.nodes.0.lock().snapshots_installed == installed {
            return Err(CheckError(format!("{follower:?} has installed no snapshot")));
        }
        self.nodes.check("after a snapshot was sent", size + size / 2).await
    }
}
