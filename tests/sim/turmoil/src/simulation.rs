//! The turmoil simulation: hosts, faults and scripts. A script is the program of a test client.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use leasehold_admin::Admin;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::admin::v1::{InitRequest, NodeInfoRequest};
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::store::v1::AdoptRequest;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_client::internal::Random;
use leasehold_client::{Client, ClientConfig, StoreClient, StoreConfig};
use leasehold_fake_disk::FakeDisk;
use leasehold_net::{Channel, Connector, Tokio};
use parking_lot::Mutex;
use tonic::transport::Endpoint;
use turmoil::{Builder, Sim};

use crate::hosts::{NODES, Node, STORE, STORE_ADDRESS, client_address, store};
use crate::machine::{HostClock, SeededRandom};
use crate::network::{Links, SimConnector};
use crate::{panics, runtime};

/// How long a host runs before the next host runs. It is also the smallest message latency, so that
/// no message arrives before the time at which it was sent.
const TICK: Duration = Duration::from_millis(4);
const LATENCY_MAX: Duration = Duration::from_millis(16);
/// Timeout for each wait of a script, in simulated time.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Simulation {
    sim: Sim<'static>,
    handle: SimHandle,
    _store: tempfile::TempDir,
}

/// The counts at the end of a simulation.
#[derive(Debug)]
pub(crate) struct RunStats {
    /// Number of writes into cut or held links.
    pub(crate) blocked_writes: u64,
    /// Number of crashes of hosts.
    pub(crate) crashes: u64,
}

/// The handle with which a script controls the simulation. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SimHandle(Arc<Mutex<State>>);

struct State {
    seed: u64,
    random: fastrand::Rng,
    links: Links,
    commands: Vec<HostCommand>,
    down: BTreeSet<&'static str>,
    crashes: u64,
    signals: BTreeSet<&'static str>,
    disks: BTreeMap<&'static str, FakeDisk>,
}

/// An action that only [`Simulation`] can perform, between two ticks.
enum HostCommand {
    Crash(&'static str),
    Bounce(&'static str),
}

impl Simulation {
    /// Creates a simulation with three nodes and a store.
    pub(crate) fn new(seed: u64) -> Self {
        panics::install_hook();
        let mut sim = Builder::new()
            .rng_seed(seed)
            .tick_duration(TICK)
            .min_message_latency(TICK)
            .max_message_latency(LATENCY_MAX)
            .tcp_capacity(4_096)
            .simulation_duration(Duration::from_secs(3_600))
            .build();
        let mut random = fastrand::Rng::with_seed(seed);
        runtime::seed(random.u64(..));
        let links = Links::default();
        let mut disks = BTreeMap::new();
        for (number, name) in (1..).zip(NODES) {
            let disk = FakeDisk::new(random.u64(..));
            disks.insert(name, disk.clone());
            let clock = HostClock::draw(&mut random);
            let node = Node { number, disk, clock, links: links.clone() };
            let boots = SeededRandom::new(random.u64(..));
            sim.host(name, move || node.clone().run(u128::from_le_bytes(boots.draw())));
        }
        let directory = tempfile::tempdir().expect("a directory");
        let (data_dir, wires) = (directory.path().join("store"), links.clone());
        sim.host(STORE, move || store(data_dir.clone(), wires.clone()));
        let handle = SimHandle(Arc::new(Mutex::new(State {
            seed,
            random,
            links,
            commands: Vec::new(),
            down: BTreeSet::new(),
            crashes: 0,
            signals: BTreeSet::new(),
            disks,
        })));
        let mut simulation = Self { sim, handle, _store: directory };
        simulation.script("operator", async |handle| handle.init().await);
        simulation
    }

    /// Adds a host that runs a script. The simulation ends when all scripts have finished.
    pub(crate) fn script<F>(&mut self, name: &'static str, script: impl FnOnce(SimHandle) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        let script = script(self.handle.clone());
        self.sim.client(name, async move {
            script.await;
            Ok(())
        });
    }

    /// Runs the simulation to its end.
    pub(crate) fn run(mut self) -> RunStats {
        loop {
            let seed = self.handle.0.lock().seed;
            let finished = self.sim.step().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            self.run_commands();
            if finished {
                break;
            }
        }
        drop(self.sim);
        assert_eq!(panics::count(), 0, "no task panics");
        let state = self.handle.0.lock();
        RunStats { blocked_writes: state.links.blocked_writes(), crashes: state.crashes }
    }

    fn run_commands(&mut self) {
        let commands = std::mem::take(&mut self.handle.0.lock().commands);
        for command in commands {
            match command {
                HostCommand::Crash(host) => {
                    self.sim.crash(host);
                    if let Some(disk) = self.handle.0.lock().disks.get(host) {
                        disk.crash();
                    }
                }
                HostCommand::Bounce(host) => self.sim.bounce(host),
            }
        }
    }
}

/// Methods for time, and for signals between scripts.
impl SimHandle {
    /// Simulated time, without clock drift.
    pub(crate) fn now(&self) -> Duration {
        turmoil::sim_elapsed().expect("a script runs on a host")
    }

    /// Sends a signal that other scripts can wait for.
    pub(crate) fn signal(&self, word: &'static str) {
        self.0.lock().signals.insert(word);
    }

    pub(crate) fn is_signalled(&self, word: &str) -> bool {
        self.0.lock().signals.contains(word)
    }

    pub(crate) async fn wait_for_signal(&self, word: &str) {
        self.until(word, async || self.is_signalled(word)).await;
    }

    /// Waits until `met` returns true. Panics after [`TIMEOUT`].
    pub(crate) async fn until(&self, what: &str, mut met: impl AsyncFnMut() -> bool) {
        let deadline = self.now() + TIMEOUT;
        while !met().await {
            assert!(self.now() < deadline, "timed out waiting for: {what}");
            tokio::time::sleep(2 * TICK).await;
        }
    }

    fn draw(&self) -> u64 {
        self.0.lock().random.u64(..)
    }

    /// Sleeps for a random time, but at most `longest`.
    pub(crate) async fn pause(&self, longest: Duration) {
        let longest = u64::try_from(longest.as_millis()).expect("the pause fits in u64");
        let pause = self.0.lock().random.u64(0..=longest);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}

/// Fault injection.
impl SimHandle {
    /// Cuts the link in one direction. Messages in flight are lost.
    pub(crate) fn cut_one_way(&self, from: &str, to: &str) {
        turmoil::partition_oneway(from, to);
        self.0.lock().links.block(from, to);
    }

    pub(crate) fn cut(&self, a: &str, b: &str) {
        turmoil::partition(a, b);
        self.block(a, b);
    }

    /// Holds back all messages between the two hosts until [`SimHandle::release`].
    pub(crate) fn hold(&self, a: &str, b: &str) {
        turmoil::hold(a, b);
        self.block(a, b);
    }

    pub(crate) fn release(&self, a: &str, b: &str) {
        turmoil::release(a, b);
        self.open(a, b);
    }

    /// Repairs a link that was cut in one or both directions.
    pub(crate) fn repair(&self, a: &str, b: &str) {
        turmoil::repair(a, b);
        self.open(a, b);
    }

    fn block(&self, a: &str, b: &str) {
        let state = self.0.lock();
        state.links.block(a, b);
        state.links.block(b, a);
    }

    fn open(&self, a: &str, b: &str) {
        let state = self.0.lock();
        state.links.open(a, b);
        state.links.open(b, a);
    }

    /// Number of writes into cut or held links so far.
    pub(crate) fn blocked_writes(&self) -> u64 {
        self.0.lock().links.blocked_writes()
    }

    /// Cuts the power of a host. The simulated disk decides which unsynced writes of a node are
    /// lost.
    pub(crate) async fn crash(&self, host: &'static str) {
        {
            let mut state = self.0.lock();
            if state.down.insert(host) {
                state.commands.push(HostCommand::Crash(host));
                state.crashes += 1;
            }
        }
        tokio::time::sleep(2 * TICK).await;
    }

    /// Starts a crashed host again.
    pub(crate) async fn bounce(&self, host: &'static str) {
        {
            let mut state = self.0.lock();
            if state.down.remove(host) {
                state.commands.push(HostCommand::Bounce(host));
            }
        }
        tokio::time::sleep(2 * TICK).await;
    }
}

/// Methods that create and use clients on the current host.
impl SimHandle {
    /// Creates a client that knows these nodes.
    pub(crate) fn client(&self, name: &str, nodes: &[&str]) -> Client {
        let clock = HostClock::draw(&mut self.0.lock().random);
        let config = ClientConfig {
            cluster_id: String::new(),
            endpoints: nodes.iter().map(|node| client_address(node)).collect(),
            holder: name.to_owned(),
            request_timeout: Duration::from_secs(20),
            connect_timeout: Duration::from_millis(500),
            clock: Arc::new(clock),
            random: Arc::new(SeededRandom::new(self.draw())),
            connector: self.connector(),
            runtime: Arc::new(Tokio),
        };
        Client::new(config).expect("a valid config")
    }

    pub(crate) fn store(&self) -> StoreClient {
        let config = StoreConfig {
            endpoints: vec![STORE_ADDRESS.to_owned()],
            request_timeout: Duration::from_secs(40),
            connect_timeout: Duration::from_millis(500),
            random: Arc::new(SeededRandom::new(self.draw())),
            connector: self.connector(),
            ..StoreConfig::default()
        };
        StoreClient::with_config(config).expect("a valid config")
    }

    /// Creates a plain gRPC client for one node, without the client library.
    pub(crate) fn plain(&self, node: &str) -> LeaseServiceClient<Channel> {
        let address = format!("http://{}", client_address(node));
        let endpoint = Endpoint::from_shared(address).expect("an address");
        LeaseServiceClient::new(self.connector().connect_lazily(endpoint))
    }

    /// Initialises the cluster and binds the store, as `leasehold cluster init` does.
    async fn init(&self) {
        let admin = |node: &str| {
            let endpoint = Endpoint::from_shared(format!("http://{}", client_address(node)));
            AdminServiceClient::new(self.connector().connect_lazily(endpoint.expect("an address")))
        };
        let init = async || {
            let mut members = Vec::new();
            for node in NODES {
                match admin(node).node_info(NodeInfoRequest {}).await {
                    Ok(info) => members.extend(info.into_inner().node),
                    Err(_) => return false,
                }
            }
            admin(NODES[0])
                .init(InitRequest { members, first_token: 1, ..Default::default() })
                .await
                .is_ok()
        };
        self.until("a cluster is initialised", init).await;
        let bind = async || {
            let Ok(info) = admin(NODES[0]).node_info(NodeInfoRequest {}).await else {
                return false;
            };
            let cluster_id = info.into_inner().cluster_id;
            let endpoint = Endpoint::from_shared(format!("http://{STORE_ADDRESS}"));
            let channel = self.connector().connect_lazily(endpoint.expect("an address"));
            let adopt = AdoptRequest { cluster_id, first_token: 1, database_id: 0 };
            StoreAdminServiceClient::new(channel).adopt(adopt).await.is_ok()
        };
        self.until("the store is bound", bind).await;
    }

    fn connector(&self) -> Arc<dyn Connector> {
        Arc::new(SimConnector(self.0.lock().links.clone()))
    }

    /// Waits until a node reports that it is the leader, and returns its name.
    pub(crate) async fn leader(&self) -> &'static str {
        let admin =
            Admin::new(ClientConfig { connector: self.connector(), ..ClientConfig::default() });
        let mut init = None;
        let leads = async || {
            for (number, node) in (1..).zip(NODES) {
                let status = admin.node_status(&client_address(node)).await;
                if status.is_ok_and(|status| status.leader_id == Some(number)) {
                    init = Some(node);
                }
            }
            init.is_some()
        };
        self.until("a leader", leads).await;
        init.expect("a leader was found")
    }
}

/// The other two nodes.
pub(crate) fn others(node: &str) -> [&'static str; 2] {
    let mut others = NODES.into_iter().filter(|other| *other != node);
    [others.next(), others.next()].map(|other| other.expect("three nodes"))
}
