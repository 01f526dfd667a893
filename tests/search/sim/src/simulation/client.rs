//! A client's process: the production client library, and applications that use it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_admin::Admin;
use leasehold_client::internal::Random;
use leasehold_client::internal::without_own_tokens;
use leasehold_client::{Client, ClientConfig, Connector, LeaseGuard, StoreClient};
use leasehold_raft::AsyncRuntime;
use parking_lot::Mutex;
use tonic::transport::Endpoint;

use super::calls::SimConnector;
use super::clocks::MachineClocks;
use super::event::{EventSender, SimEvent};
use super::network::{Host, Network};
use super::process::{self, Pid, ProcessRuntime, WORLD, true_time};
use leasehold_api::pb::store::v1::AdoptRequest;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_client::internal::call_store;
use leasehold_client::{Error, Listing};
use leasehold_history::record::Record;
use leasehold_testkit::clients::{
    self, ClientEnv, Journal, Outcome, Prober, Worker, WorkloadConfig,
};
use leasehold_types::{ClaimAnswer, ClaimState};

/// The configuration of a client process.
pub(crate) struct ProcessConfig {
    pub(crate) pid: Pid,
    pub(crate) client: u64,
    /// Number of times that this client was started.
    pub(crate) incarnation: u64,
    pub(crate) nodes: u64,
    pub(crate) clocks: MachineClocks,
    pub(crate) network: Network,
    pub(crate) reporter: EventSender,
    pub(crate) ids: Arc<dyn Random>,
    pub(crate) rng: fastrand::Rng,
    pub(crate) workload: WorkloadConfig,
    pub(crate) workers: u64,
    /// Whether an operator revokes leases, and replaces the key for proofs.
    pub(crate) has_interventions: bool,
    /// Whether that operator also raises the floor of the store above live leases.
    pub(crate) raises_floors: bool,
    pub(crate) progress: Arc<RunPhase>,
}

/// The phase of a run. The simulator sets it, and the applications read it.
#[derive(Debug, Default)]
pub(crate) struct RunPhase {
    /// Once set, neither the simulator nor an application injects faults.
    pub(crate) faults_are_over: AtomicBool,
    /// Once set, each application exits after its current iteration.
    pub(crate) is_ending: Arc<AtomicBool>,
    /// Whether a clone of the store is running.
    pub(crate) has_clone: AtomicBool,
}

/// Runs the applications of a client.
pub(crate) async fn run(boot: ProcessConfig) {
    let name = format!("client-{}x{}", boot.client, boot.incarnation);
    let connector = SimConnector { network: boot.network.clone(), from: Host::Client(boot.client) };
    let leases = lease_client(&name, boot.nodes, &connector, &boot.clocks, &boot.ids);
    let store = store_client(&connector, &boot.ids);
    let mut rng = boot.rng;
    if boot.client == 1 {
        let admin =
            Admin::new(lease_config(&name, boot.nodes, &connector, &boot.clocks, &boot.ids));
        let (reporter, ending) = (boot.reporter.clone(), boot.progress.is_ending.clone());
        if boot.has_interventions {
            let operator = Intervener {
                admin: admin.clone(),
                leases: leases.clone(),
                store: store.clone(),
                reporter: reporter.clone(),
                raises_floors: boot.raises_floors,
            };
            drop(ProcessRuntime::spawn(operator.run(rng.fork(), boot.progress.clone())));
        }
        drop(ProcessRuntime::spawn(prune(admin, store.clone(), rng.fork(), reporter, ending)));
    }
    let notes = SimClientEnv {
        pid: boot.pid,
        journal: boot.client << 32 | boot.incarnation,
        reporter: boot.reporter,
        rng: Mutex::new(rng.fork()),
        progress: boot.progress.clone(),
    };
    let journal = Journal::new(Arc::new(notes), Arc::new(ProcessRuntime), &name);
    let ending = boot.progress.is_ending.clone();
    for number in 0..=boot.workers {
        let name = format!("{name}n{number}");
        let (leases, stores, journal) = (leases.clone(), vec![store.clone()], journal.clone());
        let workload = boot.workload.clone();
        let worker = Worker::new(workload, name, leases, stores, journal, rng.fork());
        let ending = ending.clone();
        let work = match number < boot.workers {
            true => worker.work(ending).boxed(),
            false => worker.mix_kinds(ending).boxed(),
        };
        drop(ProcessRuntime::spawn(work.map(finish)));
    }
    if boot.client <= 2 {
        let (name, stores) = (format!("{name}o"), vec![store.clone()]);
        let (workload, leases, journal) = (boot.workload.clone(), leases.clone(), journal.clone());
        let worker = Worker::new(workload, name, leases, stores, journal, rng.fork());
        drop(ProcessRuntime::spawn(worker.process_orders(ending.clone()).map(finish)));
    }
    if boot.client == 2 {
        let (name, stores) = (format!("{name}r"), vec![store]);
        let (workload, leases, journal) = (boot.workload.clone(), leases.clone(), journal.clone());
        let worker = Worker::new(workload, name, leases, stores, journal, rng.fork());
        drop(ProcessRuntime::spawn(worker.race_tokens(ending.clone()).map(finish)));
    }
    // Client 1 also watches all events, and client 2 sends unary requests.
    match boot.client {
        1 => drop(ProcessRuntime::spawn(async move {
            finish(clients::watch(&leases, &journal, &ending).await);
        })),
        2 => {
            let channel = |node| {
                let address = format!("http://client-{node}:1");
                connector.connect_lazily(Endpoint::from_shared(address).expect("a valid address"))
            };
            let nodes: Vec<_> = (1..=boot.nodes).map(channel).collect();
            let (ttl, pause) = (boot.workload.ttl.0, boot.workload.pause * 2);
            let prober = Prober::new(nodes, journal, rng.u64(..), ttl, pause);
            drop(ProcessRuntime::spawn(async move { finish(prober.probe(&ending).await) }));
        }
        _ => {}
    }
}

/// Prunes the store at random times, as `leasehold data prune` does.
async fn prune(
    admin: Admin,
    store: StoreClient,
    mut rng: fastrand::Rng,
    reporter: EventSender,
    ending: Arc<AtomicBool>,
) {
    const PREFIXES: [&str; 6] = ["", "raced/", "raced/", "raced/file", "raced/pool", "counter/"];
    while !ending.load(Ordering::Relaxed) {
        process::sleep(Duration::from_millis(rng.u64(..2_000))).await;
        // A failed prune may have raised the floor, or may still raise it.
        if let Ok(pruned) = admin.prune(&store, PREFIXES[rng.usize(..PREFIXES.len())]).await {
            let (deleted, is_held_back) = (pruned.deleted, pruned.oldest_lease.is_some());
            reporter.emit(SimEvent::Pruned { deleted, is_held_back });
        }
    }
}

/// An operator who takes leases away while the faults last.
struct Intervener {
    admin: Admin,
    leases: Client,
    store: StoreClient,
    reporter: EventSender,
    raises_floors: bool,
}

impl Intervener {
    /// Ignores all errors, because a failed call may take effect or not, like a successful one.
    async fn run(self, mut rng: fastrand::Rng, progress: Arc<RunPhase>) {
        loop {
            process::sleep(Duration::from_millis(rng.u64(..2_000))).await;
            let listing = self.leases.list("").await;
            if progress.faults_are_over.load(Ordering::Relaxed) {
                return;
            }
            let Ok(Listing { resources, next_fencing_token: next_token, .. }) = listing else {
                continue;
            };
            let leases = resources.into_iter().filter_map(|resource| resource.lease);
            let leases =
                Vec::from_iter(leases.filter(|it| it.holder.as_str().starts_with("client-")));
            match rng.choice(leases) {
                Some(_) if rng.u8(..6) == 0 && self.raises_floors => {
                    _ = self.raise_floor(next_token).await;
                }
                Some(_) if rng.u8(..10) == 0 => {
                    let rotated = self.admin.rotate_proof_key().await;
                    rotated.into_iter().for_each(|_| self.reporter.emit(SimEvent::ProofKeyRotated));
                }
                Some(ClaimAnswer { resource, state: ClaimState::Held { token }, .. }) => {
                    _ = self.admin.revoke(resource.as_str(), token, "a simulation").await;
                }
                _ => {}
            }
        }
    }

    async fn raise_floor(&self, floor: u64) -> Result<(), Error> {
        let cluster_id = self.leases.cluster_id().await?.to_string();
        self.reporter.emit(SimEvent::RaisingFloor { floor });
        let request =
            &AdoptRequest { cluster_id, first_token: floor, database_id: 0, is_new_cluster: true };
        let adopt = |channel| async move {
            Ok(StoreAdminServiceClient::new(channel).adopt(request.clone()).await.map(drop)?)
        };
        call_store(&self.store, adopt).await
    }
}

/// Panics if an application has received a response that does not match its request.
fn finish(outcome: Outcome<()>) {
    outcome.expect("every response matches its request");
}

/// A client of the simulated lease cluster.
pub(crate) fn lease_client(
    name: &str,
    nodes: u64,
    connector: &SimConnector,
    clocks: &MachineClocks,
    ids: &Arc<dyn Random>,
) -> Client {
    Client::new(lease_config(name, nodes, connector, clocks, ids)).expect("a valid config")
}

pub(crate) fn lease_config(
    name: &str,
    nodes: u64,
    connector: &SimConnector,
    clocks: &MachineClocks,
    ids: &Arc<dyn Random>,
) -> ClientConfig {
    ClientConfig {
        cluster_id: String::new(),
        endpoints: (1..=nodes).map(|node| format!("client-{node}:1")).collect(),
        holder: name.to_owned(),
        request_timeout: Duration::from_secs(20),
        connect_timeout: Duration::from_secs(1),
        clock: Arc::new(clocks.clone()),
        random: ids.clone(),
        connector: Arc::new(connector.clone()),
        runtime: Arc::new(ProcessRuntime),
    }
}

/// A client of the simulated store.
pub(crate) fn store_client(connector: &SimConnector, ids: &Arc<dyn Random>) -> StoreClient {
    store_client_at("store:1", connector, ids)
}

/// A client of the store or of its clone.
pub(crate) fn store_client_at(
    address: &str,
    connector: &SimConnector,
    ids: &Arc<dyn Random>,
) -> StoreClient {
    let config = ClientConfig {
        endpoints: vec![address.to_owned()],
        request_timeout: Duration::from_secs(4),
        random: ids.clone(),
        connector: Arc::new(connector.clone()),
        runtime: Arc::new(ProcessRuntime),
        ..ClientConfig::default()
    };
    // All simulated clients share this process, even those of other simulations.
    without_own_tokens(&StoreClient::with_config(config).expect("a valid config"))
}

/// Forwards a client's history records to the simulator.
#[derive(Debug)]
struct SimClientEnv {
    pid: Pid,
    journal: u64,
    reporter: EventSender,
    rng: Mutex<fastrand::Rng>,
    progress: Arc<RunPhase>,
}

impl ClientEnv for SimClientEnv {
    fn now_ns(&self) -> u64 {
        u64::try_from(true_time().as_nanos()).expect("a simulation is shorter than 584 years")
    }

    fn write(&self, record: &Record) -> io::Result<()> {
        self.reporter.emit(SimEvent::Recorded { journal: self.journal, record: record.clone() });
        Ok(())
    }

    fn granted(&self, lease: &Arc<LeaseGuard>) {
        self.reporter.emit(SimEvent::Leased { lease: Arc::downgrade(lease) });
    }

    fn stop(&self) -> BoxFuture<'_, io::Result<()>> {
        if self.progress.faults_are_over.load(Ordering::Relaxed) {
            return async { Ok(()) }.boxed();
        }
        let ms = self.rng.lock().u64(100..6_000);
        let pid = self.pid;
        process::spawn_in(WORLD, async move {
            process::sleep(Duration::from_millis(ms)).await;
            process::resume(pid);
        });
        process::stop(pid);
        // Yield, so that the pause takes effect.
        async {
            process::sleep(Duration::from_nanos(1)).await;
            Ok(())
        }
        .boxed()
    }
}
