//! Crowds of leases, waiting claims, calls, writes and events on a network that is almost without
//! faults. They exceed every limit of a message, a batch or a queue.
//!
//! Most leases last for an hour. So a message that the shipped code forgets to send is not replaced
//! by a later one, and its receiver waits too long.

mod all_at_once;
mod one_after_another;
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
use tokio::sync::oneshot;
use tonic::transport::Endpoint;

use super::calls::Dialler;
use super::calm::{Calm, clocks};
use super::client::{lease_client, store_client};
use super::network::{Network, Place, Weather};
use super::process::{self, SimProcesses, true_time};
use super::random::{self, SeededRandom};
use super::seen::Reporter;
use super::{panics, store};
use crate::HEAP;
use leasehold_history::record::EventKind;
use leasehold_testkit::clients::kind_and_token;

const NODES: u64 = 3;
/// Number of client addresses.
const CLIENTS: u64 = 6;
const SYNC: Duration = Duration::from_millis(1);
/// Time for a few round trips. It is shorter than the timeout after which a client repeats a
/// request, so a step with a lost answer takes too long.
const SOON: Duration = Duration::from_millis(190);
/// The ttl and the wait limit of claims that nothing but a message may end.
const LONG: Duration = Duration::from_secs(3_600);
/// The ttl of claims that must be renewed.
const SHORT: Duration = Duration::from_secs(30);
/// Longer than everything takes together.
const VERY_LATE: Duration = Duration::from_secs(65);
/// After this time, the cluster remembers nothing of claims that have ended.
const FORGOTTEN: Duration = Duration::from_secs(130);

/// What must be true, and was not.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Wrong(String);

type Outcome<T> = Result<T, Wrong>;

/// Uses `size` leases at one time, in two rounds. The limits allow only one round, so the second
/// one fails if the first one has left something behind.
///
/// # Errors
/// The first thing that was wrong.
pub fn all_at_once(size: usize) -> Result<(), Wrong> {
    let limits = NodeLimits {
        // Each call is made twice, and their address may have half of the limit.
        waiting_calls_max: 4 * size,
        // One client address may have half of the watches and sessions. Each client has one, and
        // one more while it moves to another node.
        watches_max: 4,
        sessions_max: 4,
        // The events of one round.
        events_retained_max: 9 * size + 20,
        ..NodeLimits::default()
    };
    // One client address may have half of it.
    let writes_max = 2 * size + 2 * all_at_once::STREAMS;
    play(size, limits, Settings::default(), writes_max, |scene| scene.all_at_once().boxed())
}

/// Uses `size` leases at one time, again and again. Callers leave at all moments, and one client
/// sends more requests than it may. Clients, nodes and store must give back all memory.
///
/// # Errors
/// The first thing that was wrong.
pub fn one_after_another(size: usize) -> Result<(), Wrong> {
    let limits = NodeLimits {
        queue_commands_max: 4 * size,
        events_retained_max: 20 * size,
        // The history is full before the first measurement.
        history_records_max: 20 * size,
        ..NodeLimits::default()
    };
    // A hash table with many removals doubles once, at a time that depends on its random seed. For
    // the request ids of a minute, that adds 480 kB on each node and looks like a leak.
    let settings = Settings { ended_memory_ms: 1_000, ..Settings::default() };
    play(size, limits, settings, 10 * size, |scene| scene.one_after_another().boxed())
}

/// Starts a cluster, a store and the clients.
fn play(
    size: usize,
    limits: NodeLimits,
    settings: Settings,
    writes_max: usize,
    play: impl FnOnce(Scene) -> BoxFuture<'static, Outcome<()>> + Send + 'static,
) -> Outcome<()> {
    process::reset(0);
    process::keep_processors_busy();
    panics::watch();
    SimRuntime::with_seed(0).block_on(async move {
        let network = Network::new(0, Weather::calm());
        let (reporter, mut seen) = Reporter::new();
        let nodes = states::Nodes::default();
        let listener = nodes.clone();
        process::spawn_in(process::WORLD, async move {
            while let Some((_, seen)) = seen.recv().await {
                listener.see(seen);
            }
        });
        let cluster = Calm {
            nodes: NODES,
            timing: Timing::default(),
            sync: SYNC,
            limits,
            settings,
            snapshots: SnapshotPolicy { entries: 100, keep: 10, ..SnapshotPolicy::default() },
            network: network.clone(),
            reporter: reporter.clone(),
        };
        let disks = Disks { nodes: cluster.start(), store: store::StoreFile::new(false) };
        let pid = process::new_process();
        process::spawn_in(
            pid,
            store::run(store::Boot {
                pid,
                file: disks.store.clone(),
                network: network.clone(),
                reporter,
                commit: SYNC,
                queue_max: writes_max,
                mutation: None,
                memory: Arc::default(),
                cluster_id: nodes.cluster_id(),
            }),
        );
        let (sender, outcome) = oneshot::channel();
        let scene = Scene::new(size, &network, nodes, disks);
        process::spawn_in(process::new_process(), async move {
            // Nobody listens if the run has ended.
            drop(sender.send(play(scene).await));
        });
        let outcome =
            outcome.await.unwrap_or_else(|_| Err(Wrong("the clients panicked".to_owned())));
        network.forget_everybody();
        match panics::noticed() {
            Some(panic) => Err(Wrong(panic.what)),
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
    fn memory_beside(&self) -> usize {
        let nodes: usize = self.nodes.iter().map(FakeDisk::memory).sum();
        HEAP.allocated().saturating_sub(nodes + self.store.memory())
    }
}

/// The clients.
struct Scene {
    names: Vec<String>,
    network: Network,
    nodes: states::Nodes,
    disks: Disks,
    first: Client,
    heir: Client,
    watcher: Client,
    /// Send single requests to one node, from different addresses.
    callers: [LeaseServiceClient<Channel>; 3],
    store: StoreClient,
    /// Opens streams to the store.
    streams: StoreServiceClient<Channel>,
}

impl Scene {
    fn new(size: usize, network: &Network, nodes: states::Nodes, disks: Disks) -> Self {
        let dialler = |id| Dialler { network: network.clone(), from: Place::Client(id) };
        let ids =
            |id| -> Arc<dyn Random> { Arc::new(SeededRandom::new(random::stream(id, "ids"))) };
        let client =
            |id| lease_client(&format!("client-{id}"), NODES, &dialler(id), &clocks(), &ids(id));
        Self {
            names: (0..size).map(|number| format!("crowd/{number}")).collect(),
            network: network.clone(),
            nodes,
            disks,
            first: client(1),
            heir: client(2),
            watcher: client(3),
            callers: [4, 5, 6].map(|id| lease_service(&dialler(id), 2)),
            store: store_client(&dialler(1), &ids(5)),
            streams: StoreServiceClient::new(
                dialler(5).connect_lazily(Endpoint::from_static("http://store:1")),
            ),
        }
    }

    /// A caller of one node.
    fn node(&self, node: u64) -> LeaseServiceClient<Channel> {
        lease_service(&Dialler { network: self.network.clone(), from: Place::Client(6) }, node)
    }

    /// Until there is a leader.
    async fn begin(&self) -> Outcome<()> {
        self.first.acquire("start").wait(LONG).await.map(drop).map_err(wrong("the first lease"))
    }

    async fn write(&self, lease: &LeaseGuard) -> Result<(), Error> {
        let fenced = self.store.fenced(lease);
        // A write whose caller leaves at once, and then two at the same time.
        drop(fenced.append("log", "z").now_or_never());
        let (one, two) = tokio::join!(fenced.append("log", "x"), fenced.put("last", "y"));
        one.and(two).map(drop)
    }
}

fn lease_service(dialler: &Dialler, node: u64) -> LeaseServiceClient<Channel> {
    let address = format!("http://client-{node}:1");
    let endpoint = Endpoint::from_shared(address).expect("a valid address");
    LeaseServiceClient::new(dialler.connect_lazily(endpoint))
}

/// A request from a caller that has no client library.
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
    let tasks = tasks.map(SimProcesses::spawn);
    tasks.map(|task| async { task.await.expect("the task does not panic") }.boxed()).collect()
}

/// All results, or the first error.
async fn all<T, E>(
    futures: impl IntoIterator<Item = impl IntoFuture<Output = Result<T, E>>>,
) -> Result<Vec<T>, E> {
    join_all(futures.into_iter().map(IntoFuture::into_future)).await.into_iter().collect()
}

/// Fails if the future takes longer than a few round trips.
async fn soon<T: Send, E: fmt::Display + Send>(
    what: &str,
    future: impl Future<Output = Result<T, E>> + Send,
) -> Outcome<T> {
    let began = true_time();
    let outcome = SimProcesses::timeout(VERY_LATE, future).await;
    let took = true_time() - began;
    match outcome {
        Ok(result) if took <= SOON => result.map_err(wrong(what)),
        _ => Err(Wrong(format!("{what}: not within {SOON:?}, but after {took:?}"))),
    }
}

fn wrong<E: fmt::Display>(what: &str) -> impl Fn(E) -> Wrong + use<'_, E> {
    move |error| Wrong(format!("{what}: {error}"))
}

/// Reads events until there are this many of a kind.
async fn read(
    watch: &mut Watch,
    events: &mut Vec<WatchEvent>,
    kind: EventKind,
    count: usize,
) -> Outcome<()> {
    let mut seen = events.iter().filter(|event| kind_of(event) == kind).count();
    while seen < count {
        let next = async { watch.next().await.unwrap_or_else(|| unreachable!("after an error")) };
        let event = soon(&format!("event {} of {count} {kind:?}", seen + 1), next).await?;
        seen += usize::from(kind_of(&event) == kind);
        events.push(event);
    }
    Ok(())
}

fn kind_of(event: &WatchEvent) -> EventKind {
    kind_and_token(&event.kind).0
}
