//! Slow worlds: a cluster and its clients with the default config must serve *during* slowness.
//!
//! A world is a row of episodes. In each one, all [delays](super::delays) change at once, and one
//! node may get a fault. A majority can always talk. The checks are:
//!
//! * L10: each request is answered within [`Bounds::answer`], once the cluster has had
//!   [`Bounds::recovery`].
//! * L11: a holder keeps a lease of [`Bounds::ttl`].
//! * L12: a leader that cannot serve is replaced within [`Bounds::recovery`]. At other times there
//!   is no new leader.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use leasehold_client::internal::Random;
use leasehold_client::{Client, ClientConfig, LeaseGuard, StoreClient, StoreConfig};
use leasehold_raft::Timing;

use super::calls::Dialler;
use super::calm::clocks;
use super::delays::{Delays, Slowness};
use super::healing::broken;
use super::network::Place;
use super::oracles::Violation;
use super::process::{self, SimProcesses, true_time};
use super::random::SeededRandom;
use super::seen::Seen;
use super::world::World;

/// What happens in a slow world.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SlowWorld {
    /// The seed decides the delays and the faults.
    Random,
    /// A holder's answers turn 250 ms slow.
    SlowAnswers,
    /// All syncs take 70 ms, and the leader dies.
    SlowDisks,
    /// The links of an idle cluster's leader have a round trip of 60 ms.
    SlowLeader,
    /// The leader can call, but cannot be called.
    UnreachableLeader,
    /// The leader cannot be called, and can call only a bare majority.
    LeaderCallsFew,
    /// All disks stall for 6 s, and the leader dies meanwhile.
    StalledDisks,
    /// The leader hands over to a follower that has just been cut off.
    CutOffSuccessor,
    /// The leader's process dies, twenty times.
    CrashingLeaders,
    /// A firewall refuses one follower. Meanwhile, the connections of the others are often closed.
    RefusedFollower,
}

/// A fault of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Its process dies, and its machine closes the connections.
    Dies,
    LosesPower,
    /// A firewall closes its connections to the leader, and refuses new ones.
    IsRefused,
    CannotBeCalled,
    /// It cannot be called, and can call only a bare majority.
    CallsFew,
    CannotCall,
    HearsNoPeer,
    ReachesNoPeer,
    /// Only its clients cannot call it. A leader can still serve through its followers.
    HiddenFromClients,
    /// It is cut off at the moment at which the leader hands over to it. The other followers cannot
    /// call, so only the old leader can win an election.
    CutOffAsSuccessor,
}

#[derive(Debug, Default)]
struct Episode {
    /// `None` keeps the delays.
    slowness: Option<Slowness>,
    /// Whether a lease is held from before the change. Otherwise the cluster is idle during the
    /// pause.
    holds: bool,
    /// The time from the change of the delays to the fault and the first request.
    pause: Duration,
    /// The fault, and whether it hits the leader.
    fault: Option<(Fault, bool)>,
}

const HOLDER: Place = Place::Client(1);
const ASKER: Place = Place::Client(2);
/// How long timeouts may stay long after slowness has passed.
const MEMORY: Duration = Duration::from_secs(60);
/// The longest failover of a quick cluster whose leader has died. It allows for split votes.
const QUICK_FAILOVER: Duration = Duration::from_secs(2);

/// The limits of the checks, which follow from the longest recent delay of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Bounds(Delays);

impl Bounds {
    fn round_trip(self) -> Duration {
        self.0.inbound.max(self.0.outbound) * 2
    }

    fn commit(self) -> Duration {
        self.0.sync + self.round_trip()
    }

    fn connection(self) -> Duration {
        self.round_trip() * 2 + self.0.accept
    }

    /// Time to notice a fault, let the timeouts grow, and elect. An election is a pre-vote, a vote
    /// with two syncs and a first commit, and split votes repeat it. The candidate connects for
    /// votes and then for entries, and its followers connect back.
    fn recovery(self) -> Duration {
        Duration::from_secs(5) + self.commit() * 20 + self.connection() * 3 + self.0.look_up * 2
    }

    /// Time to give up one node, and to ask another one that forwards the request. The client
    /// connects to both nodes, and the second node to the leader.
    fn answer(self) -> Duration {
        Duration::from_secs(3) + self.commit() * 8 + self.connection() * 3 + self.0.look_up
    }

    fn ttl(self) -> Duration {
        let ms = self.commit().as_micros().div_ceil(1_000) as u64;
        Duration::from_millis(ms * 20).max(Duration::from_secs(10))
    }
}

struct Scene<'a> {
    world: &'a mut World,
    holder: Client,
    asker: (Client, StoreClient),
    bounds: Bounds,
    /// When the cluster must have recovered from the last change of delays or fault.
    recovered_at: Duration,
    /// No new leader is allowed after this time.
    stable_at: Duration,
}

impl World {
    pub(super) async fn be_slow(&mut self, kind: SlowWorld) -> Result<(), Violation> {
        self.figures.count("slow worlds");
        let (holder, asker) = (self.default_clients(HOLDER).0, self.default_clients(ASKER));
        let (bounds, at) = (Bounds::default(), Bounds::default().recovery());
        let mut scene =
            Scene { world: self, holder, asker, bounds, recovered_at: at, stable_at: at };
        scene.play(kind).await
    }

    fn default_clients(&mut self, from: Place) -> (Client, StoreClient) {
        self.network.forget_addresses(from);
        let connector = Arc::new(Dialler { network: self.network.clone(), from });
        let random: Arc<dyn Random> = Arc::new(SeededRandom::new(self.chance.fork()));
        let leases = Client::new(ClientConfig {
            endpoints: (1..=self.plan.nodes).map(|node| format!("client-{node}:1")).collect(),
            cluster_id: String::new(),
            holder: format!("{from:?}"),
            clock: Arc::new(clocks()),
            random: random.clone(),
            connector: connector.clone(),
            runtime: Arc::new(SimProcesses),
            ..ClientConfig::default()
        });
        let store = StoreClient::with(StoreConfig {
            endpoints: vec!["store:1".to_owned()],
            random,
            connector,
            runtime: Arc::new(SimProcesses),
            ..StoreConfig::default()
        });
        (leases.expect("a valid config"), store.expect("a valid config"))
    }
}

impl Scene<'_> {
    async fn play(&mut self, kind: SlowWorld) -> Result<(), Violation> {
        let ms = Duration::from_millis;
        let links =
            |each_way| Delays { inbound: each_way, outbound: each_way, ..Delays::default() };
        if kind == SlowWorld::SlowDisks {
            let disk = |id| (Place::Node(id), Delays { sync: ms(70), ..Delays::default() });
            self.change((1..=self.world.plan.nodes).map(disk).collect());
        } else if kind == SlowWorld::Random && self.world.chance.u8(0..4) == 0 {
            let slowness = self.world.draw_slowness();
            self.change(slowness);
        }
        // No request comes first, because a cluster writes stamps for a minute after one, and so is
        // not idle.
        self.leader().await?;
        let (slowness, fault) = match kind {
            SlowWorld::Random => return self.play_at_random().await,
            SlowWorld::SlowAnswers => (Some([(HOLDER, links(ms(125)))].into()), None),
            SlowWorld::SlowDisks => (None, Some((Fault::Dies, true))),
            SlowWorld::SlowLeader => (Some([(self.leader().await?, links(ms(30)))].into()), None),
            SlowWorld::UnreachableLeader => (None, Some((Fault::CannotBeCalled, true))),
            SlowWorld::LeaderCallsFew => (None, Some((Fault::CallsFew, true))),
            SlowWorld::StalledDisks => return self.kill_leader_during_stall().await,
            SlowWorld::CrashingLeaders => return self.crash_leaders().await,
            SlowWorld::RefusedFollower => return self.refuse_follower().await,
            SlowWorld::CutOffSuccessor => (None, Some((Fault::CutOffAsSuccessor, false))),
        };
        let holds = kind != SlowWorld::SlowLeader;
        self.episode(Episode { slowness, holds, pause: ms(5_000), fault }).await
    }

    /// Checks that a client has its next lease before any election timeout could pass.
    async fn crash_leaders(&mut self) -> Result<(), Violation> {
        for _ in 0..20 {
            self.requests().await?;
            // Some crashes come while the entries of these requests are still on their way.
            let pause = self.world.ms(0..1_000) / (1 << self.world.chance.u8(0..12));
            self.world.live_until(true_time() + pause).await?;
            self.strike(Fault::Dies, true).await?;
            let struck = true_time();
            let _lease = self.acquire(self.asker.0.clone(), Duration::from_secs(10)).await?;
            let took = true_time() - struck;
            if took >= Timing::quick().election_min {
                let what = format!("after the crash at {struck:?}, the next grant took {took:?}");
                return Err(broken("L12 a crashed leader is replaced at once", what));
            }
            self.world.figures.count("leaders replaced");
            self.repair().await?;
        }
        Ok(())
    }

    /// Checks that the leader stays.
    async fn refuse_follower(&mut self) -> Result<(), Violation> {
        self.world.live_until(self.stable_at).await?;
        for _ in 0..10 {
            // In some rounds, another follower has just started and knows no leader yet.
            let id = self.world.chance.u64(1..=self.world.plan.nodes);
            if Place::Node(id) != self.leader().await? {
                self.world.kill_node(id, false);
                self.world.start_node(id);
            }
            self.strike(Fault::IsRefused, false).await?;
            for _ in 0..10 {
                self.world.network.close(|_| true);
                let pause = self.world.ms(1..500);
                self.world.live_until(true_time() + pause).await?;
            }
            self.requests().await?;
            self.repair().await?;
            self.world.live_until(self.recovered_at).await?;
        }
        Ok(())
    }

    /// Checks that the failover takes no longer after a stall than on disks that were always quick.
    async fn kill_leader_during_stall(&mut self) -> Result<(), Violation> {
        // With a lease, the leader writes stamps, so all nodes notice the stall.
        let _lease = self.acquire(self.holder.clone(), Duration::from_secs(30)).await?;
        let end = true_time() + Duration::from_secs(6);
        process::stall_disks(end);
        let pause = self.world.ms(0..6_000);
        self.world.live_until(true_time() + pause).await?;
        let failover = self.strike(Fault::Dies, true).await?;
        self.world.live_until(end).await?;
        self.disturb(true);
        self.world.live_until(end + MEMORY / 2).await?;
        self.check_leaders(end, failover)?;
        self.requests().await
    }

    async fn play_at_random(&mut self) -> Result<(), Violation> {
        use Fault::*;
        for number in 0..3 {
            let slowness = self.world.draw_slowness();
            let chance = &mut self.world.chance;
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
                slowness: (chance.u8(0..3) > 0).then_some(slowness),
                holds: if number == 0 { chance.u8(0..3) == 0 } else { chance.u8(0..6) > 0 },
                pause: Duration::from_millis(chance.u64(0..10_000) >> chance.u8(0..4)),
                fault: faults
                    .get(chance.usize(0..12))
                    .map(|fault| (*fault, chance.u8(0..3) > 0 && *fault != IsRefused)),
            };
            if chance.bool() {
                self.asker = self.world.default_clients(ASKER);
            }
            self.episode(episode).await?;
        }
        if self.world.chance.u8(0..4) == 0 {
            self.change(Slowness::new());
            self.world.live_until(true_time() + MEMORY).await?;
            self.bounds = Bounds::default();
            self.episode(Episode { fault: Some((LosesPower, true)), ..Episode::default() }).await?;
        }
        Ok(())
    }

    async fn episode(&mut self, episode: Episode) -> Result<(), Violation> {
        let Episode { slowness, holds, pause, fault } = episode;
        let (began, bounds) = (true_time(), self.bounds_with(slowness.iter().flatten()));
        // If the leader fails meanwhile, the holder must also connect to other nodes, in the last
        // two thirds of its ttl.
        let reconnects = if fault.is_some_and(|(_, hits_leader)| hits_leader) { 5 } else { 0 };
        let reconnects = Duration::from_millis(bounds.connection().as_millis() as u64) * reconnects;
        let ttl = bounds.ttl() + reconnects;
        let lease = match holds {
            true => Some(self.acquire(self.holder.clone(), ttl).await?),
            false => None,
        };
        slowness.into_iter().for_each(|slowness| self.change(slowness));
        self.world.live_until(true_time() + pause).await?;
        let failover = match fault {
            Some((fault, hits_leader)) => self.strike(fault, hits_leader).await?,
            None => None,
        };
        let struck = true_time();
        while true_time() < struck + ttl {
            self.requests().await?;
            let pause = self.world.ms(0..6_000);
            self.world.live_until(true_time() + pause).await?;
        }
        if let Some(lease) = lease {
            let lost = |why| format!("a lease of {ttl:?} from {began:?}: {why}; {bounds:?}");
            lease.check().map_err(|why| broken("L11 a holder keeps its lease", lost(why)))?;
            self.world.figures.count("leases kept");
        }
        self.check_leaders(struck, failover)?;
        self.repair().await
    }

    fn bounds_with<'a>(
        &self,
        slowness: impl IntoIterator<Item = (&'a Place, &'a Delays)>,
    ) -> Bounds {
        Bounds(slowness.into_iter().fold(self.bounds.0, |most, (_, delays)| most.max(*delays)))
    }

    fn change(&mut self, slowness: Slowness) {
        self.bounds = self.bounds_with(&slowness);
        self.world.reporter.say(Seen::Fault(format!("slowness: {slowness:?}")));
        self.world.set_slowness(slowness);
        self.disturb(true);
    }

    fn disturb(&mut self, allows_election: bool) {
        self.recovered_at = true_time() + self.bounds.recovery();
        if allows_election {
            self.stable_at = self.recovered_at;
        }
    }

    /// Causes a fault. If the leader must be replaced, returns the time that this may take.
    async fn strike(
        &mut self,
        fault: Fault,
        hits_leader: bool,
    ) -> Result<Option<Duration>, Violation> {
        let leader = self.leader().await?;
        let mut peers: Vec<u64> = (1..=self.world.plan.nodes).collect();
        self.world.chance.shuffle(&mut peers);
        peers.sort_by_key(|id| (Place::Node(*id) == leader) != hits_leader);
        let id = peers.remove(0);
        let (node, network) = (Place::Node(id), self.world.network.clone());
        let peers = peers.into_iter().map(Place::Node);
        let clients = [(HOLDER, node), (ASKER, node)];
        match fault {
            Fault::Dies => self.world.kill_node(id, false),
            Fault::LosesPower => self.world.kill_node(id, true),
            Fault::IsRefused => network.refuse(node, leader),
            Fault::CannotBeCalled | Fault::CallsFew => {
                if fault == Fault::CallsFew {
                    let minority = peers.clone().take(peers.len() / 2);
                    network.bar(&minority.map(|peer| (node, peer)).collect::<Vec<_>>(), true);
                }
                network
                    .bar(&peers.map(|peer| (peer, node)).chain(clients).collect::<Vec<_>>(), true);
            }
            Fault::CannotCall => {
                network.bar(&peers.map(|peer| (node, peer)).collect::<Vec<_>>(), true)
            }
            Fault::HearsNoPeer => peers.for_each(|peer| network.cut(peer, node)),
            Fault::ReachesNoPeer => peers.for_each(|peer| network.cut(node, peer)),
            Fault::HiddenFromClients => network.bar(&clients, true),
            Fault::CutOffAsSuccessor => {
                for peer in peers.clone() {
                    let calls: Vec<_> = peers.clone().map(|other| (peer, other)).collect();
                    network.bar(&calls, peer != leader);
                    network.cut(peer, node);
                    network.cut(node, peer);
                }
                self.hand_over(leader, id);
            }
        }
        self.world.reporter.say(Seen::Fault(format!("node {id} {fault:?}; {leader:?} leads")));
        self.world.figures.count_many("bad followers", u64::from(!hits_leader));
        let deposes =
            hits_leader && fault != Fault::HiddenFromClients || fault == Fault::CutOffAsSuccessor;
        self.disturb(deposes);
        let is_quick =
            matches!(fault, Fault::Dies | Fault::LosesPower) && self.bounds == Bounds::default();
        Ok(deposes.then(|| if is_quick { QUICK_FAILOVER } else { self.bounds.recovery() }))
    }

    fn hand_over(&self, leader: Place, to: u64) {
        let successor = self.world.machines[&to].node.as_ref().map(|node| node.own().node_id());
        let node = self.world.leader().expect("it has just been found");
        process::spawn_in(self.world.pid_of(leader).expect("it runs"), async move {
            node.hand_over_to(|id| Some(id) == successor).await;
        });
    }

    /// Checks L12.
    fn check_leaders(
        &mut self,
        struck: Duration,
        failover: Option<Duration>,
    ) -> Result<(), Violation> {
        let World { terms_led, figures, .. } = &mut *self.world;
        if let Some(within) = failover {
            let took = terms_led.values().find_map(|at| at.checked_sub(struck));
            let Some(took) = took.filter(|took| *took <= within) else {
                let what =
                    format!("after the fault at {struck:?} it took {took:?}, not {within:?}");
                return Err(broken("L12 a leader that cannot serve is replaced", what));
            };
            figures.count("leaders replaced");
            if within == QUICK_FAILOVER {
                figures.count("quick failovers");
                figures.count_many("ms in quick failovers", took.as_millis() as u64);
            }
        }
        self.check_stable()
    }

    fn check_stable(&self) -> Result<(), Violation> {
        match self.world.terms_led.iter().find(|(_, at)| **at > self.stable_at) {
            Some((term, at)) => {
                let what = format!("term {term} began at {at:?}, after {:?}", self.stable_at);
                Err(broken("L12 a working leader stays", what))
            }
            None => Ok(()),
        }
    }

    /// Ends the fault, and waits until its node has caught up, so that two faults never overlap.
    async fn repair(&mut self) -> Result<(), Violation> {
        self.world.network.mend_all();
        (1..=self.world.plan.nodes).for_each(|id| self.world.start_node(id));
        let applied = |world: &World| {
            let machines = world.machines.values();
            machines
                .map(|machine| machine.node.as_ref()?.status().applied_index)
                .collect::<Vec<_>>()
        };
        let most = applied(self.world).into_iter().max().flatten();
        self.disturb(false);
        self.until("a node catches up", |world| {
            applied(world).iter().all(|index| *index >= most).then_some(())
        })
        .await?;
        self.check_stable()
    }

    async fn leader(&mut self) -> Result<Place, Violation> {
        self.until("there is a leader", World::leading_machine).await
    }

    fn deadline(&self) -> Duration {
        true_time().max(self.recovered_at) + self.bounds.answer()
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
            self.world.live_until(true_time() + Duration::from_millis(50)).await?;
        }
        Err(broken(&format!("L10 {what}"), format!("not by {end:?}; {:?}", self.bounds)))
    }

    /// One request of each kind: on a session, to the store, a read, and a single command.
    async fn requests(&mut self) -> Result<(), Violation> {
        let (leases, store) = self.asker.clone();
        let lease = self.acquire(leases.clone(), Duration::from_secs(600)).await?;
        let (name, token, fenced) = (lease.resource(), lease.token(), store.fenced(&lease));
        let own = || (leases.clone(), name.to_owned(), fenced.clone());
        self.answered(
            "a write",
            own,
            |(_, _, store)| async move { store.put("key", "value").await },
        )
        .await?;
        self.answered("a read", own, |(leases, name, _)| async move { leases.get(&name).await })
            .await?;
        self.answered("a release", own, |(leases, name, _)| async move {
            leases.release(&name, token).await
        })
        .await?;
        Ok(())
    }

    async fn acquire(&mut self, client: Client, ttl: Duration) -> Result<LeaseGuard, Violation> {
        // Each try has a resource of its own, because a failed one may have been granted.
        let acquire =
            |at: Duration| client.acquire(&at.as_nanos().to_string()).ttl(ttl).into_future();
        self.answered("an acquire", true_time, acquire).await
    }

    /// Checks L10. Repeats a failed request as an application does, because the bound can exceed
    /// the client's timeout.
    async fn answered<A, T: Send + 'static, E: Display + Send + 'static, F>(
        &mut self,
        what: &str,
        arguments: impl Fn() -> A,
        request: impl Fn(A) -> F,
    ) -> Result<T, Violation>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let (began, end, mut errors) = (true_time(), self.deadline(), Vec::new());
        while let Some(answer) = self.world.while_living(request(arguments()), end).await? {
            match answer {
                Ok(answer) => {
                    self.world.figures.count("requests answered in time");
                    return Ok(answer);
                }
                Err(error) => errors.push(error.to_string()),
            }
            self.world.figures.count("requests repeated");
            self.world.live_until(true_time() + Duration::from_millis(100)).await?;
        }
        errors.dedup();
        let what = format!("{what} from {began:?} has no answer: {errors:?}; {:?}", self.bounds);
        Err(broken("L10 requests are answered", what))
    }
}
