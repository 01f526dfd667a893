//! Assembles a node: consensus, the two ports, and the background tasks.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_disk::Identity;
use leasehold_host::{Port, Protection, Stopping, TaskFailure, common_services, supervise};
use leasehold_limits::table::READS_WAITING;
use leasehold_limits::{FairSemaphore, Quota, Rate};
use leasehold_net::{Incoming, PortOptions, connections_within_files};
use leasehold_raft::{Change, Node, NodeConfig, grpc};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic_health::server::{HealthReporter, health_reporter};

use crate::client_threads::ClientThreads;
use crate::config::{Config, raft_limits};
use crate::error::ServeError;
use crate::grpc::with_services;
use crate::hub::Hub;
use crate::leadership::{self, Cluster};
use crate::machine::Machine;
use crate::pipeline::Pipeline;
use crate::waiting::WaitingRoom;

/// Maximum number of connections from other members. Each of up to 9 members needs three. One
/// address gets at most half of the maximum, which is enough even if all members share an address.
const PEER_CONNECTIONS_MAX: usize = 96;
/// Maximum number of calls on one connection from a member, which needs one stream and a few unary
/// calls.
const PEER_STREAMS_MAX: usize = 256;

/// Reads that are processed at one time. With more, each of them would take longer.
const READS_AT_ONCE: usize = 64;
/// Large answers that are built at one time. A page of a list can take a megabyte of memory.
const LARGE_ANSWERS_AT_ONCE: usize = 2;

/// Maximum number of batches that the feed keeps when a starting node replays its log. After a
/// longer replay, watches can read only the events of the last batches.
const REPLAY_MAX: u64 = 1 << 16;

pub(crate) struct Started {
    pub(crate) node: Node,
    pub(crate) incarnation: u64,
    /// Receives all changes since the snapshot that the node started from.
    pub(crate) feed: broadcast::Receiver<Change>,
}

/// Records this start on the disk and starts the consensus node.
pub(crate) async fn start_node(config: &Config, machine: Machine) -> Result<Started, ServeError> {
    let Machine { disk, fresh_disk, boot, clock, connector, runtime, execution } = machine;
    let identity = Identity::claim(&*disk, fresh_disk, boot)
        .map_err(|source| ServeError::Identity { path: config.data_dir.clone(), source })?;
    let incarnation = identity.start.incarnation;
    let timing = config.timing.of_raft();
    let limits = raft_limits(&config.limits);
    let transport = grpc::transport(connector, &timing, &limits);
    let node_config = NodeConfig {
        cluster_name: config.cluster_name.clone(),
        name: config.name.clone(),
        client_address: config.client_address.clone(),
        peer_address: config.peer_address.clone(),
        timing,
        limits,
        snapshots: config.snapshots.clone(),
        execution,
        settings: config.cluster.clone(),
    };
    let (feed, heard) = broadcast::channel(feed_room(config));
    let node = Node::start_with_feed(runtime, feed, node_config, identity, disk, clock, transport)
        .await
        .map_err(ServeError::Start)?;
    Ok(Started { node, incarnation, feed: heard })
}

/// The capacity of the feed. The hub starts to read only after the log was replayed, so the whole
/// replay must fit. A replay has about as many entries as there are between two snapshots.
fn feed_room(config: &Config) -> usize {
    let replayed = config.snapshots.entries.min(REPLAY_MAX) as usize;
    raft_limits(&config.limits).feed_lag_max + replayed
}

pub(crate) fn serve_peers(node: &Node, config: &Config, connections: Incoming) -> Port {
    let keepalive = config.timing.of_raft().keepalive;
    let options = PortOptions {
        connections_max: PEER_CONNECTIONS_MAX,
        streams_per_connection_max: PEER_STREAMS_MAX,
        keepalive,
        keepalive_timeout: keepalive,
        members_only: true,
        access: None,
    };
    let service = grpc::peer_service(node.peer_handler(), &raft_limits(&config.limits));
    Port::open("peers", Routes::new(service), connections, options)
}

/// The configured limit of client connections, or fewer if the limit of open files requires it.
///
/// # Errors
/// [`ServeError::Files`].
pub(crate) fn client_connections_max(config: &Config) -> Result<usize, ServeError> {
    let possible = connections_within_files()? - PEER_CONNECTIONS_MAX;
    let configured = config.limits.connections_max;
    if possible < configured {
        tracing::info!(
            possible,
            configured,
            "the limit of open files allows fewer connections than configured"
        );
    }
    Ok(possible.min(configured))
}

/// Serves clients and operators: the public services, health checks and reflection. Also returns
/// the background tasks of these services.
pub(crate) fn serve_clients(
    started: Started,
    config: &Config,
    stopping: &Stopping,
    connections: Incoming,
    connections_max: usize,
    protection: Protection,
    threads: &ClientThreads,
) -> (Port, JoinSet<TaskFailure>) {
    let (health, routes) = common_services();
    let rules = protection.rules.clone();
    let (pipeline, background) = pipeline(started, config, stopping, protection, health);
    let mut tasks = JoinSet::new();
    let [hub, relay, others @ ..] = background.map(|(name, task)| supervise(name, task));
    // These two wake the tasks of clients, which is cheap on their own thread. The others must go
    // on during a flood of client messages.
    tasks.spawn_on(hub, &threads.runtime);
    tasks.spawn_on(relay, &threads.runtime);
    others.into_iter().for_each(|task| drop(tasks.spawn(task)));
    let routes = with_services(routes, pipeline);
    let options = PortOptions {
        connections_max,
        streams_per_connection_max: config.limits.streams_per_connection_max,
        keepalive: config.timing.client_keepalive,
        keepalive_timeout: config.timing.client_keepalive_timeout,
        members_only: false,
        access: rules,
    };
    let _entered = threads.runtime.enter();
    (Port::open("clients", routes, connections, options), tasks)
}

/// A background task and its name.
type Background = (&'static str, BoxFuture<'static, ()>);

/// Creates the pipeline for requests, and the background tasks that it needs.
fn pipeline(
    started: Started,
    config: &Config,
    stopping: &Stopping,
    protection: Protection,
    health: HealthReporter,
) -> (Pipeline, [Background; 4]) {
    let Started { node, incarnation, feed } = started;
    let (relayed, relay) = node.relayed();
    let (hub, hub_task) = Hub::new(feed, config.limits.events_retained_max);
    // If renewals fail for longer than a proposal may take, a waiting call fails, so that its
    // client tries another node.
    let timeout = config.timing.of_raft().proposal_deadline;
    let (waiting_room, waiting_task) = WaitingRoom::new(node.clone(), timeout);
    let (cluster_sender, cluster) = watch::channel(Cluster::from(&node.status()));
    let leadership = leadership::follow(node.clone(), health, stopping.clone(), cluster_sender);
    let background = [
        ("hub", hub_task.run().boxed()),
        ("relay", relay),
        ("waiting room", waiting_task.run().boxed()),
        ("leadership", leadership.boxed()),
    ];
    let per_client = config.limits.streams_per_client_max();
    let pipeline = Pipeline {
        node: relayed,
        hub,
        waiting_room,
        stopping: stopping.clone(),
        protection,
        cluster,
        sessions: Quota::new(config.limits.sessions_max(), per_client),
        watches: Quota::new(config.limits.watches_max(), per_client),
        waiting_calls: Quota::new(config.limits.waiting_calls_max(), per_client),
        requests: Rate::new(config.limits.requests_per_client_max()),
        reads: FairSemaphore::new(READS_AT_ONCE, READS_WAITING),
        large_answers: FairSemaphore::new(LARGE_ANSWERS_AT_ONCE, READS_WAITING),
        limits: config.limits.clone(),
        watch_progress: config.timing.watch_progress,
        leaderless_max: config.timing.of_raft().barrier_deadline,
        cluster_name: config.cluster_name.clone(),
        incarnation,
        settings: config.cluster.clone(),
    };
    (pipeline, background)
}

/// The services of a running node for clients, for a simulator that carries the calls itself.
/// `changes` must be subscribed before the node starts. The caller runs the background tasks.
pub fn lease_service(
    node: Node,
    changes: broadcast::Receiver<Change>,
    config: &Config,
    stopping: &Stopping,
    protection: Protection,
) -> (Routes, [BoxFuture<'static, ()>; 4]) {
    let started = Started { node, incarnation: 1, feed: changes };
    let (health, _) = health_reporter();
    let (pipeline, background) = pipeline(started, config, stopping, protection, health);
    (with_services(Routes::default(), pipeline).prepare(), background.map(|(_, task)| task))
}
