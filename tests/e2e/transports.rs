//! One history over every transport. The simulator's applications run against real processes:
//! sessions and unary calls compete for leases of all kinds, while nodes are killed and replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leasehold_client::internal::Tokio;
use leasehold_client::{Client, ClientConfig, Connector, StoreClient, TcpConnector};
use leasehold_history::record::{EventKind, Record};
use leasehold_history::{History, Recorder, check};
use leasehold_testkit::Outcome;
use leasehold_testkit::clients::{
    Journal, JournalFile, Prober, Worker, WorkloadConfig, counter, read_journal, total, watch,
};
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::harness::{Cluster, Options, TIMEOUT};

const TTL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(20);
const WORKERS: u64 = 2;
const PROBERS: u64 = 8;

/// The running applications. Each has a journal of its own.
struct Workload {
    tasks: JoinSet<Outcome<()>>,
    journals: Vec<std::path::PathBuf>,
    ending: Arc<AtomicBool>,
}

impl Workload {
    fn start(cluster: &Cluster) -> Self {
        let mut workload =
            Self { tasks: JoinSet::new(), journals: Vec::new(), ending: Arc::default() };
        let endpoints = Vec::from_iter(cluster.endpoints().split(',').map(str::to_owned));
        let config = || ClientConfig { endpoints: endpoints.clone(), ..ClientConfig::default() };
        let worker_config = WorkloadConfig {
            counters: 1,
            suffix: String::new(),
            unprotected_one_in: 0,
            ttl: (TTL, 2 * TTL),
            waits: vec![Duration::ZERO, 2 * TTL],
            drops_one_in: 10,
            increments_per_lease: 3,
            stops_one_in: 0,
            pause: 5 * PAUSE,
            never_checks: false,
        };
        for number in 0..2 * WORKERS {
            let (name, random) = (format!("worker-{number}"), fastrand::Rng::with_seed(number));
            let (client, journal) =
                (Client::new(config()).unwrap(), workload.journal(cluster, &name));
            let stores = vec![StoreClient::new(cluster.store_address()).unwrap()];
            let worker = Worker::new(worker_config.clone(), name, client, stores, journal, random);
            match number < WORKERS {
                true => workload.tasks.spawn(worker.work(workload.ending.clone())),
                false => workload.tasks.spawn(worker.mix_kinds(workload.ending.clone())),
            };
        }
        let channel = |address: &String| {
            TcpConnector.connect_lazily(Endpoint::from_shared(format!("http://{address}")).unwrap())
        };
        for number in 0..PROBERS {
            let journal = workload.journal(cluster, &format!("prober-{number}"));
            let prober = Prober::new(endpoints.iter().map(channel), journal, number, TTL, PAUSE);
            let ending = workload.ending.clone();
            workload.tasks.spawn(async move { prober.probe(&ending).await });
        }
        let (client, journal) =
            (Client::new(config()).unwrap(), workload.journal(cluster, "watcher"));
        let ending = workload.ending.clone();
        workload.tasks.spawn(async move { watch(&client, &journal, &ending).await });
        workload
    }

    fn journal(&mut self, cluster: &Cluster, name: &str) -> Journal {
        let path = cluster.directory().join(format!("{name}.jsonl"));
        let file = JournalFile(Recorder::create(&path).unwrap());
        self.journals.push(path);
        Journal::new(Arc::new(file), Arc::new(Tokio), name)
    }

    fn records(&self) -> Vec<Record> {
        self.journals.iter().flat_map(|path| read_journal(path).unwrap()).collect()
    }

    /// Waits until each kind of lease was granted to a waiting claim once more, over each
    /// transport.
    async fn wait_for_every_case(&mut self) {
        let (before, deadline) =
            (count_grants_from_queue(&self.records()), Instant::now() + 2 * TIMEOUT);
        loop {
            if let Some(ended) = self.tasks.try_join_next() {
                panic!("an application has ended: {ended:?}");
            }
            let now = count_grants_from_queue(&self.records());
            if now.as_flattened().iter().zip(before.as_flattened()).all(|(now, then)| now > then) {
                return;
            }
            assert!(Instant::now() < deadline, "too few grants: {now:?} after {before:?}");
            tokio::time::sleep(25 * PAUSE).await;
        }
    }
}

/// Counts the grants after a wait: for unary calls and for sessions, those of exclusive leases,
/// shared ones and slots.
fn count_grants_from_queue(records: &[Record]) -> [[u32; 3]; 2] {
    let queued = records.iter().filter_map(|record| match record {
        Record::Event(event) if event.event == EventKind::Queued => Some(&event.request_id),
        _ => None,
    });
    let queued: std::collections::HashSet<_> = queued.collect();
    let mut counts = [[0; 3]; 2];
    for record in records {
        if let Record::Acquire(call) = record
            && call.outcome.ok().is_some()
            && queued.contains(&call.request_id)
        {
            let kind = if call.terms.slots.is_some() { 2 } else { usize::from(call.terms.shared) };
            counts[usize::from(call.retried)][kind] += 1;
        }
    }
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_and_unary_calls_stay_correct_while_nodes_are_replaced() {
    // Snapshots are frequent, so that new and restarted nodes get their state from one.
    let node_config = "[snapshots]\nentries = 100\nkeep_entries = 10\n".to_owned();
    let mut cluster = Cluster::start_with(3, Options { node_config, ..Options::default() }).await;
    let mut workload = Workload::start(&cluster);
    workload.wait_for_every_case().await;

    let leader = cluster.wait_for_leader().await;
    cluster.start_wiped(leader);
    let (name, address) = (cluster.nodes[leader].name.clone(), cluster.address(leader).to_owned());
    let replace = ["cluster", "replace", &name, &address, "--timeout", "60s"];
    let replaced = cluster.cli(&replace).await;
    assert!(replaced.status.success(), "{replaced:?}");

    // Every majority now needs the new member.
    (0..3).for_each(|node| cluster.kill(node));
    cluster.kill_store();
    cluster.start_node(leader);
    cluster.start_node((leader + 1) % 3);
    cluster.start_store();
    workload.wait_for_every_case().await;

    workload.ending.store(true, Ordering::Relaxed);
    while let Some(ended) = workload.tasks.join_next().await {
        ended.unwrap().unwrap();
    }
    let store = StoreClient::new(cluster.store_address()).unwrap();
    let mut records = workload.records();
    records.push(Record::Total(total(&store, &counter(0)).await.unwrap()));
    let report = check(&History::from_records(records));
    assert!(report.is_clean(), "{report}");
    assert!(report.counts.increments > 0 && report.counts.expiries > 0, "{report}");
}
