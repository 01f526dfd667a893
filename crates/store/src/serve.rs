//! The daemon: open, bind, serve, drain, close.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use leasehold_api::pb::store::v1::store_service_server::SERVICE_NAME;
use leasehold_client::ClientConfig;
use leasehold_clock::MachineClock;
use leasehold_host::{
    CannotListen, DaemonKind, Incoming, Monitor, MonitorError, Port, PortEnded, PortOptions,
    Protection, TooFewFiles, common_services, end_health_checks, listen,
    max_connections_for_file_limit,
};
use leasehold_limits::table::{
    STORE_CONNECTIONS, STORE_MESSAGE_BYTES, STORE_STREAMS_PER_CONNECTION,
};
use leasehold_net::LoadError;
use leasehold_types::{Fault, Source, StoreRefusal};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::config::{Config, EngineConfig};
use crate::engine::AnyError;
use crate::engine::redb::open_error::OpenError;
use crate::execution::Execution;
use crate::grpc::{DataServer, add_services};
use crate::pipeline::Pipeline;
use crate::store::Store;
use crate::witness::Witness;

/// The store pings a connection that was idle for this long, and closes it if no reply comes within
/// the same time.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How long a stopping store waits for open calls. Writes take only milliseconds.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the daemon did not start, or why it stopped.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant explains it")]
pub enum ServeError {
    /// The configuration contradicts the stored data. Nothing was changed, and no port was bound.
    #[error("bad configuration")]
    BadConfig(#[source] OpenError),
    #[error("the store cannot be opened")]
    Open(#[source] AnyError),
    #[error(transparent)]
    Files(#[from] TooFewFiles),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Listen(#[from] CannotListen),
    #[error(transparent)]
    Monitor(#[from] MonitorError),
    #[error(transparent)]
    Port(#[from] PortEnded),
    #[error("a task of the store panicked")]
    Panicked,
    /// The disk failed while the store was serving.
    #[error(transparent)]
    Disk(Fault),
    /// The database could not be closed. All acknowledged writes are still durable.
    #[error("the database could not be closed")]
    Close(#[source] Fault),
}

impl ServeError {
    /// Whether the configuration has to be changed before another start.
    pub fn is_bad_config(&self) -> bool {
        matches!(self, Self::BadConfig(_))
    }
}

/// Runs a store until `shutdown` completes or its disk fails. Logs `listening` with the address
/// once clients can connect. `cluster` has the endpoints of the lease cluster, and the store's
/// credentials for it.
///
/// On shutdown the store refuses new calls, completes in-flight calls, and closes the database.
pub async fn serve(
    config: Config,
    cluster: ClientConfig,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    Server::bind(config).await?.run(cluster, shutdown).await
}

fn protection_of(config: &Config) -> Result<Protection, LoadError> {
    let accepts_plain_text = config.tls.is_open(config.listen);
    let data_dir = Some(&*config.data_dir).filter(|it| !it.as_os_str().is_empty());
    Protection::load(config.access.as_deref(), data_dir, accepts_plain_text)
}

fn monitor_of(config: &Config) -> Arc<Monitor> {
    Monitor::new(DaemonKind::Store, config.monitor.prefixes.clone(), Arc::new(MachineClock))
}

async fn open(config: Config) -> Result<Store, ServeError> {
    if let EngineConfig::Postgres(database) = &config.engine {
        let store = Store::connect(database, &config).await.map_err(ServeError::Open)?;
        let own = store.engine.probe(Source::NODE, false).await;
        return match (config.cluster_id, own.map_err(|it| ServeError::Open(it.into()))?) {
            (Some(configured), Some(pinned)) if configured != pinned => {
                let path = "the database".into();
                Err(ServeError::BadConfig(OpenError::WrongCluster { path, configured, pinned }))
            }
            _ => Ok(store),
        };
    }
    let opened = Execution::Threads.run(move || Store::open(&config, Execution::Threads)).await;
    opened.map_err(|_| ServeError::Panicked)?.map_err(|error| match error {
        OpenError::WrongCluster { .. } => ServeError::BadConfig(error),
        error => ServeError::Open(error.into()),
    })
}

/// An open store with a bound port. Clients can connect, but get responses only after
/// [`Server::run`] is called.
#[derive(Debug)]
pub struct Server {
    store: Store,
    address: SocketAddr,
    incoming: Incoming,
    protection: Protection,
    monitor: Arc<Monitor>,
}

impl Server {
    /// Opens the metrics port and the store, then binds the client port.
    pub async fn bind(config: Config) -> Result<Self, ServeError> {
        let tls = config.tls.server()?;
        let (address, monitor) = (config.listen, monitor_of(&config));
        let has_directory = config.engine == EngineConfig::Embedded;
        monitor.start(&config.monitor, has_directory.then(|| config.data_dir.clone()))?;
        let store = open(config.clone()).await?;
        // The keys of issuers are saved in the data directory, so the store must have locked it.
        let rest = async { Ok((protection_of(&config)?, listen("listen", address, tls).await?)) };
        match rest.await {
            Ok((protection, (address, incoming))) => {
                Ok(Self { store, address, incoming, protection, monitor })
            }
            Err(error) => {
                store.stop().await.map_err(ServeError::Close)?;
                Err(error)
            }
        }
    }

    /// The address that clients connect to. It has the real port number even if port 0 was
    /// configured.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves clients until `shutdown` completes or the disk fails: see [`serve()`].
    pub async fn run(
        self,
        cluster: ClientConfig,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        let Self { store, address, incoming, protection, monitor } = self;
        info!(%address, "listening");
        if matches!(store.engine.probe(Source::NODE, false).await, Ok(None)) {
            warn!("{}, or `leasehold cluster init` for a new cluster", StoreRefusal::Unbound);
        }
        let drained = CancellationToken::new();
        let (witness, task) = Witness::new(store.clone(), cluster, drained.clone());
        let pipeline = Pipeline::new(store.clone(), witness, protection, monitor.clone());
        let served = async {
            let _stops_the_witness = drained.drop_guard();
            serve_port(pipeline, monitor, incoming, shutdown.boxed()).await
        };
        let (served, ()) = tokio::join!(served, task.boxed());
        let health = store.health.check().map_err(ServeError::Disk);
        let closed = store.stop().await.map_err(ServeError::Close);
        health.and(served).and(closed).inspect(|()| info!("stopped"))
    }
}

/// This is not an `async fn`, because every calling crate would then recompile the whole service.
fn serve_port<'a>(
    pipeline: Arc<Pipeline>,
    monitor: Arc<Monitor>,
    connections: Incoming,
    shutdown: BoxFuture<'a, ()>,
) -> BoxFuture<'a, Result<(), ServeError>> {
    async move {
        let stopping = CancellationToken::new();
        let stop_on_drop = stopping.clone().drop_guard();
        let (health, routes) = common_services();
        health.set_serving::<DataServer>().await;
        let options = PortOptions {
            connections_max: max_connections_for_file_limit()?.min(STORE_CONNECTIONS.value),
            streams_per_connection_max: STORE_STREAMS_PER_CONNECTION.value,
            keepalive: KEEPALIVE,
            keepalive_timeout: KEEPALIVE,
            message_bytes_max: STORE_MESSAGE_BYTES,
            members_only: false,
            access: Some(pipeline.protection.clone()),
        };
        monitor.watch_port(
            &connections,
            Some(STORE_CONNECTIONS.with(options.connections_max)),
            None,
        );
        let routes = add_services(routes, pipeline.clone(), stopping);
        let mut port = Port::open("clients", routes, connections, options);
        tokio::select! {
            biased;
            ended = port.ended() => return Err(ended.into()),
            why = pipeline.store.failed() => warn!(why, "stopping: the disk failed"),
            () = shutdown => info!("stopping: finishing the open calls"),
            () = monitor.watch_thread("clients") => {}
        }
        monitor.begin_stop();
        end_health_checks(health, SERVICE_NAME).await;
        drop(stop_on_drop);
        if !port.drain(DRAIN_TIMEOUT).await {
            warn!(after = ?DRAIN_TIMEOUT, "dropping calls that are still open");
        }
        Ok(())
    }
    .boxed()
}
