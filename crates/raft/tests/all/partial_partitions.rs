//! Partial partitions, in virtual time: only some pairs of nodes can communicate.
//!
//! The cluster must have a stable leader if the nodes of a majority can all call each other. In a
//! five-node cluster, a single well-connected node is not always enough, because Raft does not
//! elect it if its log is behind. (In an outage at Cloudflare on 2 November 2020, terms rose for
//! hours, because the leader had lost its majority while another node had one.)

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::support::net::Net;
use crate::support::{Options, acquire, config, disk_id, init, token};
use crate::virtual_clock::VirtualClock;
use leasehold_disk::{BootId, Identity};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{
    AsyncRuntime, Execution, Node, NodeConfig, NodeStatus, Role, Runtime, Timing,
};
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::Source;
use rand::RngExt;
use rand::seq::SliceRandom;

struct SimCluster {
    net: Net,
    nodes: BTreeMap<u64, Node>,
}

impl SimCluster {
    async fn start(count: u64) -> Self {
        let mut sim = Self { net: Net::new(), nodes: BTreeMap::new() };
        let options = Options { nodes: count, ..Options::default() };
        for id in 1..=count {
            let disk = FakeDisk::new(id).mount();
            let identity = Identity::claim(&*disk, disk_id(id), BootId(disk_id(id).0));
            let identity = identity.expect("a new disk");
            let execution = Execution::Tasks { sync: Duration::from_micros(150) };
            let config = NodeConfig { execution, ..config(id, &options) };
            let transport = sim.net.transport_on::<SimRuntime>(id, Duration::from_micros(100));
            let node = Node::start(
                Runtime::of::<SimRuntime>(),
                config,
                identity,
                disk,
                Arc::new(VirtualClock),
                transport,
            );
            let node = node.await.expect("the node starts");
            sim.net.attach(id, node.peer_handler());
            sim.nodes.insert(id, node);
        }
        init(sim.nodes.values()).await;
        sim
    }

    /// Cuts all paths except those between these pairs.
    fn connect_only(&self, pairs: &[(u64, u64)]) {
        self.net.heal();
        for from in self.nodes.keys() {
            for to in self.nodes.keys() {
                if !pairs.contains(&(*from, *to)) && !pairs.contains(&(*to, *from)) {
                    self.net.cut(*from, *to);
                }
            }
        }
    }

    async fn wait_until(&self, what: &str, wanted: impl Fn(&[NodeStatus]) -> bool) {
        for _ in 0..10_000 {
            let statuses: Vec<_> = self.nodes.values().map(Node::status).collect();
            if wanted(&statuses) {
                return;
            }
            SimRuntime::sleep(Duration::from_millis(2)).await;
        }
        panic!("{what}: not within 20 s");
    }

    async fn leader(&self) -> NodeStatus {
        let leads = |status: &NodeStatus| status.role == Role::Leader && status.serving;
        self.wait_until("a leader", |all| all.iter().any(leads)).await;
        let statuses = self.nodes.values().map(Node::status);
        statuses.filter(leads).max_by_key(|status| status.term).expect("a leader is known")
    }

    /// Heals the network, and waits until all nodes have the same leader and the same log. Returns
    /// all node ids, the leader first.
    async fn heal(&self) -> Vec<u64> {
        self.net.heal();
        self.wait_until("the same log and leader everywhere", |all| {
            let seen = |one: &NodeStatus| (one.last_log_index, one.term, one.leader.clone());
            all.iter().all(|one| one.serving && seen(one) == seen(&all[0]))
        })
        .await;
        let leader = self.leader().await.node_id.0;
        let others = self.nodes.keys().copied().filter(|id| *id != leader);
        std::iter::once(leader).chain(others).collect()
    }

    /// Checks that a request to `hub` is granted within ten election timeouts, and that the term
    /// does not change for five more.
    async fn assert_stable_leader(&self, hub: u64, resource: &str) {
        let timeout = Timing::quick().election_max * 10;
        let command = acquire(resource, 60_000);
        let granted = SimRuntime::timeout(timeout, async {
            loop {
                let asked = self.nodes[&hub].propose(Source::NODE, command.clone());
                if let Ok(outcome) = asked.expect("the queue has room").await {
                    return token(&outcome);
                }
                SimRuntime::sleep(Duration::from_millis(10)).await;
            }
        });
        let granted = granted.await;
        assert!(matches!(granted, Ok(Some(_))), "{resource}: nothing granted");
        let term = self.nodes[&hub].status().term;
        for _ in 0..50 {
            SimRuntime::sleep(timeout / 100).await;
            let status = self.nodes[&hub].status();
            assert!(status.serving && status.term == term, "{resource}: {term}, then {status:?}");
        }
    }

    async fn shutdown(self) {
        for node in self.nodes.values() {
            node.shutdown().await;
        }
    }
}

fn pairs_of(nodes: &[u64]) -> Vec<(u64, u64)> {
    let with_later = |(at, one): (usize, &u64)| {
        let one = *one;
        nodes[at + 1..].iter().map(move |other| (one, *other)).collect::<Vec<_>>()
    };
    nodes.iter().enumerate().flat_map(with_later).collect()
}

/// The pairs whose bit is set in `bits`.
fn subset(bits: u32, pairs: &[(u64, u64)]) -> impl Iterator<Item = (u64, u64)> {
    pairs.iter().enumerate().filter(move |(at, _)| bits & (1 << at) != 0).map(|(_, pair)| *pair)
}

#[test]
fn a_partitioned_minority_does_not_depose_the_leader() {
    for seed in crate::sample(0..10, 3) {
        SimRuntime::with_seed(seed).block_on(async move {
            let sim = SimCluster::start(3).await;
            let [leader, hub, deaf] = sim.heal().await[..] else { panic!("three nodes") };
            let term = sim.leader().await.term;
            sim.connect_only(&[(leader, hub), (hub, deaf)]);
            sim.assert_stable_leader(hub, "chain").await;
            let now = sim.nodes[&leader].status();
            assert_eq!((now.role, now.term), (Role::Leader, term), "seed {seed}");
            // The term does not change after the partition has healed either.
            sim.heal().await;
            assert_eq!(sim.leader().await.term, term, "seed {seed}");
            sim.shutdown().await;
        });
    }
}

#[test]
fn five_nodes_have_a_stable_leader_if_one_node_can_reach_all_others() {
    for (seed, hub_leads) in [(1, true), (2, false)] {
        SimRuntime::with_seed(seed).block_on(async move {
            let sim = SimCluster::start(5).await;
            for set in crate::sample(0..1 << 6, 21) {
                let mut nodes = sim.heal().await;
                let hub = nodes.remove(usize::from(!hub_leads));
                let mut pairs: Vec<_> = nodes.iter().map(|other| (hub, *other)).collect();
                pairs.extend(subset(set, &pairs_of(&nodes)));
                sim.connect_only(&pairs);
                sim.assert_stable_leader(hub, &format!("hub leads {hub_leads}/set {set}")).await;
            }
            sim.shutdown().await;
        });
    }
}

#[test]
fn a_fully_connected_majority_has_a_stable_leader_despite_other_link_failures() {
    for seed in crate::sample(6..54, 24) {
        SimRuntime::with_seed(seed).block_on(async move {
            let mut random = SimRuntime::thread_rng();
            let sim = SimCluster::start(if random.random_bool(0.3) { 3 } else { 5 }).await;
            let mut nodes = sim.heal().await;
            for round in 0..2 {
                nodes.shuffle(&mut random);
                let majority = &nodes[..=nodes.len() / 2];
                sim.net.heal();
                let others = pairs_of(&nodes).into_iter().filter(|(_, b)| !majority.contains(b));
                for (from, to) in others.flat_map(|(a, b)| [(a, b), (b, a)]) {
                    match random.random_range(0..8) {
                        0 => sim.net.cut(from, to),
                        1..5 => sim.net.block_calls(from, to),
                        _ => {}
                    }
                }
                SimRuntime::sleep(Duration::from_secs(5)).await;
                let name = format!("seed {seed}/round {round}");
                let asks = majority.iter().map(|id| {
                    let asked = sim.nodes[id].propose(Source::NODE, acquire(&name, 60_000));
                    Box::pin(async move { asked?.await.map(|_| *id) })
                });
                let served = futures_util::future::select_ok(asks).await;
                let (hub, _) = served.unwrap_or_else(|fault| panic!("{name}: {fault}"));
                sim.assert_stable_leader(hub, &format!("{name}/again")).await;
            }
            sim.shutdown().await;
        });
    }
}
