//! Runs nodes on a simulated runtime, with virtual time and one thread. The same seed must give the
//! same run.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use crate::support;
use crate::support::net::Net;
use crate::support::{Options, config, disk_id, init, renew, token};
use crate::virtual_clock::{VirtualClock, virtual_now};
use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use leasehold_core::Command;
use leasehold_disk::{BootId, Identity};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{
    AsyncRuntime, Execution, Node, NodeConfig, Role, Runtime, Timing, read_offline_state,
};
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::{Caller, Fault, FencingToken, Renew, RequestId, Source};

/// The duration of an fsync. It differs on each host, so that `replace_sleep` can slow down one disk.
pub(crate) fn sync_time(host: u64) -> Duration {
    Duration::from_nanos(150_000 + host)
}

pub(crate) struct SimCluster {
    pub(crate) net: Net,
    pub(crate) disks: BTreeMap<u64, FakeDisk>,
    pub(crate) nodes: BTreeMap<u64, Node>,
    trace: String,
    boots: u8,
    options: Options,
    /// The offset for the ids of nodes that start on an empty disk.
    ids_from: u64,
}

impl SimCluster {
    async fn start(seed: u64) -> Self {
        Self::start_with(seed, Options::default()).await
    }

    pub(crate) async fn start_with(seed: u64, options: Options) -> Self {
        let sim = Self::prepare_with(seed, options).await;
        init(sim.nodes.values()).await;
        sim
    }

    /// Starts three nodes on empty disks.
    pub(crate) async fn prepare(seed: u64) -> Self {
        Self::prepare_with(seed, Options::default()).await
    }

    async fn prepare_with(seed: u64, options: Options) -> Self {
        let disks = (1..=options.nodes).map(|id| (id, FakeDisk::new(seed + id))).collect();
        let (net, nodes, trace) = (Net::new(), BTreeMap::new(), String::new());
        let mut sim = Self { net, disks, nodes, trace, boots: 0, options, ids_from: 0 };
        for id in 1..=sim.options.nodes {
            sim.start_node(id).await;
        }
        sim
    }

    /// Starts the node on this host. A new host gets an empty disk.
    pub(crate) async fn start_node(&mut self, id: u64) {
        self.start_configured(id, config(id, &self.options)).await;
    }

    pub(crate) async fn start_configured(&mut self, id: u64, config: NodeConfig) {
        self.boots += 1;
        let execution = Execution::Tasks { sync: sync_time(id) };
        let boot = BootId([self.boots; 16]);
        let config = NodeConfig { execution, ..config };
        let disk = self.disks.entry(id).or_insert_with(|| FakeDisk::new(id)).mount();
        let identity =
            Identity::claim(&*disk, disk_id(self.ids_from + id), boot).expect("a good disk");
        let transport = self.net.transport_on::<SimRuntime>(id, Duration::from_micros(100));
        let node = Node::start(
            Runtime::of::<SimRuntime>(),
            config,
            identity,
            disk,
            Arc::new(VirtualClock),
            transport,
        )
        .await;
        let node = node.expect("the node starts");
        self.net.attach(id, node.peer_handler());
        self.nodes.insert(id, node);
    }

    /// Wipes the disk of a stopped node. The next start on this host gets a new node id.
    pub(crate) fn empty_disk(&mut self, id: u64) {
        self.ids_from += 100;
        self.disks.insert(id, FakeDisk::new(self.ids_from + id));
    }

    pub(crate) async fn kill(&mut self, id: u64) {
        self.net.detach(id);
        self.disks[&id].crash();
        self.nodes.remove(&id).expect("the node runs").shutdown().await;
    }

    /// Stops a node, and starts it with its disk on the host `to`.
    pub(crate) async fn restart(&mut self, id: u64, to: u64) {
        self.kill(id).await;
        let disk = self.disks.remove(&id).expect("its disk");
        self.disks.insert(to, disk);
        self.start_node(to).await;
    }

    /// Makes the voter on this host the leader.
    pub(crate) async fn transfer_leadership_to(&self, host: u64) {
        let successor = self.nodes[&host].own().node_id();
        for _ in 0..100 {
            let leader = self.leader().await;
            if leader == host {
                return;
            }
            self.nodes[&leader].transfer_leadership_to(|id| id == successor).await;
            SimRuntime::sleep(Duration::from_millis(20)).await;
        }
        panic!("the node on host {host} does not take over");
    }

    /// Waits for a leader that serves requests. Returns its host.
    pub(crate) async fn leader(&self) -> u64 {
        for _ in 0..10_000 {
            let mut statuses = self.nodes.iter().map(|(host, node)| (host, node.status()));
            if let Some((host, _)) =
                statuses.find(|(_, status)| status.role == Role::Leader && status.serving)
            {
                return *host;
            }
            SimRuntime::sleep(Duration::from_millis(2)).await;
        }
        panic!("no leader in 20 s of virtual time");
    }

    /// Waits until all nodes are up to date and have probed each other. Returns the leader's host,
    /// then the followers' hosts.
    pub(crate) async fn settle(&self) -> [u64; 3] {
        self.leader().await;
        SimRuntime::sleep(self.options.timing.probe * 2).await;
        let leader = self.leader().await;
        [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    async fn grant(&mut self, through: u64, resource: &str) -> FencingToken {
        let command = support::acquire(resource, 60_000);
        loop {
            let proposal = self.nodes[&through]
                .propose(Source::NODE, command.clone())
                .expect("the queue has room");
            if let Ok(outcome) = proposal.await {
                let token = token(&outcome).expect("it is free");
                let at = virtual_now();
                writeln!(
                    self.trace,
                    "{at:?} {resource} {token} {} {}",
                    outcome.revision, outcome.at
                )
                .expect("writing to a string");
                return token;
            }
        }
    }
}

/// Cuts the power of the leader twice. Returns a log of all grants and leader changes.
fn run_trace(seed: u64) -> String {
    SimRuntime::with_seed(seed).block_on(async move {
        let mut sim = SimCluster::start(seed).await;
        let first = sim.leader().await;
        let token = sim.grant(first, "first").await;
        let mut last = token;
        for round in 0..2 {
            let leader = sim.leader().await;
            sim.kill(leader).await;
            let next = sim.leader().await;
            writeln!(sim.trace, "{:?} {next} follows {leader}", virtual_now())
                .expect("writing to a string");
            let granted = sim.grant(next, &format!("round {round}")).await;
            assert!(granted > last);
            last = granted;
            sim.start_node(leader).await;
            let through_it = sim.grant(leader, &format!("through {round}")).await;
            assert!(through_it > last);
            last = through_it;
        }
        let leader = sim.leader().await;
        let renewed = sim.nodes[&leader]
            .propose(Source::NODE, renew(token))
            .expect("the queue has room")
            .await;
        let leasehold_core::Answer::Renewed(items) = renewed.expect("a majority is up").answer
        else {
            panic!("not an answer to a renewal")
        };
        assert!(items[0].is_ok(), "{items:?}");
        for node in sim.nodes.values() {
            node.shutdown().await;
        }
        sim.trace
    })
}

#[test]
fn the_simulation_is_deterministic_for_a_given_seed() {
    let trace = run_trace(1);
    assert_eq!(trace, run_trace(1));
    assert!((2..=10).any(|seed| run_trace(seed) != trace), "the seed has no effect:\n{trace}");
}

#[test]
fn tokens_increase_and_leases_survive_with_every_seed() {
    for seed in crate::sample(100..130, 5) {
        run_trace(seed);
    }
}

/// A delay that is longer than any exchange of messages, and shorter than every timeout.
const MOMENT: Duration = Duration::from_millis(20);

#[test]
fn a_read_does_not_reuse_a_read_index_that_was_requested_before_it_arrived() {
    SimRuntime::with_seed(1).block_on(async {
        let mut sim = SimCluster::start(1).await;
        let [leader, follower, _] = sim.settle().await;
        let node = sim.nodes[&follower].clone();
        // The leader chooses a read index before the write, but its response arrives afterwards.
        sim.net.hold_entries(follower);
        sim.net.cut(leader, follower);
        let mut early = node.barrier().boxed();
        assert!(SimRuntime::timeout(MOMENT, &mut early).await.is_err());
        sim.grant(leader, "written").await;
        let mut late = node.barrier().boxed();
        assert!(SimRuntime::timeout(MOMENT, &mut late).await.is_err());
        sim.net.heal_path(leader, follower);
        assert_eq!(early.await, Ok(()));
        assert!(SimRuntime::timeout(MOMENT, &mut late).await.is_err(), "the write is not applied");
        sim.net.heal();
        assert_eq!(late.await, Ok(()));
        assert_eq!(node.query(|state| state.get("written").is_some()).await, Ok(true));
        join_all(sim.nodes.values().map(Node::shutdown)).await;
    });
}

#[test]
fn a_forwarded_command_has_an_unknown_outcome_if_its_response_is_lost() {
    // With 1 s the call times out first, and with 10 s the proposal does.
    for rpc_timeout in [1, 10].map(Duration::from_secs) {
        SimRuntime::with_seed(1).block_on(async move {
            let timing = Timing { rpc_timeout, ..Timing::quick() };
            let sim = SimCluster::start_with(1, Options { timing, ..Options::default() }).await;
            let [leader, follower, _] = sim.settle().await;
            sim.net.cut(leader, follower);
            let result =
                support::try_ask(&sim.nodes[&follower], support::acquire("r", 60_000)).await;
            assert_eq!(sim.nodes[&leader].status().claims, 1);
            assert!(matches!(result, Err(Fault::OutcomeUnknown { .. })), "{result:?}");
            join_all(sim.nodes.values().map(Node::shutdown)).await;
        });
    }
}

#[test]
fn the_state_of_a_single_survivor_includes_entries_that_are_not_known_to_be_committed() {
    SimRuntime::with_seed(1).block_on(async {
        let mut sim = SimCluster::start(1).await;
        let [leader, one, other] = sim.settle().await;
        let node = sim.nodes[&leader].clone();
        sim.kill(one).await;
        sim.kill(other).await;
        for resource in ["first", "second"] {
            let asked = support::try_ask(&node, support::acquire(resource, 60_000));
            assert!(SimRuntime::timeout(MOMENT, asked).await.is_err());
        }
        assert_eq!(node.state_at_end_of_log().await.unwrap().claims_len(), 2);
        assert!(node.barrier().await.is_err(), "a normal read needs a quorum");
        sim.kill(leader).await;
        let (_, state) = read_offline_state(&sim.disks[&leader].mount()).unwrap().unwrap();
        assert_eq!(state.claims_len(), 2);
    });
}

#[test]
fn leadership_is_transferred_to_the_follower_with_the_longest_log() {
    for (ahead, behind) in [(1, 2), (2, 1)] {
        SimRuntime::with_seed(1).block_on(async move {
            let mut sim = SimCluster::start(1).await;
            let hosts = sim.settle().await;
            sim.net.hold_entries(hosts[behind]);
            sim.grant(hosts[0], "r").await;
            // After more heartbeats, the followers differ only in their logs.
            SimRuntime::sleep(sim.options.timing.heartbeat * 2).await;
            let transfer = sim.nodes[&hosts[0]].transfer_leadership();
            assert!(SimRuntime::timeout(MOMENT, transfer).await.is_ok());
            SimRuntime::sleep(MOMENT).await;
            assert_eq!(sim.leader().await, hosts[ahead]);
            join_all(sim.nodes.values().map(Node::shutdown)).await;
        });
    }
}

#[test]
fn a_purged_log_without_its_snapshot_is_not_read_offline() {
    SimRuntime::with_seed(1).block_on(async {
        let mut options = Options::default();
        options.snapshots.keep_entries = 0;
        let mut sim = SimCluster::start_with(1, options).await;
        let [leader, ..] = sim.settle().await;
        sim.nodes[&leader].take_snapshot().await;
        SimRuntime::sleep(MOMENT).await;
        join_all(sim.nodes.values().map(Node::shutdown)).await;
        sim.kill(leader).await;
        let disk = sim.disks[&leader].mount();
        assert!(read_offline_state(&disk).unwrap().is_some());
        disk.remove("snapshot").unwrap();
        let error = read_offline_state(&disk).map(drop).unwrap_err().to_string();
        assert!(error.contains("the log begins after entry"), "{error}");
    });
}

/// The leader changes several times within each ttl, and no holder renews its lease. If each new
/// leader restarted the ttl, no lease would ever end (etcd#13491).
#[test]
fn an_unrenewed_lease_expires_within_twice_its_ttl_despite_failovers() {
    const TTL: Duration = Duration::from_secs(10);
    const ROUNDS: u32 = 45;
    let (changed, lived) = SimRuntime::with_seed(7).block_on(async {
        let sim = SimCluster::start(7).await;
        let (mut since, mut lived) = (virtual_now(), Vec::new());
        let (mut changed, mut before) = (0, 0);
        for _ in 0..ROUNDS {
            let leader = sim.leader().await;
            changed += u32::from(leader != before);
            before = leader;
            let command = support::acquire("dead", 10_000);
            let asked = virtual_now();
            let proposal =
                sim.nodes[&leader].propose(Source::NODE, command).expect("the queue has room");
            if proposal.await.is_ok_and(|outcome| token(&outcome).is_some()) {
                lived.push(asked - since);
                since = asked;
            }
            sim.nodes[&leader].transfer_leadership().await;
            SimRuntime::sleep(Duration::from_secs(1)).await;
        }
        for node in sim.nodes.values() {
            node.shutdown().await;
        }
        (changed, lived)
    });
    assert!(changed > ROUNDS / 3, "{changed} changes of leader");
    assert!(lived.len() > 2, "{} were freed", lived.len());
    // The first grant is left out, because the resource was free. The test polls only about once a
    // second, so it notices the end of a lease up to that much later.
    let bounds = TTL - Duration::from_millis(1)..2 * TTL;
    assert!(lived[1..].iter().all(|lived| bounds.contains(lived)), "{lived:?}");
}

/// Renews a lease three times. Returns how long the slowest renewal took.
async fn keep_renewing(node: Node, source: Source, token: FencingToken) -> Duration {
    let mut slowest = Duration::ZERO;
    for _ in 0..3 {
        let asked = virtual_now();
        loop {
            let answered = match node.propose(source, renew(token)) {
                Ok(proposal) => proposal.await,
                Err(fault) => Err(fault),
            };
            if answered.is_ok() {
                break;
            }
            let waited = virtual_now().saturating_sub(asked);
            assert!(waited < Duration::from_secs(5), "a lease of 5 s is lost: {answered:?}");
            SimRuntime::sleep(Duration::from_millis(50)).await;
        }
        slowest = slowest.max(virtual_now().saturating_sub(asked));
    }
    slowest
}

/// Renews 5,000 leases that do not exist, in a loop, with 64 requests at a time.
async fn flood(node: Node, source: Source) {
    let tokens = (1_000_000..1_005_000).filter_map(FencingToken::new).collect();
    let unknown = Command::Renew(Renew { tokens, requests: Vec::new(), caller: Caller::NODE });
    loop {
        let asked: Vec<_> = (0..64).map(|_| node.propose(source, unknown.clone())).collect();
        for proposal in asked.into_iter().flatten() {
            let _answer = proposal.await;
        }
        SimRuntime::sleep(Duration::from_millis(1)).await;
    }
}

#[test]
fn direct_and_forwarded_renewals_complete_in_time_during_a_request_flood() {
    let (direct, behind) = SimRuntime::with_seed(16).block_on(async {
        let mut sim = SimCluster::start(16).await;
        let leader = sim.leader().await;
        let follower = (1..=3).find(|id| *id != leader).expect("there are three");
        let token = sim.grant(leader, "kept").await;
        let source = |number| Source { caller: Caller::from_number(number), connection: number };
        for attacker in 1..=6 {
            let through = if attacker % 2 == 0 { leader } else { follower };
            drop(SimRuntime::spawn(flood(sim.nodes[&through].clone(), source(attacker))));
        }
        let clients = |node: u64, numbers: std::ops::Range<u64>| {
            let node = &sim.nodes[&node];
            join_all(numbers.map(|number| keep_renewing(node.clone(), source(number), token)))
        };
        let kept = join(clients(leader, 1_000..2_000), clients(follower, 2_000..5_000)).await;
        (kept.0.into_iter().max(), kept.1.into_iter().max())
    });
    // One second is fast enough, because clients renew a lease of 5 s every 1.7 s.
    for slowest in [direct, behind] {
        assert!(slowest < Some(Duration::from_secs(1)), "direct {direct:?}, behind {behind:?}");
    }
}

/// Between two timestamps, lease time advances by at most the time in which the cluster could have
/// had a leader. A leadership transfer loses at most one timestamp interval.
#[test]
fn lease_time_never_runs_ahead_of_real_time_and_its_lag_per_failover_is_bounded() {
    const IDLE_MS: u64 = 1_200;
    const OUTAGE_MS: u64 = 1_500;
    let sleep = |ms| SimRuntime::sleep(Duration::from_millis(ms));
    let stamp = async |sim: &SimCluster| {
        let pulse = sim.nodes[&sim.leader().await].propose(Source::NODE, Command::Pulse);
        pulse.expect("the queue has room").await.expect("a majority is up").at.0
    };
    SimRuntime::with_seed(3).block_on(async {
        let mut sim = SimCluster::start(3).await;
        sim.grant(1, "makes time matter").await;
        for event in ["nothing", "hand-over", "crash", "power cut", "hand-over"] {
            let (began, before) = (virtual_now(), stamp(&sim).await);
            sleep(IDLE_MS).await;
            let leader = sim.leader().await;
            let (mut outage, mut lost) = (0, 260);
            match event {
                "nothing" => lost = 0,
                "hand-over" => sim.transfer_leadership_to(leader % 3 + 1).await,
                _ => {
                    outage = OUTAGE_MS;
                    (1..=3).for_each(|from| (1..=3).for_each(|to| sim.net.cut(from, to)));
                    for host in 1..=3 {
                        if event == "power cut" || host == leader {
                            sim.restart(host, host).await;
                        }
                    }
                    sleep(OUTAGE_MS).await;
                    sim.net.heal();
                    sleep(1_000).await;
                }
            }
            let gained = u128::from(stamp(&sim).await - before);
            let passed = (virtual_now() - began).as_millis();
            let allowed = u128::from(IDLE_MS - lost)..=passed + 1 - u128::from(outage);
            assert!(allowed.contains(&gained), "{event}: {gained} ms, not {allowed:?}");
        }
        for node in sim.nodes.values() {
            node.shutdown().await;
        }
    });
}

#[test]
fn an_idle_node_compacts_its_log_after_a_burst() {
    SimRuntime::with_seed(1).block_on(async {
        let sim = SimCluster::start(1).await;
        let leader = &sim.nodes[&sim.leader().await];
        let requests = vec![RequestId::from_bytes([1; 16]); 4_000];
        let large = Command::Renew(Renew { tokens: Vec::new(), requests, caller: Caller::NODE });
        for _ in 0..40 {
            let proposal = leader.propose(Source::NODE, large.clone()).expect("the queue has room");
            proposal.await.expect("a majority is up");
        }
        assert_eq!(leader.status().snapshot_index, None);
        SimRuntime::sleep(Duration::from_secs(125)).await;
        for node in sim.nodes.values() {
            assert!(node.status().snapshot_index > Some(40), "{:?}", node.status());
        }
        join_all(sim.nodes.values().map(Node::shutdown)).await;
    });
}
