//! Assembles a node: consensus, the two ports, and the background tasks.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_disk::{Disk, Identity};
use leasehold_host::{
    DaemonKind, Incoming, Monitor, Port, PortOptions, Protection, Routes, TaskFailure,
    common_services, max_connections_for_file_limit, supervise,
};
use leasehold_limits::table::{CONNECTIONS, MESSAGE_BYTES, STREAMS_PER_CONNECTION};
use leasehold_raft::watch_channel;
use leasehold_raft::{Change, Limits, Node, NodeConfig, StartError, grpc};
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic_health::server::{HealthReporter, health_reporter};

use crate::admission::Admission;
use crate::client_threads::ClientThreads;
use crate::config::Config;
use crate::disconnects::Disconnects;
use crate::error::ServeError;
use crate::grpc::with_services;
use crate::history::History;
use crate::hub::{Hub, Replay};
use crate::leadership::{self, Cluster};
use crate::machine::{Listeners, Machine};
use crate::metrics::Recorder;
use crate::pipeline::Pipeline;
use crate::proofs::Prover;
use crate::waiting::WaitingRoom;

/// Maximum number of connections from other members. Each of up to 9 members needs three. One
/// address gets at most half of the maximum, which is enough even if all members share an address.
const PEER_CONNECTIONS_MAX: usize = 96;
/// Maximum number of calls on one connection from a member, which needs one stream and a few unary
/// calls.
const PEER_STREAMS_MAX: usize = 256;

/// A node that serves its two ports.
pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) clients: Port,
    pub(crate) peers: Port,
    pub(crate) tasks: JoinSet<TaskFailure>,
    /// Signals the shutdown. It is a drop guard, so that dropping the node also ends the streams of
    /// clients.
    pub(crate) stopping: DropGuard,
    pub(crate) monitor: Arc<Monitor>,
    /// The history, and the disk and the incarnation with which it is saved.
    pub(crate) history: (Arc<History>, Arc<dyn Disk>, u64),
}

pub(crate) async fn start(
    config: &Config,
    machine: Machine,
    listeners: Listeners,
    threads: &ClientThreads,
    monitor: Arc<Monitor>,
) -> Result<RunningNode, ServeError> {
    let connections_max = client_connections_max(config)?;
    let accepts_plain_text =
        config.tls.is_open(config.client_listen) || config.peer_tls.is_open(config.peer_listen);
    let protection =
        Protection::load(config.access.as_deref(), Some(&config.data_dir), accepts_plain_text)?;
    let options = PortOptions {
        connections_max,
        streams_per_connection_max: STREAMS_PER_CONNECTION.value,
        keepalive: config.timing.client_keepalive,
        keepalive_timeout: config.timing.client_keepalive,
        message_bytes_max: MESSAGE_BYTES,
        members_only: false,
        access: Some(protection.clone()),
    };
    let (feed, changes) = broadcast::channel(Limits::from(&config.limits).feed_lag_max);
    let client_host = Some(config.advertise_client_address.host());
    monitor.watch_port(&listeners.client, Some(CONNECTIONS.with(connections_max)), client_host);
    monitor.watch_port(&listeners.peer, None, Some(config.advertise_peer_address.host()));
    let disk = machine.disk.clone();
    let (starting, incarnation) = start_node(config, machine, feed)?;
    let history = Arc::new(History::new(monitor.clone(), config.limits.history_records_max));
    if let Err(error) = history.load(&*disk, incarnation) {
        tracing::warn!(error, "the saved history cannot be read, so this node begins a new one");
    }
    let mut replay = replay(changes, config, history.clone());
    let node = replay.follow(starting).await.map_err(ServeError::Start)?;
    let peers = serve_peers(&node, config, listeners.peer);

    let stopping = CancellationToken::new();
    let (health, routes) = common_services();
    let observability =
        Observability { monitor: monitor.clone(), history: history.clone(), health };
    let (pipeline, background) =
        pipeline(&node, incarnation, replay, config, &stopping, protection, observability);
    let mut tasks = JoinSet::new();
    tasks.spawn(supervise("ticks", monitor.watch_thread("consensus")));
    tasks.spawn_on(supervise("ticks", monitor.watch_thread("clients")), &threads.runtime);
    let warning = config.written_settings.clone().warn_of_differences(node.clone());
    tasks.spawn(warning.then(|()| std::future::pending()));
    let [hub, relay, others @ ..] = background.map(|(name, task)| supervise(name, task));
    // These two tasks run on the client thread, where waking client tasks is cheap. The other tasks
    // must keep running during a flood of client messages.
    tasks.spawn_on(hub, &threads.runtime);
    tasks.spawn_on(relay, &threads.runtime);
    others.into_iter().for_each(|task| drop(tasks.spawn(task)));
    let _entered = threads.runtime.enter();
    let clients = Port::open("clients", with_services(routes, pipeline), listeners.client, options);
    tracing::info!(
        name = %config.name,
        node_id = %node.own().node_id(),
        incarnation,
        client = %config.client_listen,
        peer = %config.peer_listen,
        "listening"
    );
    Ok(RunningNode {
        node,
        clients,
        peers,
        tasks,
        stopping: stopping.drop_guard(),
        monitor,
        history: (history, disk, incarnation),
    })
}

/// Persists the new incarnation. Returns a future that starts the consensus node, and its
/// incarnation.
pub(crate) fn start_node(
    config: &Config,
    machine: Machine,
    feed: broadcast::Sender<Change>,
) -> Result<(BoxFuture<'static, Result<Node, StartError>>, u64), ServeError> {
    let Machine { disk, fresh_disk, boot, clock, connector, runtime, execution } = machine;
    let identity = Identity::claim(&*disk, fresh_disk, boot)
        .map_err(|source| ServeError::Identity { path: config.data_dir.clone(), source })?;
    let incarnation = identity.start.incarnation;
    let timing = config.timing.to_raft_timing();
    let limits = Limits::from(&config.limits);
    let transport = grpc::transport(connector, &timing, &limits);
    let node_config = NodeConfig {
        cluster_name: config.cluster_name.clone(),
        name: config.name.clone(),
        client_address: config.advertise_client_address.clone(),
        peer_address: config.advertise_peer_address.clone(),
        timing,
        limits,
        snapshots: config.snapshots.clone(),
        execution,
        settings: config.cluster.clone(),
    };
    let node = Node::start_with_feed(runtime, feed, node_config, identity, disk, clock, transport);
    Ok((node.boxed(), incarnation))
}

fn replay(changes: broadcast::Receiver<Change>, config: &Config, history: Arc<History>) -> Replay {
    let observer = Box::new(move |change: &_, lost_until| history.on_change(change, lost_until));
    Replay::new(changes, config.limits.events_retained_max, observer)
}

fn serve_peers(node: &Node, config: &Config, connections: Incoming) -> Port {
    let keepalive = config.timing.to_raft_timing().keepalive;
    let options = PortOptions {
        connections_max: PEER_CONNECTIONS_MAX,
        streams_per_connection_max: PEER_STREAMS_MAX,
        keepalive,
        keepalive_timeout: keepalive,
        message_bytes_max: MESSAGE_BYTES.with(Limits::from(&config.limits).message_bytes_max),
        members_only: true,
        access: None,
    };
    let service = grpc::peer_service(node, &Limits::from(&config.limits));
    Port::open("peers", Routes::default().add_service(service), connections, options)
}

/// The configured limit of client connections, or fewer if the open file limit requires it.
fn client_connections_max(config: &Config) -> Result<usize, ServeError> {
    let possible = max_connections_for_file_limit()? - PEER_CONNECTIONS_MAX;
    let configured = config.limits.connections_max;
    if possible < configured {
        tracing::info!(
            possible,
            configured,
            "the open file limit allows fewer connections than configured"
        );
    }
    Ok(possible.min(configured))
}

/// A background task and its name.
type BackgroundTask = (&'static str, BoxFuture<'static, ()>);

/// The observability components of a node.
struct Observability {
    monitor: Arc<Monitor>,
    history: Arc<History>,
    health: HealthReporter,
}

/// Creates the pipeline for requests, and the background tasks that it needs.
fn pipeline(
    node: &Node,
    incarnation: u64,
    replay: Replay,
    config: &Config,
    stopping: &CancellationToken,
    protection: Protection,
    Observability { monitor, history, health }: Observability,
) -> (Arc<Pipeline>, [BackgroundTask; 4]) {
    let (relayed, relay) = node.relayed();
    let recorder = Recorder::new(node.clone(), monitor.clone(), history.clone());
    let of_hub = recorder.clone();
    let observer = Box::new(move |change: &_, lost_until| of_hub.on_change(change, lost_until));
    let (hub, hub_task) = Hub::new(replay, observer);
    recorder.on_gap(*hub.reached().borrow());
    // If renewals fail for longer than a proposal may take, a waiting call fails, so that its
    // client tries another node.
    let timeout = config.timing.to_raft_timing().proposal_deadline;
    let (waiting_room, waiting_task) = WaitingRoom::new(node.clone(), timeout);
    let (cluster_sender, cluster) = watch_channel(Cluster::from(&node.status()));
    let leadership = leadership::follow(
        node.clone(),
        health,
        stopping.clone(),
        cluster_sender,
        recorder.clone(),
    );
    let background = [
        ("hub", hub_task.run().boxed()),
        ("relay", relay),
        ("waiting room", waiting_task.run().boxed()),
        ("leadership", leadership.boxed()),
    ];
    let pipeline = Arc::new(Pipeline {
        node: relayed,
        hub,
        monitor,
        recorder,
        history,
        waiting_room,
        stopping: stopping.clone(),
        protection,
        prover: Prover::new(node.clone()),
        cluster,
        disconnects: Disconnects::new(node.clone(), stopping.clone(), &config.limits),
        admission: Admission::new(node.clone(), stopping.clone(), &config.limits),
        timing: config.timing.clone(),
        leaderless_max: config.timing.to_raft_timing().barrier_deadline,
        confirmed_at: node.runtime().now().into(),
        cluster_name: config.cluster_name.clone(),
        incarnation,
        settings: config.cluster.clone(),
        written_settings: config.written_settings.clone(),
    });
    pipeline.monitor.attach(Arc::<Pipeline>::downgrade(&pipeline));
    (pipeline, background)
}

/// The client services of a running node, for a simulator with its own transport. `changes` must be
/// subscribed before the node starts. The caller runs the background tasks.
pub fn lease_service(
    node: Node,
    changes: broadcast::Receiver<Change>,
    config: &Config,
    protection: Protection,
) -> (Routes, [BoxFuture<'static, ()>; 4]) {
    let prefixes = config.monitor.prefixes.clone();
    let monitor = Monitor::new(DaemonKind::Node, prefixes, node.clock().clone());
    let history = Arc::new(History::new(monitor.clone(), config.limits.history_records_max));
    let replay = replay(changes, config, history.clone());
    let observability = Observability { monitor, history, health: health_reporter().0 };
    let never = CancellationToken::new();
    let (pipeline, background) =
        pipeline(&node, 1, replay, config, &never, protection, observability);
    (with_services(Routes::default(), pipeline), background.map(|(_, task)| task))
}
