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
use futures_util::future::{join, join_all};
use leasehold_core::Command;
use leasehold_disk::{BootId, Identity};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{AsyncRuntime, Execution, Node, NodeConfig, Role, Runtime};
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::{Caller, FencingToken, Renew, RequestId, Source};

pub(crate) struct World {
    pub(crate) net: Net,
    disks: BTreeMap<u64, FakeDisk>,
    pub(crate) nodes: BTreeMap<u64, Node>,
    story: String,
    boots: u8,
    options: Options,
    /// Added to the id of every node on an empty disk.
    ids_from: u64,
}

impl World {
    async fn start(seed: u64) -> Self {
        Self::start_with(seed, Options::default()).await
    }

    pub(crate) async fn start_with(seed: u64, options: Options) -> Self {
        let world = Self::prepare_with(seed, options).await;
        init(world.nodes.values()).await;
        world
    }

    /// Starts three nodes on empty disks.
    pub(crate) async fn prepare(seed: u64) -> Self {
        Self::prepare_with(seed, Options::default()).await
    }

    async fn prepare_with(seed: u64, options: Options) -> Self {
        let disks = (1..=3).map(|id| (id, FakeDisk::new(seed + id))).collect();
        let (net, nodes, story) = (Net::new(), BTreeMap::new(), String::new());
        let mut world = Self { net, disks, nodes, story, boots: 0, options, ids_from: 0 };
        for id in 1..=3 {
            world.start_node(id).await;
        }
        world
    }

    /// Starts the node on this host. A new host gets an empty disk.
    pub(crate) async fn start_node(&mut self, id: u64) {
        self.start_configured(id, config(id, &self.options)).await;
    }

    pub(crate) async fn start_configured(&mut self, id: u64, config: NodeConfig) {
        self.boots += 1;
        let execution = Execution::Tasks { sync: Duration::from_micros(150) };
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

    /// Empties the disk of a stopped node. The next start on this host makes another node.
    pub(crate) fn empty_disk(&mut self, id: u64) {
        self.ids_from += 100;
        self.disks.insert(id, FakeDisk::new(self.ids_from + id));
    }

    pub(crate) async fn kill(&mut self, id: u64) {
        self.net.detach(id);
        self.disks[&id].crash();
        self.nodes.remove(&id).expect("it runs").shutdown().await;
    }

    /// Stops a node, and starts it with its disk on the host `to`.
    pub(crate) async fn restart(&mut self, id: u64, to: u64) {
        self.kill(id).await;
        let disk = self.disks.remove(&id).expect("its disk");
        self.disks.insert(to, disk);
        self.start_node(to).await;
    }

    /// Makes the voter on this host the leader.
    pub(crate) async fn let_lead(&self, host: u64) {
        let heir = self.nodes[&host].own().node_id();
        for _ in 0..100 {
            let leader = self.leader().await;
            if leader == host {
                return;
            }
            self.nodes[&leader].hand_over_to(|id| id == heir).await;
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

    async fn grant(&mut self, through: u64, resource: &str) -> FencingToken {
        let command = support::acquire(resource, 60_000);
        loop {
            let proposal =
                self.nodes[&through].propose(Source::NODE, command.clone()).expect("there is room");
            if let Ok(outcome) = proposal.await {
                let token = token(&outcome).expect("it is free");
                let at = virtual_now();
                writeln!(
                    self.story,
                    "{at:?} {resource} {token} {} {}",
                    outcome.revision, outcome.at
                )
                .expect("a string takes it");
                return token;
            }
        }
    }
}

/// Cuts the power of the leader twice. Returns a log of all grants and changes of leader.
fn tell(seed: u64) -> String {
    SimRuntime::with_seed(seed).block_on(async move {
        let mut world = World::start(seed).await;
        let first = world.leader().await;
        let token = world.grant(first, "first").await;
        let mut last = token;
        for round in 0..2 {
            let leader = world.leader().await;
            world.kill(leader).await;
            let next = world.leader().await;
            writeln!(world.story, "{:?} {next} follows {leader}", virtual_now())
                .expect("a string takes it");
            let granted = world.grant(next, &format!("round {round}")).await;
            assert!(granted > last);
            last = granted;
            world.start_node(leader).await;
            let through_it = world.grant(leader, &format!("through {round}")).await;
            assert!(through_it > last);
            last = through_it;
        }
        let leader = world.leader().await;
        let renewed =
            world.nodes[&leader].propose(Source::NODE, renew(token)).expect("there is room").await;
        let leasehold_core::Answer::Renewed(items) = renewed.expect("a majority lives").answer
        else {
            panic!("not an answer to a renewal")
        };
        assert!(items[0].is_ok(), "{items:?}");
        for node in world.nodes.values() {
            node.shutdown().await;
        }
        world.story
    })
}

#[test]
fn the_same_seed_tells_the_same_story_and_others_tell_others() {
    let story = tell(1);
    assert_eq!(story, tell(1));
    assert!((2..=10).any(|seed| tell(seed) != story), "chance plays no part:\n{story}");
}

#[test]
fn tokens_grow_and_leases_live_on_whatever_the_seed() {
    for seed in crate::sample(100..130, 5) {
        tell(seed);
    }
}

#[test]
fn a_leader_that_sends_but_hears_nothing_is_replaced_within_two_seconds() {
    for seed in crate::sample(0..20, 4) {
        let took = SimRuntime::with_seed(seed).block_on(async move {
            let mut world = World::start(seed).await;
            let deaf = world.leader().await;
            world.grant(deaf, "before").await;
            let others: Vec<_> = world.nodes.keys().copied().filter(|id| *id != deaf).collect();
            others.iter().for_each(|other| world.net.cut(*other, deaf));
            let cut_at = virtual_now();
            let unheard =
                world.nodes[&deaf].propose(Source::NODE, support::acquire("unheard", 60_000));
            world.grant(others[0], "after").await;
            let took = virtual_now() - cut_at;
            assert!(unheard.expect("there is room").await.is_err());
            for node in world.nodes.values() {
                node.shutdown().await;
            }
            took
        });
        assert!(took < Duration::from_secs(2), "seed {seed}: {took:?}");
    }
}

/// The leader changes several times within each ttl, and no holder renews its lease. If each new
/// leader restarted the ttl, no lease would ever end (etcd#13491).
#[test]
fn a_dead_holder_is_freed_within_twice_its_ttl_though_the_leader_changes_all_the_time() {
    const TTL: Duration = Duration::from_secs(10);
    const ROUNDS: u32 = 45;
    let (changed, lived) = SimRuntime::with_seed(7).block_on(async {
        let world = World::start(7).await;
        let (mut since, mut lived) = (virtual_now(), Vec::new());
        let (mut changed, mut before) = (0, 0);
        for _ in 0..ROUNDS {
            let leader = world.leader().await;
            changed += u32::from(leader != before);
            before = leader;
            let command = support::acquire("dead", 10_000);
            let asked = virtual_now();
            let proposal =
                world.nodes[&leader].propose(Source::NODE, command).expect("there is room");
            if proposal.await.is_ok_and(|outcome| token(&outcome).is_some()) {
                lived.push(asked - since);
                since = asked;
            }
            world.nodes[&leader].hand_over_leadership().await;
            SimRuntime::sleep(Duration::from_secs(1)).await;
        }
        for node in world.nodes.values() {
            node.shutdown().await;
        }
        (changed, lived)
    });
    assert!(changed > ROUNDS / 3, "{changed} changes of leader");
    assert!(lived.len() > 2, "{} were freed", lived.len());
    // The first grant is left out, because the resource was free. The test asks only about once a
    // second, so it notices the end of a lease up to that much later.
    let bounds = TTL - Duration::from_millis(1)..2 * TTL;
    assert!(lived[1..].iter().all(|lived| bounds.contains(lived)), "{lived:?}");
}

/// Renews a lease three times. Returns how long the slowest renewal took.
async fn keep(node: Node, source: Source, token: FencingToken) -> Duration {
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

/// Renews 5,000 leases that do not exist, again and again, with 64 requests at a time.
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
fn clients_behind_a_follower_and_direct_ones_renew_in_time_beside_floods_on_both_ways() {
    let (direct, behind) = SimRuntime::with_seed(16).block_on(async {
        let mut world = World::start(16).await;
        let leader = world.leader().await;
        let follower = (1..=3).find(|id| *id != leader).expect("there are three");
        let token = world.grant(leader, "kept").await;
        let source = |number| Source { caller: Caller::from_number(number), connection: number };
        for attacker in 1..=6 {
            let through = if attacker % 2 == 0 { leader } else { follower };
            drop(SimRuntime::spawn(flood(world.nodes[&through].clone(), source(attacker))));
        }
        let clients = |node: u64, numbers: std::ops::Range<u64>| {
            let node = &world.nodes[&node];
            join_all(numbers.map(|number| keep(node.clone(), source(number), token)))
        };
        let kept = join(clients(leader, 1_000..2_000), clients(follower, 2_000..5_000)).await;
        (kept.0.into_iter().max(), kept.1.into_iter().max())
    });
    // One second is fast enough, because clients renew a lease of 5 s every 1.7 s.
    for slowest in [direct, behind] {
        assert!(slowest < Some(Duration::from_secs(1)), "direct {direct:?}, behind {behind:?}");
    }
}

/// Between two stamps, lease time gains at most the time in which the cluster could have had a
/// leader. A hand-over loses at most one stamp interval.
#[test]
fn lease_time_is_never_ahead_of_real_time_and_a_change_of_leader_loses_little() {
    const IDLE_MS: u64 = 1_200;
    const OUTAGE_MS: u64 = 1_500;
    let sleep = |ms| SimRuntime::sleep(Duration::from_millis(ms));
    let stamp = async |world: &World| {
        let pulse = world.nodes[&world.leader().await].propose(Source::NODE, Command::Pulse);
        pulse.expect("there is room").await.expect("a majority lives").at.0
    };
    SimRuntime::with_seed(3).block_on(async {
        let mut world = World::start(3).await;
        world.grant(1, "makes time matter").await;
        for event in ["nothing", "hand-over", "crash", "power cut", "hand-over"] {
            let (began, before) = (virtual_now(), stamp(&world).await);
            sleep(IDLE_MS).await;
            let leader = world.leader().await;
            let (mut outage, mut lost) = (0, 260);
            match event {
                "nothing" => lost = 0,
                "hand-over" => world.let_lead(leader % 3 + 1).await,
                _ => {
                    outage = OUTAGE_MS;
                    (1..=3).for_each(|from| (1..=3).for_each(|to| world.net.cut(from, to)));
                    for host in 1..=3 {
                        if event == "power cut" || host == leader {
                            world.restart(host, host).await;
                        }
                    }
                    sleep(OUTAGE_MS).await;
                    world.net.heal();
                    sleep(1_000).await;
                }
            }
            let gained = u128::from(stamp(&world).await - before);
            let passed = (virtual_now() - began).as_millis();
            let allowed = u128::from(IDLE_MS - lost)..=passed + 1 - u128::from(outage);
            assert!(allowed.contains(&gained), "{event}: {gained} ms, not {allowed:?}");
        }
        for node in world.nodes.values() {
            node.shutdown().await;
        }
    });
}

#[test]
fn the_log_of_a_burst_is_compacted_although_no_more_entries_come() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::start(1).await;
        let leader = &world.nodes[&world.leader().await];
        let requests = vec![RequestId::from_bytes([1; 16]); 4_000];
        let large = Command::Renew(Renew { tokens: Vec::new(), requests, caller: Caller::NODE });
        for _ in 0..40 {
            let proposal = leader.propose(Source::NODE, large.clone()).expect("there is room");
            proposal.await.expect("a majority lives");
        }
        assert_eq!(leader.status().snapshot_index, None);
        SimRuntime::sleep(Duration::from_secs(125)).await;
        for node in world.nodes.values() {
            assert!(node.status().snapshot_index > Some(40), "{:?}", node.status());
        }
        join_all(world.nodes.values().map(Node::shutdown)).await;
    });
}
