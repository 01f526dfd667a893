//! Load tests with many leases, waiting claims, calls, writes and events, and almost no faults. The
//! load exceeds every message, batch and queue limit.
//!
//! Most leases last for an hour. So if the production code fails to send a message, no renewal
//! masks the bug, and a latency check fails.

mod burst;
mod churn;
mod states;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use leasehold_api::duration_from_std;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_client::internal::{Channel, Random};
use leasehold_client::{Client, Error, LeaseGuard, StoreClient, Watch, WatchEvent};
use leasehold_core::Settings;
use leasehold_fake_disk::FakeDisk;
use leasehold_net::Connector;
use leasehold_raft::{AsyncRuntime, SnapshotPolicy, Timing};
use leasehold_server::NodeLimits;
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::FencingToken;
use tokio::sync::oneshot;
use tonic::transport::Endpoint;

use super::calls::SimConnector;
use super::client::{lease_client, lease_config, store_client};
use super::event::EventSender;
use super::fault_free::{FaultFreeCluster, clocks};
use super::network::{Host, Network, NetworkConditions};
use super::process::{self, ProcessRuntime, true_time};
use super::random::{self, SeededRandom};
use super::{panics, store};
use crate::HEAP;
use leasehold_history::record::EventKind;
use leasehold_testkit::clients::kind_and_token;

const NODES: u64 = 3;
/// Number of client addresses.
const CLIENTS: u64 = 6;
const SYNC: Duration = Duration::from_millis(1);
/// The latency bound of a step: a few round trips. It is shorter than the client's retry timeout,
/// so a lost response fails the test.
const LATENCY_MAX: Duration = Duration::from_millis(190);
/// The ttl and wait limit of claims that must never time out.
const LONG: Duration = Duration::from_secs(3_600);
/// The ttl of claims that must be renewed.
const SHORT: Duration = Duration::from_secs(30);
/// A timeout that no correct step reaches.
const TIMEOUT: Duration = Duration::from_secs(65);
/// After this time, the cluster has forgotten all ended claims.
const RETENTION: Duration = Duration::from_secs(130);

/// A failed check.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CheckError(String);

type Outcome<T> = Result<T, CheckError>;

/// Holds `size` leases concurrently, in two rounds. The limits leave room for only one round, so a
/// leak in the first round fails the second.
///
/// # Errors
/// Returns the first failed check.
pub fn burst(size: usize) -> Result<(), CheckError> {
    let limits = NodeLimits {
        // Each call is made twice, and one client address may use half of the limit.
        waiting_calls_max: 4 * size,
        // One client address may have half of the watches and sessions. Each client has one
        // session, and a second one while it moves to another node.
        watches_max: 4,
        sessions_max: 4,
        // The events of one round.
        events_retained_max: 11 * size + 2 * burst::STREAMS + 20,
        ..NodeLimits::default()
    };
    // One client address may use half of the store's queue.
    let writes_max = 2 * size + 2 * burst::STREAMS;
    run_scenario(size, limits, Settings::default(), writes_max, |scenario| scenario.burst().boxed())
}

/// Acquires and releases `size` leases in many rounds. Callers disconnect at arbitrary points, and
/// one client exceeds its request limit. Clients, nodes and store must not leak memory.
///
/// # Errors
/// Returns the first failed check.
pub fn churn(size: usize) -> Result<(), CheckError> {
    let limits = NodeLimits {
        queue_commands_max: 4 * size,
        events_retained_max: 20 * size,
        // Small enough that the lease history fills up before the first memory measurement.
        history_records_max: 20 * size,
        ..NodeLimits::default()
    };
    // Remember ended request ids only briefly. A hash table with many removals doubles its capacity
    // once, at a random time. With a minute's worth of ids, that adds 480 kB on each node and looks
    // like a leak.
    let settings = Settings { request_id_retention_ms: 1_000, ..Settings::default() };
    run_scenario(size, limits, settings, 10 * size, |scenario| scenario.churn().boxed())
}

/// Starts a cluster, a store and the clients.
fn run_scenario(
    size: usize,
    limits: NodeLimits,
    settings: Settings,
    writes_max: usize,
    run_scenario: impl FnOnce(Scenario) -> BoxFuture<'static, Outcome<()>> + Send + 'static,
) -> Outcome<()> {
    process::reset(0);
    process::enable_cpu_contention();
    panics::install_hook();
    SimRuntime::with_seed(0).block_on(async move {
        let network = Network::new(0, NetworkConditions::ideal());
        let (reporter, mut seen) = EventSender::new();
        let nodes = states::Nodes::default();
        let listener = nodes.clone();
        process::spawn_in(process::WORLD, async move {
            while let Some((_, seen)) = seen.recv().await {
                listener.observe(seen);
            }
        });
        let cluster = FaultFreeCluster {
            nodes: NODES,
            timing: Timing::default(),
            sync: SYNC,
            limits,
            settings,
            snapshots: SnapshotPolicy {
                entries: 100,
                keep_entries: 10,
                ..SnapshotPolicy::default()
            },
            network: network.clone(),
            reporter: reporter.clone(),
        };
        let disks = Disks { nodes: cluster.start(), store: store::StoreFile::new(false) };
        let pid = process::new_process();
        let connector = SimConnector { network: network.clone(), from: Host::Store };
        let random: Arc<dyn Random> = Arc::new(SeededRandom::new(random::stream(0, "store")));
        process::spawn_in(
            pid,
            store::run(store::ProcessConfig {
                pid,
                host: Host::Store,
                file: disks.store.clone(),
                cluster: lease_config("store", NODES, &connector, &clocks(), &random),
                network: network.clone(),
                reporter,
                commit: SYNC,
                queue_max: writes_max,
                mutation: None,
                memory: Arc::default(),
                first_binding: Some((nodes.cluster_id(), FencingToken::new(1).expect("not 0"))),
            }),
        );
        let (sender, outcome) = oneshot::channel();
        let scenario = Scenario::new(size, &network, nodes, disks);
        process::spawn_in(process::new_process(), async move {
            // The receiver is gone if the run has ended.
            drop(sender.send(run_scenario(scenario).await));
        });
        let outcome =
            outcome.await.unwrap_or_else(|_| Err(CheckError("the clients panicked".to_owned())));
        network.shut_down();
        match panics::first() {
            Some(panic) => Err(CheckError(panic.what)),
            None => outcome,
        }
    })
}

/// The disks of the nodes and of the store. They are in memory.
struct Disks {
    nodes: Vec<FakeDisk>,
    store: store::StoreFile,
}

impl Disks {
    /// The memory in use, apart from these disks.
    fn memory_excluding_disks(&self) -> usize {
        let nodes: usize = self.nodes.iter().map(FakeDisk::memory).sum();
        HEAP.allocated().saturating_sub(nodes + self.store.memory())
    }
}

/// The cluster and the clients of a load test.
struct Scenario {
    names: Vec<String>,
    network: Network,
    nodes: states::Nodes,
    disks: Disks,
    first: Client,
    successor: Client,
    watcher: Client,
    /// Plain gRPC clients of one node, each with its own address.
    callers: [LeaseServiceClient<Channel>; 3],
    store: StoreClient,
    /// Opens streams to the store.
    streams: StoreServiceClient<Channel>,
}

impl Scenario {
    fn new(size: usize, network: &Network, nodes: states::Nodes, disks: Disks) -> Self {
        let connector = |id| SimConnector { network: network.clone(), from: Host::Client(id) };
        let ids =
            |id| -> Arc<dyn Random> { Arc::new(SeededRandom::new(random::stream(id, "ids"))) };
        let client =
            |id| lease_client(&format!("client-{id}"), NODES, &connector(id), &clocks(), &ids(id));
        Self {
            names: (0..size).map(|number| format!("load/{number}")).collect(),
            network: network.clone(),
            nodes,
            disks,
            first: client(1),
            successor: client(2),
            watcher: client(3),
            callers: [4, 5, 6].map(|id| lease_service(&connector(id), 2)),
            store: store_client(&connector(1), &ids(5)),
            streams: StoreServiceClient::new(
                connector(5).connect_lazily(Endpoint::from_static("http://store:1")),
            ),
        }
    }

    /// Creates a plain gRPC client for one node.
    fn node(&self, node: u64) -> LeaseServiceClient<Channel> {
        lease_service(&SimConnector { network: self.network.clone(), from: Host::Client(6) }, node)
    }

    /// Waits until the cluster grants leases.
    async fn begin(&self) -> Outcome<()> {
        self.first.acquire("start").wait(LONG).await.map(drop).map_err(failed_at("the first lease"))
    }

    async fn write(&self, lease: &LeaseGuard) -> Result<(), Error> {
        let fenced = self.store.fenced(lease);
        // One write that is cancelled immediately, and then two concurrent writes.
        drop(fenced.append("log", "z").now_or_never());
        let (one, two) = tokio::join!(fenced.append("log", "x"), fenced.put("last", "y"));
        one.and(two).map(drop)
    }
}

fn lease_service(connector: &SimConnector, node: u64) -> LeaseServiceClient<Channel> {
    let address = format!("http://client-{node}:1");
    let endpoint = Endpoint::from_shared(address).expect("a valid address");
    LeaseServiceClient::new(connector.connect_lazily(endpoint))
}

/// An acquire request for a plain gRPC caller.
fn request(name: &str, ttl: Duration) -> pb::AcquireRequest {
    pb::AcquireRequest {
        resource: name.to_owned(),
        holder: "caller".to_owned(),
        request_id: name.bytes().chain([b'.'; 16]).take(16).collect::<Vec<_>>().into(),
        ttl: Some(duration_from_std(ttl)),
        wait: Some(duration_from_std(LONG)),
        ..Default::default()
    }
}

/// Starts tasks whose results are awaited later.
fn start<F>(tasks: impl Iterator<Item = F>) -> Vec<BoxFuture<'static, F::Output>>
where
    F: Future<Output: Send> + Send + 'static,
{
    let tasks = tasks.map(ProcessRuntime::spawn);
    tasks.map(|task| async { task.await.expect("the task does not panic") }.boxed()).collect()
}

/// All results, or the first error.
async fn all<T, E>(
    futures: impl IntoIterator<Item = impl IntoFuture<Output = Result<T, E>>>,
) -> Result<Vec<T>, E> {
    join_all(futures.into_iter().map(IntoFuture::into_future)).await.into_iter().collect()
}

/// Fails if the future takes longer than a few round trips.
async fn expect_fast<T: Send, E: fmt::Display + Send>(
    what: &str,
    future: impl Future<Output = Result<T, E>> + Send,
) -> Outcome<T> {
    let began = true_time();
    let outcome = ProcessRuntime::timeout(TIMEOUT, future).await;
    let took = true_time() - began;
    match outcome {
        Ok(result) if took <= LATENCY_MAX => result.map_err(failed_at(what)),
        _ => Err(CheckError(format!("{what}: took {took:?}, the limit is {LATENCY_MAX:?}"))),
    }
}

fn failed_at<E: fmt::Display>(what: &str) -> impl Fn(E) -> CheckError + use<'_, E> {
    move |error| CheckError(format!("{what}: {error}"))
}

/// Reads watch events until the given number of events of one kind has arrived.
async fn read(
    watch: &mut Watch,
    events: &mut Vec<WatchEvent>,
    kind: EventKind,
    count: usize,
) -> Outcome<()> {
    let mut seen = events.iter().filter(|event| kind_of(event) == kind).count();
    while seen < count {
        let next = async { watch.next().await.unwrap_or_else(|| unreachable!("after an error")) };
        let event = expect_fast(&format!("event {} of {count} {kind:?}", seen + 1), next).await?;
        seen += usize::from(kind_of(&event) == kind);
        events.push(event);
    }
    Ok(())
}

fn kind_of(event: &WatchEvent) -> EventKind {
    kind_and_token(&event.kind).0
}
