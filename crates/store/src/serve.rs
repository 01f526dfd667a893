//! The daemon: open, bind, serve, drain, close.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use leasehold_api::pb::store::v1::store_admin_service_server::StoreAdminServiceServer;
use leasehold_api::pb::store::v1::store_service_server::StoreServiceServer;
use leasehold_host::{
    CannotListen, Port, PortEnded, Protection, Stopping, common_services, end_health_checks,
    listen, stopping,
};
use leasehold_net::{Incoming, LoadError, PortOptions, TooFewFiles, connections_within_files};
use leasehold_types::with_causes;
use tonic::server::NamedService;
use tonic::service::Routes;
use tracing::{info, warn};

use crate::config::Config;
#[cfg(feature = "postgres")]
use crate::config::Engine;
use crate::engine::redb::open_error::OpenError;
use crate::execution::Execution;
use crate::fault::StorageFault;
use crate::grpc::Service;
use crate::store::{Keeper, Store};

/// Limit on open connections. The system's limit on open files can lower it.
const CONNECTIONS_MAX: usize = 10_000;
/// Longest message: a write has up to 3 MiB of data, plus its encoding.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Concurrent calls on one connection. Further calls wait in the client.
const STREAMS_PER_CONNECTION_MAX: usize = 256;
/// The store pings a connection that was silent for this long, and closes it if no reply comes
/// within the same time.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How long a stopping store waits for open calls. Writes take only milliseconds.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// Why the daemon did not start, or why it stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The configuration contradicts the stored data. Nothing was changed, and no port was bound.
    #[error("bad configuration")]
    BadConfig(#[source] OpenError),
    /// The store cannot be opened. No port was bound.
    #[error("the store cannot be opened")]
    Open(#[source] OpenError),
    /// The system allows too few open files.
    #[error(transparent)]
    Files(#[from] TooFewFiles),
    /// A file for TLS or for the access rules cannot be used any more.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The port cannot be bound.
    #[error(transparent)]
    Listen(#[from] CannotListen),
    /// The port stopped serving clients unexpectedly.
    #[error(transparent)]
    Port(#[from] PortEnded),
    /// A task of the daemon panicked.
    #[error("a task of the store panicked")]
    Panicked,
    /// The disk failed while the store was serving.
    #[error("{0}")]
    Disk(String),
    /// The database could not be closed. All answered writes are durable.
    #[error("the database could not be closed")]
    Close(#[source] StorageFault),
}

impl ServeError {
    /// Whether the configuration has to be changed before another start.
    pub fn is_bad_config(&self) -> bool {
        match self {
            Self::BadConfig(_) => true,
            Self::Open(_)
            | Self::Files(_)
            | Self::Load(_)
            | Self::Listen(_)
            | Self::Port(_)
            | Self::Panicked
            | Self::Disk(_)
            | Self::Close(_) => false,
        }
    }
}

impl From<OpenError> for ServeError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::WrongCluster { .. } => Self::BadConfig(error),
            error => Self::Open(error),
        }
    }
}

/// Runs a store until `shutdown` completes or its disk fails. Logs `listening` with the address
/// once clients can connect.
///
/// On shutdown it accepts no new calls, answers the open ones, and closes the database.
pub async fn serve(
    config: Config,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    Server::bind(config).await?.run(shutdown).await
}

/// As [`serve()`], but on connections that the caller provides. The configured address is not
/// bound.
pub async fn serve_on(
    config: Config,
    execution: Execution,
    connections: Incoming,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    let protection = protection_of(&config)?;
    let (store, keeper) = open(config, execution).await?;
    let served = serve_store(&store, protection, connections, shutdown.boxed()).await;
    close(&store, keeper, served).await
}

fn protection_of(config: &Config) -> Result<Protection, LoadError> {
    let accepts_plain_text = config.tls.is_open(config.listen);
    Protection::load(config.access.as_deref(), config.grant_keys.as_deref(), accepts_plain_text)
}

/// An open store with a bound port. Clients can connect, but get answers only after [`Server::run`]
/// is called.
#[derive(Debug)]
pub struct Server {
    store: Store,
    keeper: Keeper,
    address: SocketAddr,
    incoming: Incoming,
    protection: Protection,
}

impl Server {
    /// Opens the store, then binds the port.
    pub async fn bind(config: Config) -> Result<Self, ServeError> {
        let (protection, tls) = (protection_of(&config)?, config.tls.server()?);
        let address = config.listen;
        let (store, keeper) = open(config, Execution::Threads).await?;
        match listen("listen", address, tls).await {
            Ok((address, incoming)) => Ok(Self { store, keeper, address, incoming, protection }),
            Err(error) => {
                keeper.stop().await.map_err(ServeError::Close)?;
                Err(error.into())
            }
        }
    }

    /// The address that clients connect to. It has the real port number even if port 0 was
    /// configured.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves clients until `shutdown` completes or the disk fails: see [`serve()`].
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) -> Result<(), ServeError> {
        let Self { store, keeper, address, incoming, protection } = self;
        info!(%address, "listening");
        let served = serve_store(&store, protection, incoming, shutdown.boxed()).await;
        close(&store, keeper, served).await?;
        info!("stopped");
        Ok(())
    }
}

async fn open(config: Config, execution: Execution) -> Result<(Store, Keeper), ServeError> {
    #[cfg(feature = "postgres")]
    if let Engine::Postgres(database) = &config.engine {
        return Ok(Store::connect(&config, database).await?);
    }
    let threads = execution.clone();
    let opened = threads.run(move || Store::open(&config, execution)).await;
    Ok(opened.map_err(|_| ServeError::Panicked)??)
}

/// Serves the port. It is not an `async fn`, because such a function would be compiled again in
/// each crate that calls it, together with the whole service.
fn serve_store<'a>(
    store: &'a Store,
    protection: Protection,
    connections: Incoming,
    shutdown: BoxFuture<'a, ()>,
) -> BoxFuture<'a, Result<(), ServeError>> {
    async move {
        let (stopper, stopping) = stopping();
        let (health, routes) = common_services();
        health.set_serving::<StoreServiceServer<Service>>().await;
        let access = protection.rules.clone();
        let routes = with_services(routes, Service::new(store.clone(), protection, stopping));
        let options = PortOptions {
            connections_max: connections_within_files()?.min(CONNECTIONS_MAX),
            streams_per_connection_max: STREAMS_PER_CONNECTION_MAX,
            keepalive: KEEPALIVE,
            keepalive_timeout: KEEPALIVE,
            members_only: false,
            access,
        };
        let mut port = Port::open("clients", routes, connections, options);
        tokio::select! {
            ended = port.ended() => return Err(ended.into()),
            () = shutdown => info!("stopping: finishing the open calls"),
            why = store.failed() => warn!(why, "stopping: the disk failed"),
        }
        end_health_checks(health, StoreServiceServer::<Service>::NAME).await;
        stopper.begin();
        if !port.leave(DRAIN_MAX).await {
            warn!(after = ?DRAIN_MAX, "dropping calls that are still open");
        }
        Ok(())
    }
    .boxed()
}

/// The services of an open store, for a simulator that carries the calls itself.
pub fn store_service(store: &Store, protection: Protection, stopping: Stopping) -> Routes {
    with_services(Routes::default(), Service::new(store.clone(), protection, stopping)).prepare()
}

fn with_services(routes: Routes, service: Service) -> Routes {
    let data =
        StoreServiceServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    routes.add_service(StoreAdminServiceServer::new(service)).add_service(data)
}

/// Closes the store, and returns the error that came first.
async fn close(
    store: &Store,
    keeper: Keeper,
    served: Result<(), ServeError>,
) -> Result<(), ServeError> {
    let failed_before = store.fault();
    let closed = keeper.stop().await;
    if let Some(fault) = failed_before {
        return Err(ServeError::Disk(with_causes(&fault)));
    }
    served?;
    closed.map_err(ServeError::Close)
}
