//! Slow scenarios: with the default config, a cluster must stay available *during* high latency.
//!
//! A scenario is a sequence of episodes. In each one, all [delays](super::delays) change together,
//! and one node may fail. A majority always stays connected. The checks are:
//!
//! * L10: each request is answered within [`LatencyBounds::response_time`], once the cluster has
//!   had [`LatencyBounds::recovery`].
//! * L11: a holder keeps a lease of [`LatencyBounds::ttl`].
//! * L12: a leader that cannot serve is replaced within [`LatencyBounds::recovery`]. At other times
//!   there is no new leader.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use leasehold_client::internal::Random;
use leasehold_client::internal::without_own_tokens;
use leasehold_client::{Client, ClientConfig, LeaseGuard, StoreClient};
use leasehold_raft::Timing;

use super::calls::SimConnector;
use super::delays::{DelayMap, Delays};
use super::event::SimEvent;
use super::fault_free::clocks;
use super::network::Host;
use super::oracles::Violation;
use super::process::{self, ProcessRuntime, true_time};
use super::random::SeededRandom;
use super::recovery::new_violation;
use super::world::World;

/// What happens in a slow scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SlowScenario {
    /// The seed decides the delays and the faults.
    Random,
    /// A holder's round trip time rises to 250 ms.
    SlowAnswers,
    /// All fsyncs take 70 ms, and the leader dies.
    SlowDisks,
    /// In an idle cluster, the leader's round-trip time is 60 ms.
    SlowLeader,
    /// A firewall blocks all inbound connections to the leader.
    UnreachableLeader,
    /// The leader accepts no connections, and can connect only to a bare majority.
    LeaderCallsFew,
    /// All disks stall for 6 s, and the leader dies meanwhile.
    StalledDisks,
    /// The leader transfers leadership to a follower that has just been cut off.
    CutOffSuccessor,
    /// The leader's process dies, twenty times.
    CrashingLeaders,
    /// A firewall refuses one follower. Meanwhile, the connections of the others are often closed.
    RefusedFollower,
}

/// A fault of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The process crashes, and the OS closes its connections.
    Dies,
    LosesPower,
    /// A firewall closes the node's connections to the leader, and refuses new ones.
    IsRefused,
    CannotBeCalled,
    /// The node accepts no connections, and can connect only to a bare majority.
    CallsFew,
    CannotCall,
    HearsNoPeer,
    ReachesNoPeer,
    /// Clients cannot connect to the node, but peers can. A leader can still serve through its
    /// followers.
    HiddenFromClients,
    /// The node is isolated just as the leader transfers leadership to it. The other followers
    /// cannot open connections, so only the old leader can win an election.
    CutOffAsSuccessor,
}

#[derive(Debug, Default)]
struct Episode {
    /// The new delays. `None` keeps the current ones.
    slowness: Option<DelayMap>,
    /// Whether a lease is acquired before the delays change. Otherwise the cluster is idle during
    /// the pause.
    holds: bool,
    /// The time from the change of the delays to the fault and the first request.
    pause: Duration,
    /// The fault, and whether it hits the leader.
    fault: Option<(Fault, bool)>,
}

const HOLDER: Host = Host::Client(1);
const REQUESTER: Host = Host::Client(2);
/// How long adaptive timeouts may stay raised after the delays have ended.
const TIMEOUT_DECAY: Duration = Duration::from_secs(60);
/// Maximum failover time without injected delays. It allows for split votes.
const QUICK_FAILOVER: Duration = Duration::from_secs(2);

/// The time bounds of the checks, derived from the longest recent delay of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LatencyBounds(Delays);

impl LatencyBounds {
    fn round_trip(self) -> Duration {
        self.0.inbound.max(self.0.outbound) * 2
    }

    fn commit(self) -> Duration {
        self.0.sync + self.round_trip()
    }

    fn connection(self) -> Duration {
        self.round_trip() * 2 + self.0.accept
    }

    /// Time to notice a fault, raise the adaptive timeouts, and elect a leader. An election takes a
    /// pre-vote, a vote with two fsyncs, and a first commit. It is repeated after a split vote. The
    /// candidate connects for votes and then for entries, and its followers connect back.
    fn recovery(self) -> Duration {
        Duration::from_secs(5) + self.commit() * 20 + self.connection() * 3 + self.0.dns_lookup * 2
    }

    /// Time to give up on one node and retry on another, which forwards the request. The client
    /// connects to both nodes, and the second node connects to the leader.
    fn response_time(self) -> Duration {
        Duration::from_secs(3) + self.commit() * 8 + self.connection() * 3 + self.0.dns_lookup
    }

    /// If the leader fails, the last two thirds of the ttl must also cover an election and new
    /// connections.
    fn ttl(self, does_leader_fail: bool) -> Duration {
        let failover = (self.commit() * 10 + self.connection() * 5) * u32::from(does_leader_fail);
        let ttl = (self.commit() * 20).max(Duration::from_secs(10)) + failover;
        Duration::from_millis(ttl.as_micros().div_ceil(1_000) as u64)
    }
}

struct Scenario<'a> {
    world: &'a mut World,
    holder: Client,
    requester: (Client, StoreClient),
    bounds: LatencyBounds,
    /// When the cluster must have recovered from the last change of delays or fault.
    recovered_at: Duration,
    /// No new leader is allowed after this time.
    stable_at: Duration,
}

impl World {
    pub(super) async fn run_slow_scenario(&mut self, kind: SlowScenario) -> Result<(), Violation> {
        self.stats.count("slow scenarios");
        let (holder, requester) = (self.default_clients(HOLDER).0, self.default_clients(REQUESTER));
        let (bounds, at) = (LatencyBounds::default(), LatencyBounds::default().recovery());
        let mut scenario =
            Scenario { world: self, holder, requester, bounds, recovered_at: at, stable_at: at };
        scenario.run(kind).await
    }

    fn default_clients(&mut self, from: Host) -> (Client, StoreClient) {
        self.network.clear_dns_cache(from);
        let connector = Arc::new(SimConnector { network: self.network.clone(), from });
        let random: Arc<dyn Random> = Arc::new(SeededRandom::new(self.rng.fork()));
        let leases = Client::new(ClientConfig {
            endpoints: (1..=self.plan.nodes).map(|node| format!("client-{node}:1")).collect(),
            cluster_id: String::new(),
            holder: format!("{from:?}"),
            clock: Arc::new(clocks()),
            random: random.clone(),
            connector: connector.clone(),
            runtime: Arc::new(ProcessRuntime),
            ..ClientConfig::default()
        });
        let store = StoreClient::with_config(ClientConfig {
            endpoints: vec!["store:1".to_owned()],
            random,
            connector,
            runtime: Arc::new(ProcessRuntime),
            ..ClientConfig::default()
        });
        (leases.expect("a valid config"), without_own_tokens(&store.expect("a valid config")))
    }
}

impl Scenario<'_> {
    async fn run(&mut self, kind: SlowScenario) -> Result<(), Violation> {
        let ms = Duration::from_millis;
        let links =
            |each_way| Delays { inbound: each_way, outbound: each_way, ..Delays::default() };
        if kind == SlowScenario::SlowDisks {
            let disk = |id| (Host::Node(id), Delays { sync: ms(70), ..Delays::default() });
            self.change((1..=self.world.plan.nodes).map(disk).collect());
        } else if kind == SlowScenario::Random && self.world.rng.u8(0..4) == 0 {
            let slowness = self.world.random_slowness();
            self.change(slowness);
        }
        // Do not send a request yet, because the leader would then write timestamp entries for a
        // minute and not be idle.
        self.leader().await?;
        let (slowness, fault) = match kind {
            SlowScenario::Random => return self.run_random().await,
            SlowScenario::SlowAnswers => (Some([(HOLDER, links(ms(125)))].into()), None),
            SlowScenario::SlowDisks => (None, Some((Fault::Dies, true))),
            SlowScenario::SlowLeader => {
                (Some([(self.leader().await?, links(ms(30)))].into()), None)
            }
            SlowScenario::UnreachableLeader => (None, Some((Fault::CannotBeCalled, true))),
            SlowScenario::LeaderCallsFew => (None, Some((Fault::CallsFew, true))),
            SlowScenario::StalledDisks => return self.kill_leader_during_stall().await,
            SlowScenario::CrashingLeaders => return self.crash_leaders().await,
            SlowScenario::RefusedFollower => return self.refuse_follower().await,
            SlowScenario::CutOffSuccessor => (None, Some((Fault::CutOffAsSuccessor, false))),
        };
        let holds = kind != SlowScenario::SlowLeader;
        self.episode(Episode { slowness, holds, pause: ms(5_000), fault }).await
    }

    /// Checks that a client gets its next lease before any election timeout could expire.
    async fn crash_leaders(&mut self) -> Result<(), Violation> {
        for _ in 0..20 {
            self.requests().await?;
            // Some crashes come while the entries of these requests are still in flight.
            let pause = self.world.ms(0..1_000) / (1 << self.world.rng.u8(0..12));
            self.world.run_until(true_time() + pause).await?;
            self.inject_fault(Fault::Dies, true).await?;
            let injected = true_time();
            let _lease = self.acquire(self.requester.0.clone(), Duration::from_secs(10)).await?;
            let took = true_time() - injected;
            if took >= Timing::quick().election_min {
                let what = format!("after the crash at {injected:?}, the next grant took {took:?}");
                return Err(new_violation("L12 a crashed leader is replaced immediately", what));
            }
            self.world.stats.count("leaders replaced");
            self.repair().await?;
        }
        Ok(())
    }

    /// Checks that a follower with refused connections does not depose the leader.
    async fn refuse_follower(&mut self) -> Result<(), Violation> {
        self.world.run_until(self.stable_at).await?;
        for _ in 0..10 {
            // In some rounds, another follower has just started and does not know the leader yet.
            let id = self.world.rng.u64(1..=self.world.plan.nodes);
            if Host::Node(id) != self.leader().await? {
                self.world.kill_node(id, false);
                self.world.start_node(id);
            }
            self.inject_fault(Fault::IsRefused, false).await?;
            for _ in 0..10 {
                self.world.network.close(|_| true);
                let pause = self.world.ms(1..500);
                self.world.run_until(true_time() + pause).await?;
            }
            self.requests().await?;
            self.repair().await?;
            self.world.run_until(self.recovered_at).await?;
        }
        Ok(())
    }

    /// Checks that a disk stall does not slow down the failover after it.
    async fn kill_leader_during_stall(&mut self) -> Result<(), Violation> {
        // While a lease is held, the leader keeps writing timestamp entries, so all nodes notice
        // the stall.
        let _lease = self.acquire(self.holder.clone(), Duration::from_secs(30)).await?;
        let end = true_time() + Duration::from_secs(6);
        process::stall_disks(end);
        let pause = self.world.ms(0..6_000);
        self.world.run_until(true_time() + pause).await?;
        let failover = self.inject_fault(Fault::Dies, true).await?;
        self.world.run_until(end).await?;
        self.restart_recovery_window(true);
        self.world.run_until(end + TIMEOUT_DECAY / 2).await?;
        self.check_leaders(end, failover)?;
        self.requests().await
    }

    async fn run_random(&mut self) -> Result<(), Violation> {
        use Fault::*;
        for number in 0..3 {
            let slowness = self.world.random_slowness();
            let rng = &mut self.world.rng;
            let faults = [
                Dies,
                LosesPower,
                IsRefused,
                CannotBeCalled,
                CallsFew,
                CannotCall,
                HearsNoPeer,
                ReachesNoPeer,
                HiddenFromClients,
            ];
            let episode = Episode {
                slowness: (rng.u8(0..3) > 0).then_some(slowness),
                holds: if number == 0 { rng.u8(0..3) == 0 } else { rng.u8(0..6) > 0 },
                pause: Duration::from_millis(rng.u64(0..10_000) >> rng.u8(0..4)),
                fault: faults
                    .get(rng.usize(0..12))
                    .map(|fault| (*fault, rng.u8(0..3) > 0 && *fault != IsRefused)),
            };
            if rng.bool() {
                self.requester = self.world.default_clients(REQUESTER);
            }
            self.episode(episode).await?;
        }
        if self.world.rng.u8(0..4) == 0 {
            self.change(DelayMap::new());
            self.world.run_until(true_time() + TIMEOUT_DECAY).await?;
            self.bounds = LatencyBounds::default();
            self.episode(Episode { fault: Some((LosesPower, true)), ..Episode::default() }).await?;
        }
        Ok(())
    }

    async fn episode(&mut self, episode: Episode) -> Result<(), Violation> {
        let Episode { slowness, holds, pause, fault } = episode;
        let (began, bounds) = (true_time(), self.bounds_with(slowness.iter().flatten()));
        let ttl = bounds.ttl(fault.is_some_and(|(_, hits_leader)| hits_leader));
        let lease = match holds {
            true => Some(self.acquire(self.holder.clone(), ttl).await?),
            false => None,
        };
        slowness.into_iter().for_each(|slowness| self.change(slowness));
        self.world.run_until(true_time() + pause).await?;
        let failover = match fault {
            Some((fault, hits_leader)) => self.inject_fault(fault, hits_leader).await?,
            None => None,
        };
        let injected = true_time();
        while true_time() < injected + ttl {
            self.requests().await?;
            let pause = self.world.ms(0..6_000);
            self.world.run_until(true_time() + pause).await?;
        }
        if let Some(lease) = lease {
            let lost = |why| format!("a lease of {ttl:?} from {began:?}: {why}; {bounds:?}");
            lease
                .check()
                .map_err(|why| new_violation("L11 a holder keeps its lease", lost(why)))?;
            self.world.stats.count("leases kept");
        }
        self.check_leaders(injected, failover)?;
        self.repair().await
    }

    fn bounds_with<'a>(
        &self,
        slowness: impl IntoIterator<Item = (&'a Host, &'a Delays)>,
    ) -> LatencyBounds {
        LatencyBounds(
            slowness.into_iter().fold(self.bounds.0, |most, (_, delays)| most.max(*delays)),
        )
    }

    fn change(&mut self, slowness: DelayMap) {
        self.bounds = self.bounds_with(&slowness);
        self.world.reporter.emit(SimEvent::Fault(format!("slowness: {slowness:?}")));
        self.world.set_slowness(slowness);
        self.restart_recovery_window(true);
    }

    fn restart_recovery_window(&mut self, allows_election: bool) {
        self.recovered_at = true_time() + self.bounds.recovery();
        if allows_election {
            self.stable_at = self.recovered_at;
        }
    }

    /// Injects a fault. If the leader must be replaced, returns the time that this may take.
    async fn inject_fault(
        &mut self,
        fault: Fault,
        hits_leader: bool,
    ) -> Result<Option<Duration>, Violation> {
        let leader = self.leader().await?;
        let mut peers: Vec<u64> = (1..=self.world.plan.nodes).collect();
        self.world.rng.shuffle(&mut peers);
        peers.sort_by_key(|id| (Host::Node(*id) == leader) != hits_leader);
        let id = peers.remove(0);
        let (node, network) = (Host::Node(id), self.world.network.clone());
        let peers = peers.into_iter().map(Host::Node);
        let clients = [(HOLDER, node), (REQUESTER, node)];
        match fault {
            Fault::Dies => self.world.kill_node(id, false),
            Fault::LosesPower => self.world.kill_node(id, true),
            Fault::IsRefused => network.refuse(node, leader),
            Fault::CannotBeCalled | Fault::CallsFew => {
                if fault == Fault::CallsFew {
                    let minority = peers.clone().take(peers.len() / 2);
                    network
                        .set_firewall(&minority.map(|peer| (node, peer)).collect::<Vec<_>>(), true);
                }
                network.set_firewall(
                    &peers.map(|peer| (peer, node)).chain(clients).collect::<Vec<_>>(),
                    true,
                );
            }
            Fault::CannotCall => {
                network.set_firewall(&peers.map(|peer| (node, peer)).collect::<Vec<_>>(), true)
            }
            Fault::HearsNoPeer => peers.for_each(|peer| network.cut(peer, node)),
            Fault::ReachesNoPeer => peers.for_each(|peer| network.cut(node, peer)),
            Fault::HiddenFromClients => network.set_firewall(&clients, true),
            Fault::CutOffAsSuccessor => {
                for peer in peers.clone() {
                    let calls: Vec<_> = peers.clone().map(|other| (peer, other)).collect();
                    network.set_firewall(&calls, peer != leader);
                    network.cut(peer, node);
                    network.cut(node, peer);
                }
                self.transfer_leadership(leader, id);
            }
        }
        self.world.reporter.emit(SimEvent::Fault(format!("node {id} {fault:?}; {leader:?} leads")));
        self.world.stats.count_many("bad followers", u64::from(!hits_leader));
        let deposes =
            hits_leader && fault != Fault::HiddenFromClients || fault == Fault::CutOffAsSuccessor;
        self.restart_recovery_window(deposes);
        let is_quick = matches!(fault, Fault::Dies | Fault::LosesPower)
            && self.bounds == LatencyBounds::default();
        Ok(deposes.then(|| if is_quick { QUICK_FAILOVER } else { self.bounds.recovery() }))
    }

    fn transfer_leadership(&self, leader: Host, to: u64) {
        let successor = self.world.machines[&to].node.as_ref().map(|node| node.own().node_id());
        let node = self.world.leader().expect("there is a leader");
        process::spawn_in(self.world.pid_of(leader).expect("the leader is running"), async move {
            node.transfer_leadership_to(|id| Some(id) == successor).await;
        });
    }

    /// Checks L12.
    fn check_leaders(
        &mut self,
        injected: Duration,
        failover: Option<Duration>,
    ) -> Result<(), Violation> {
        let World { terms_led, stats, .. } = &mut *self.world;
        if let Some(within) = failover {
            let took = terms_led.values().find_map(|at| at.checked_sub(injected));
            let Some(took) = took.filter(|took| *took <= within) else {
                let what =
                    format!("after the fault at {injected:?} it took {took:?}, not {within:?}");
                return Err(new_violation("L12 a leader that cannot serve is replaced", what));
            };
            stats.count("leaders replaced");
            if within == QUICK_FAILOVER {
                stats.count("quick failovers");
                stats.count_many("ms in quick failovers", took.as_millis() as u64);
            }
        }
        self.check_stable()
    }

    fn check_stable(&self) -> Result<(), Violation> {
        match self.world.terms_led.iter().find(|(_, at)| **at > self.stable_at) {
            Some((term, at)) => {
                let what = format!("term {term} began at {at:?}, after {:?}", self.stable_at);
                Err(new_violation("L12 a healthy leader is not deposed", what))
            }
            None => Ok(()),
        }
    }

    /// Ends the fault, and waits until its node has caught up, so that two faults never overlap.
    async fn repair(&mut self) -> Result<(), Violation> {
        self.world.network.heal_all();
        (1..=self.world.plan.nodes).for_each(|id| self.world.start_node(id));
        let applied = |world: &World| {
            let machines = world.machines.values();
            machines
                .map(|machine| machine.node.as_ref()?.status().applied_index)
                .collect::<Vec<_>>()
        };
        let most = applied(self.world).into_iter().max().flatten();
        self.restart_recovery_window(false);
        self.until("a node catches up", |world| {
            applied(world).iter().all(|index| *index >= most).then_some(())
        })
        .await?;
        self.check_stable()
    }

    async fn leader(&mut self) -> Result<Host, Violation> {
        self.until("there is a leader", World::leading_machine).await
    }

    fn deadline(&self) -> Duration {
        true_time().max(self.recovered_at) + self.bounds.response_time()
    }

    async fn until<T>(
        &mut self,
        what: &str,
        found: impl Fn(&World) -> Option<T>,
    ) -> Result<T, Violation> {
        let end = self.deadline();
        while true_time() < end {
            if let Some(found) = found(self.world) {
                return Ok(found);
            }
            self.world.run_until(true_time() + Duration::from_millis(50)).await?;
        }
        Err(new_violation(&format!("L10 {what}"), format!("not by {end:?}; {:?}", self.bounds)))
    }

    /// Sends one request of each kind: an acquire on a session, a store write, a read, and a unary
    /// release.
    async fn requests(&mut self) -> Result<(), Violation> {
        let (leases, store) = self.requester.clone();
        let lease = self.acquire(leases.clone(), Duration::from_secs(600)).await?;
        let (name, token, fenced) = (lease.resource(), lease.token(), store.fenced(&lease));
        let own = || (leases.clone(), name.to_owned(), fenced.clone());
        self.expect_response("a write", own, |(_, _, store)| async move {
            store.put("key", "value").await
        })
        .await?;
        self.expect_response(
            "a read",
            own,
            |(leases, name, _)| async move { leases.get(&name).await },
        )
        .await?;
        self.expect_response("a release", own, |(leases, name, _)| async move {
            leases.release(&name, token).await
        })
        .await?;
        Ok(())
    }

    async fn acquire(&mut self, client: Client, ttl: Duration) -> Result<LeaseGuard, Violation> {
        // Each attempt uses a new resource, because a failed attempt may have been granted.
        let acquire =
            |at: Duration| client.acquire(&at.as_nanos().to_string()).ttl(ttl).into_future();
        self.expect_response("an acquire", true_time, acquire).await
    }

    /// Checks L10. Retries a failed request as an application does, because the bound can exceed
    /// the client's timeout.
    async fn expect_response<A, T: Send + 'static, E: Display + Send + 'static, F>(
        &mut self,
        what: &str,
        arguments: impl Fn() -> A,
        request: impl Fn(A) -> F,
    ) -> Result<T, Violation>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let (began, end, mut errors) = (true_time(), self.deadline(), Vec::new());
        while let Some(answer) = self.world.run_until_ready(request(arguments()), end).await? {
            match answer {
                Ok(answer) => {
                    self.world.stats.count("requests answered in time");
                    return Ok(answer);
                }
                Err(error) => errors.push(error.to_string()),
            }
            self.world.stats.count("requests retried");
            self.world.run_until(true_time() + Duration::from_millis(100)).await?;
        }
        errors.dedup();
        let what = format!("{what} from {began:?} has no answer: {errors:?}; {:?}", self.bounds);
        Err(new_violation("L10 requests are answered", what))
    }
}
