//! A client's process: the shipped client library, and applications that use it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_admin::Admin;
use leasehold_client::internal::Random;
use leasehold_client::{Client, ClientConfig, Connector, LeaseGuard, StoreClient, StoreConfig};
use leasehold_raft::AsyncRuntime;
use parking_lot::Mutex;
use tonic::transport::Endpoint;

use super::calls::Dialler;
use super::clocks::MachineClocks;
use super::network::{Network, Place};
use super::process::{self, Pid, SimProcesses, WORLD, true_time};
use super::seen::{Reporter, Seen};
use leasehold_history::record::Record;
use leasehold_testkit::clients::{self, Habits, Journal, Notes, Outcome, Prober, Worker};

/// What a client's process is started with.
pub(crate) struct Boot {
    pub(crate) pid: Pid,
    pub(crate) client: u64,
    /// Number of times that this client was started.
    pub(crate) life: u64,
    pub(crate) nodes: u64,
    pub(crate) clocks: MachineClocks,
    pub(crate) network: Network,
    pub(crate) reporter: Reporter,
    pub(crate) ids: Arc<dyn Random>,
    pub(crate) chance: fastrand::Rng,
    pub(crate) habits: Habits,
    pub(crate) workers: u64,
    pub(crate) progress: Arc<Progress>,
}

/// The progress of a run. The world sets it, and the applications read it.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// From now on, neither the world nor an application causes a fault.
    pub(crate) faults_are_over: AtomicBool,
    /// Each application ends after its current turn.
    pub(crate) is_ending: Arc<AtomicBool>,
}

/// Runs the applications of a client.
pub(crate) async fn run(boot: Boot) {
    let name = format!("client-{}x{}", boot.client, boot.life);
    let dialler = Dialler { network: boot.network.clone(), from: Place::Client(boot.client) };
    let leases = lease_client(&name, boot.nodes, &dialler, &boot.clocks, &boot.ids);
    let store = store_client(&dialler, &boot.ids);
    let mut chance = boot.chance;
    if boot.client == 1 {
        let admin = Admin::new(lease_config(&name, boot.nodes, &dialler, &boot.clocks, &boot.ids));
        let (reporter, ending) = (boot.reporter.clone(), boot.progress.is_ending.clone());
        drop(SimProcesses::spawn(prune(admin, store.clone(), chance.fork(), reporter, ending)));
    }
    let notes = SimNotes {
        pid: boot.pid,
        journal: boot.client << 32 | boot.life,
        reporter: boot.reporter,
        chance: Mutex::new(chance.fork()),
        progress: boot.progress.clone(),
    };
    let journal = Journal::new(Arc::new(notes), Arc::new(SimProcesses), &name);
    let ending = boot.progress.is_ending.clone();
    for number in 0..=boot.workers {
        let name = format!("{name}n{number}");
        let (leases, stores, journal) = (leases.clone(), vec![store.clone()], journal.clone());
        let habits = boot.habits.clone();
        let worker = Worker::new(habits, name, leases, stores, journal, chance.fork());
        let ending = ending.clone();
        let work = match number < boot.workers {
            true => worker.work(ending).boxed(),
            false => worker.mix_kinds(ending).boxed(),
        };
        drop(SimProcesses::spawn(work.map(finish)));
    }
    if boot.client <= 2 {
        let (name, stores) = (format!("{name}o"), vec![store.clone()]);
        let (habits, leases, journal) = (boot.habits.clone(), leases.clone(), journal.clone());
        let worker = Worker::new(habits, name, leases, stores, journal, chance.fork());
        drop(SimProcesses::spawn(worker.process_orders(ending.clone()).map(finish)));
    }
    if boot.client == 2 {
        let (name, stores) = (format!("{name}r"), vec![store]);
        let (habits, leases, journal) = (boot.habits.clone(), leases.clone(), journal.clone());
        let worker = Worker::new(habits, name, leases, stores, journal, chance.fork());
        drop(SimProcesses::spawn(worker.race_tokens(ending.clone()).map(finish)));
    }
    // One client also watches all events, and another one sends single requests.
    match boot.client {
        1 => drop(SimProcesses::spawn(async move {
            finish(clients::watch(&leases, &journal, &ending).await);
        })),
        2 => {
            let channel = |node| {
                let address = format!("http://client-{node}:1");
                dialler.connect_lazily(Endpoint::from_shared(address).expect("a valid address"))
            };
            let nodes: Vec<_> = (1..=boot.nodes).map(channel).collect();
            let (ttl, pause) = (boot.habits.ttl.0, boot.habits.pause * 2);
            let prober = Prober::new(nodes, journal, chance.u64(..), ttl, pause);
            drop(SimProcesses::spawn(async move { finish(prober.probe(&ending).await) }));
        }
        _ => {}
    }
}

/// Prunes the store at random times, as `leasehold data prune` does.
async fn prune(
    admin: Admin,
    store: StoreClient,
    mut chance: fastrand::Rng,
    reporter: Reporter,
    ending: Arc<AtomicBool>,
) {
    const PREFIXES: [&str; 6] = ["", "raced/", "raced/", "raced/file", "raced/pool", "counter/"];
    while !ending.load(Ordering::Relaxed) {
        process::sleep(Duration::from_millis(chance.u64(..2_000))).await;
        // A prune that fails may have raised its floor, or may still do so.
        if let Ok(pruned) = admin.prune(&store, PREFIXES[chance.usize(..PREFIXES.len())]).await {
            let (deleted, is_held_back) = (pruned.deleted, pruned.oldest_lease.is_some());
            reporter.say(Seen::Pruned { deleted, is_held_back });
        }
    }
}

/// Panics if an application has got an answer that does not fit its request.
fn finish(outcome: Outcome<()>) {
    outcome.expect("every answer fits its request");
}

/// A client of the simulated lease cluster.
pub(crate) fn lease_client(
    name: &str,
    nodes: u64,
    dialler: &Dialler,
    clocks: &MachineClocks,
    ids: &Arc<dyn Random>,
) -> Client {
    Client::new(lease_config(name, nodes, dialler, clocks, ids)).expect("a valid config")
}

fn lease_config(
    name: &str,
    nodes: u64,
    dialler: &Dialler,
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
        connector: Arc::new(dialler.clone()),
        runtime: Arc::new(SimProcesses),
    }
}

/// A client of the simulated store.
pub(crate) fn store_client(dialler: &Dialler, ids: &Arc<dyn Random>) -> StoreClient {
    let config = StoreConfig {
        endpoints: vec!["store:1".to_owned()],
        request_timeout: Duration::from_secs(4),
        random: ids.clone(),
        connector: Arc::new(dialler.clone()),
        runtime: Arc::new(SimProcesses),
        ..StoreConfig::default()
    };
    StoreClient::with(config).expect("a valid config")
}

/// Reports what a client records to the world.
#[derive(Debug)]
struct SimNotes {
    pid: Pid,
    journal: u64,
    reporter: Reporter,
    chance: Mutex<fastrand::Rng>,
    progress: Arc<Progress>,
}

impl Notes for SimNotes {
    fn now_ns(&self) -> u64 {
        u64::try_from(true_time().as_nanos()).expect("a simulation is shorter than 584 years")
    }

    fn write(&self, record: &Record) -> io::Result<()> {
        self.reporter.say(Seen::Recorded { journal: self.journal, record: record.clone() });
        Ok(())
    }

    fn granted(&self, lease: &Arc<LeaseGuard>) {
        self.reporter.say(Seen::Leased { lease: Arc::downgrade(lease) });
    }

    fn stop(&self) -> BoxFuture<'_, io::Result<()>> {
        if self.progress.faults_are_over.load(Ordering::Relaxed) {
            return async { Ok(()) }.boxed();
        }
        let ms = self.chance.lock().u64(100..6_000);
        let pid = self.pid;
        process::spawn_in(WORLD, async move {
            process::sleep(Duration::from_millis(ms)).await;
            process::go_on(pid);
        });
        process::stop(pid);
        // The process stops when this task waits.
        async {
            process::sleep(Duration::from_nanos(1)).await;
            Ok(())
        }
        .boxed()
    }
}
