//! Checks of the nodes' states while they are large: the invariants, and that a snapshot has the
//! whole state.

use std::sync::{Arc, OnceLock};

use leasehold_client::LeaseGuard;
use leasehold_core::{Command, LeaseState};
use leasehold_raft::{AsyncRuntime, Change, Node, Role};
use leasehold_types::ClusterId;
use parking_lot::Mutex;

use super::super::network::Place;
use super::super::process::SimProcesses;
use super::super::seen::Seen;
use super::{LONG, NODES, Outcome, SHORT, SOON, Scene, VERY_LATE, Wrong, all, start, wrong};

/// The running nodes. Clones share one list.
#[derive(Clone, Default)]
pub(super) struct Nodes(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// Each node with the number of its machine.
    nodes: Vec<(u64, Node)>,
    snapshots_installed: u64,
    cluster_id: Arc<OnceLock<ClusterId>>,
}

impl Nodes {
    pub(super) fn see(&self, seen: Seen) {
        match seen {
            Seen::Booted { node, outcome: Ok(handle) } => self.0.lock().nodes.push((node, handle)),
            Seen::Applied { change: Change::SnapshotInstalled { .. }, .. } => {
                self.0.lock().snapshots_installed += 1;
            }
            Seen::Stands { serves: true, .. } => {
                let known = self.0.lock();
                if let Some(id) = known.nodes.iter().find_map(|(_, node)| node.cluster_id()) {
                    known.cluster_id.get_or_init(|| id);
                }
            }
            _ => {}
        }
    }

    /// Is set when the cluster serves.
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
                states.push(node.query(LeaseState::clone).await.map_err(wrong(when))?);
            }
            if states.iter().any(|state| state.revision() != states[0].revision()) {
                SimProcesses::sleep(SOON).await;
                continue;
            }
            let bytes = states[0].snapshot();
            for state in &states {
                let broken = state.broken_invariants();
                if !broken.is_empty() {
                    return Err(Wrong(format!("{when}: {broken:?}")));
                }
                if state.snapshot() != bytes {
                    return Err(Wrong(format!("{when}: I5 the nodes have different states")));
                }
            }
            return check_state(states.swap_remove(0), size).map_err(wrong(when));
        }
        Err(Wrong(format!("{when}: the nodes are never at the same revision")))
    }
}

/// Checks that the restored state has the same bytes and reads as the original, and that all claims
/// end in the same way in both.
fn check_state(mut state: LeaseState, size: usize) -> Result<(), String> {
    if state.claims_len() + state.ended_len() < size {
        return Err(format!("the state has fewer than {size} claims and ids"));
    }
    let mut restored = LeaseState::restore(&state.snapshot()).map_err(|bad| bad.to_string())?;
    let reads = |state: &LeaseState| {
        let resources = state.list("", None, usize::MAX);
        let crowd = |name: &str| state.crowd(name, usize::MAX);
        let crowds: Vec<_> = resources.iter().map(|one| crowd(one.resource.as_str())).collect();
        (state.snapshot(), resources, crowds, state.ended_len())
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

impl Scene {
    /// A follower misses a crowd of all kinds of claims, and must get it as a snapshot. The claims
    /// are never ended.
    pub(super) async fn snapshot_is_sent(&self) -> Outcome<()> {
        let nodes = self.nodes.0.lock().nodes.clone();
        let follower = nodes.iter().find(|(_, node)| node.status().role != Role::Leader);
        let follower = Place::Node(follower.ok_or_else(|| Wrong("no follower".to_owned()))?.0);
        for other in (1..=NODES).map(Place::Node) {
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
        let mut leases = all((0..size).map(claim)).await.map_err(wrong("leases of all kinds"))?;
        let abandoned = leases.split_off(size / 2).into_iter().map(LeaseGuard::abandon);
        all(abandoned).await.map_err(wrong("lock-delays"))?;
        let writer = |_| self.heir.acquire("file").ttl(SHORT).wait(LONG).into_future();
        let _waiting = start((0..size / 2).map(writer));
        // Time for the leader to purge the entries that the follower lacks.
        SimProcesses::sleep(VERY_LATE).await;
        let installed = self.nodes.0.lock().snapshots_installed;
        self.network.mend_all();
        SimProcesses::sleep(SHORT).await;
        if self.nodes.0.lock().snapshots_installed == installed {
            return Err(Wrong(format!("{follower:?} has installed no snapshot")));
        }
        self.nodes.check("after a snapshot was sent", size + size / 2).await
    }
}
