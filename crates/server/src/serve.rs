//! Starts a node, runs it, and shuts it down gracefully.

use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use leasehold_host::{DaemonKind, Monitor, TaskFailure};
use leasehold_raft::{Execution, NodeFailure};

use crate::client_threads::ClientThreads;
use crate::config::Config;
use crate::error::ServeError;
use crate::machine::{Listeners, Machine};
use crate::start::{RunningNode, start};

/// How long a stopping node waits for the open calls of clients.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopped node waits for its peers' open calls to end.
const PEER_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the shutdown of a failed node, which may never complete because of the
/// failure.
const FAILED_STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node until `shutdown` resolves. Then the node transfers leadership, refuses new requests,
/// and waits up to [`DRAIN_TIMEOUT`] for in-flight calls. Open streams end with an error status.
///
/// A node that was removed from its cluster refuses all requests until `shutdown`. It does not
/// exit, because a service manager would restart it in a loop.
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
pub async fn serve_on(
    config: Config,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    let machine = Machine::open(&config)?;
    let threads = ClientThreads::start(config.runtime_threads).map_err(ServeError::Threads)?;
    run(config, machine, listeners, threads, shutdown.boxed()).await
}

/// Like [`serve_on()`], but the caller provides the [`Machine`]. Its runtime must be tokio
/// or a wrapper around it, because the gRPC library needs tokio. Data goes to `machine.disk`, not
/// to `config.data_dir`.
pub async fn serve_with(
    config: Config,
    machine: Machine,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    run(config, machine, listeners, ClientThreads::none(), shutdown.boxed()).await
}

/// Runs a node. It is not an `async fn`, because every calling crate would then compile the node's
/// whole future again.
fn run(
    config: Config,
    machine: Machine,
    listeners: Listeners,
    threads: ClientThreads,
    mut shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        let prefixes = config.monitor.prefixes.clone();
        let monitor = Monitor::new(DaemonKind::Node, prefixes, machine.clock.clone());
        let is_real = machine.execution == Execution::Threads;
        monitor.start(&config.monitor, is_real.then(|| config.data_dir.clone()))?;
        let mut running = start(&config, machine, listeners, &threads, monitor).await?;
        let failure = tokio::select! {
            biased;
            () = &mut shutdown => None,
            error = running.failed() => Some(error),
        };
        match failure {
            None => {}
            Some(ServeError::Failed(removed @ NodeFailure::Removed)) => {
                tracing::warn!("{removed}");
                running.stopping.token().cancel();
                shutdown.await;
            }
            Some(error) => {
                running.stop_after(&error).await;
                return Err(error);
            }
        }
        running.stop().await;
        Ok(())
    })
}

impl RunningNode {
    /// Waits until the node, a background task or a port has failed.
    async fn failed(&mut self) -> ServeError {
        tokio::select! {
            // Check the node first, because its failure also ends the client tasks.
            biased;
            failure = self.node.failed() => ServeError::Failed(failure),
            Some(ended) = self.tasks.join_next() => ServeError::Task(
                ended.unwrap_or_else(|error| TaskFailure { task: "server", how: error.to_string() })
            ),
            error = self.clients.ended() => error.into(),
            error = self.peers.ended() => error.into(),
        }
    }

    async fn stop_after(self, error: &ServeError) {
        tracing::error!(error = error as &dyn std::error::Error, "stopping after a failure");
        self.monitor.begin_stop();
        self.stopping.token().cancel();
        if tokio::time::timeout(FAILED_STOP_TIMEOUT, self.node.shutdown()).await.is_err() {
            tracing::warn!("the failed node did not stop in time");
        }
    }

    async fn stop(mut self) {
        tracing::info!("stopping: transferring leadership");
        self.monitor.begin_stop();
        if !self.node.transfer_leadership().await {
            tracing::warn!("the leadership transfer did not finish in time");
        }
        self.stopping.token().cancel();
        if !self.clients.drain(DRAIN_TIMEOUT).await {
            tracing::warn!(drain = ?DRAIN_TIMEOUT, "some calls did not end within the drain time");
        }
        self.node.shutdown().await;
        self.peers.drain(PEER_DRAIN_TIMEOUT).await;
        self.tasks.shutdown().await;
        let (history, disk, incarnation) = &self.history;
        if let Err(error) = history.save(&**disk, *incarnation) {
            tracing::warn!(error = &error as &dyn std::error::Error, "the history was not saved");
        }
        tracing::info!("stopped");
    }
}
