//! Starts a node, runs it, and shuts it down in order.

use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use leasehold_host::{Port, Protection, Stopper, TaskFailure, incoming, listen, stopping};
use leasehold_net::Incoming;
use leasehold_raft::{Node, NodeFailure};
use tokio::net::TcpListener;
use tokio::task::{JoinError, JoinSet};

use crate::client_threads::ClientThreads;
use crate::config::Config;
use crate::error::ServeError;
use crate::machine::Machine;
use crate::start::{client_connections_max, serve_clients, serve_peers, start_node};

/// How long a stopped node waits for its peers' open calls to end.
const PEERS_LEAVE: Duration = Duration::from_secs(1);
/// How long to wait for the shutdown of a failed node, which may never complete because of the
/// failure.
const FAILED_STOPS: Duration = Duration::from_secs(2);

/// The two listening sockets of a node.
#[derive(Debug)]
pub struct Listeners {
    /// Accepts the connections of clients.
    pub client: Incoming,
    /// Accepts the connections of peers.
    pub peer: Incoming,
}

impl Listeners {
    /// Binds the two addresses of the config.
    ///
    /// # Errors
    /// [`ServeError::Listen`], [`ServeError::Load`].
    pub async fn bind(config: &Config) -> Result<Self, ServeError> {
        let (tls, peer_tls) = (config.tls.server()?, config.peer_tls.server()?);
        let (_, client) = listen("client_listen", config.client_listen, tls).await?;
        let (_, peer) = listen("peer_listen", config.peer_listen, peer_tls).await?;
        Ok(Self { client, peer })
    }

    /// Uses sockets that the caller has bound, without TLS.
    pub fn tcp(client: TcpListener, peer: TcpListener) -> Self {
        Self { client: incoming(client, None), peer: incoming(peer, None) }
    }
}

/// Runs a node until `shutdown` resolves. Then the node hands over its leadership, refuses new
/// requests, and waits up to `timing.drain` for the calls under way. Open streams end with an error
/// status.
///
/// A node that was removed from its cluster refuses all requests until `shutdown`. It does not end
/// by itself, because a service manager would restart it again and again.
///
/// # Errors
/// [`ServeError`] if the node does not start, or stops because of a failure.
pub async fn serve(
    config: Config,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    // Binds the ports first, so that a port in use is reported before anything on disk changes.
    let listeners = Listeners::bind(&config).await?;
    serve_on(config, listeners, shutdown).await
}

/// Like [`serve()`], on ports that the caller has bound.
///
/// # Errors
/// As [`serve()`].
pub async fn serve_on(
    config: Config,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    let machine = Machine::open(&config)?;
    let threads = ClientThreads::start(config.runtime_threads).map_err(ServeError::Threads)?;
    run_boxed(config, machine, listeners, threads, shutdown.boxed()).await
}

/// Like [`serve_on()`], but the caller provides the [`Machine`]. Its runtime must be tokio
/// or a wrapper around it, because the gRPC library needs tokio. Data goes to `machine.disk`, not
/// to `config.data_dir`.
///
/// # Errors
/// As [`serve()`].
pub async fn serve_with(
    config: Config,
    machine: Machine,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    run_boxed(config, machine, listeners, ClientThreads::none(), shutdown.boxed()).await
}

/// Runs a node. It is not an `async fn`, because such a function would be
/// compiled again in each crate that calls it, together with all of the node.
fn run_boxed(
    config: Config,
    machine: Machine,
    listeners: Listeners,
    threads: ClientThreads,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServeError>> {
    run(config, machine, listeners, threads, shutdown).boxed()
}

async fn run(
    config: Config,
    machine: Machine,
    listeners: Listeners,
    threads: ClientThreads,
    mut shutdown: BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let mut running = Running::start(&config, machine, listeners, &threads).await?;
    let error = tokio::select! {
        // The tasks for clients end when the node has failed, so its failure comes first.
        biased;
        () = &mut shutdown => {
            running.stop(config.timing.drain).await;
            return Ok(());
        }
        failure = running.node.failed() => match failure {
            NodeFailure::Removed => {
                tracing::warn!("{failure}");
                running.stopper.begin();
                shutdown.await;
                running.stop(config.timing.drain).await;
                return Ok(());
            }
            _ => ServeError::Failed(failure),
        },
        Some(ended) = running.tasks.join_next() => ServeError::Task(task_failure(ended)),
        error = running.clients.ended() => error.into(),
        error = running.peers.ended() => error.into(),
    };
    tracing::error!(error = &error as &dyn std::error::Error, "stopping after a failure");
    running.stopper.begin();
    if tokio::time::timeout(FAILED_STOPS, running.node.shutdown()).await.is_err() {
        tracing::warn!("the failed node did not stop in time");
    }
    Err(error)
}

fn task_failure(ended: Result<TaskFailure, JoinError>) -> TaskFailure {
    ended.unwrap_or_else(|error| TaskFailure { task: "server", how: error.to_string() })
}

struct Running {
    node: Node,
    clients: Port,
    peers: Port,
    tasks: JoinSet<TaskFailure>,
    stopper: Stopper,
}

impl Running {
    async fn start(
        config: &Config,
        machine: Machine,
        listeners: Listeners,
        threads: &ClientThreads,
    ) -> Result<Self, ServeError> {
        let connections_max = client_connections_max(config)?;
        let accepts_plain_text =
            config.tls.is_open(config.client_listen) || config.peer_tls.is_open(config.peer_listen);
        let (access, keys) = (config.access.as_deref(), config.grant_keys.as_deref());
        let protection = Protection::load(access, keys, accepts_plain_text)?;
        let started = start_node(config, machine).await?;
        let (node, incarnation) = (started.node.clone(), started.incarnation);
        let (stopper, stopping) = stopping();
        let peers = serve_peers(&node, config, listeners.peer);
        let (clients, tasks) = serve_clients(
            started,
            config,
            &stopping,
            listeners.client,
            connections_max,
            protection,
            threads,
        );
        tracing::info!(
            name = %config.name,
            node_id = %node.own().node_id(),
            incarnation,
            client = %config.client_listen,
            peer = %config.peer_listen,
            "listening"
        );
        Ok(Self { node, clients, peers, tasks, stopper })
    }

    async fn stop(mut self, drain: Duration) {
        tracing::info!("stopping: handing leadership over");
        if !self.node.hand_over_leadership().await {
            tracing::warn!("leadership was not handed over in time");
        }
        self.stopper.begin();
        if !self.clients.leave(drain).await {
            tracing::warn!(?drain, "some calls did not end within the drain time");
        }
        self.node.shutdown().await;
        self.peers.leave(PEERS_LEAVE).await;
        self.tasks.shutdown().await;
        tracing::info!("stopped");
    }
}
