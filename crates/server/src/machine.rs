//! The disk, clock, network and threads of a node.

use std::path::Path;
use std::sync::Arc;

use leasehold_clock::{Clock, MachineClock};
use leasehold_disk::{BootId, Disk, DiskId, MachineDisk};
use leasehold_host::{Incoming, incoming, listen};
use leasehold_net::{Connector, TcpConnector};
use leasehold_raft::{Execution, Runtime, is_prerelease_disk};
use tokio::net::TcpListener;

use crate::config::Config;
use crate::error::ServeError;

/// The operating system services that a node uses, except incoming connections ([`Listeners`]). A
/// simulator passes its own.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The storage for durable files.
    pub disk: Arc<dyn Disk>,
    /// A random id for a disk that has none yet.
    pub fresh_disk: DiskId,
    /// A random id for this incarnation of the node.
    pub boot: BootId,
    /// The clocks that the node reads.
    pub clock: Arc<dyn Clock>,
    /// Opens connections to other nodes.
    pub connector: Arc<dyn Connector>,
    /// Runs the tasks and timers of the node.
    pub runtime: Runtime,
    /// Where blocking work runs, for example disk fsyncs.
    pub execution: Execution,
}

impl Machine {
    /// Uses the real machine: the data directory of the config, the system's clocks, TCP and
    /// threads.
    ///
    /// # Errors
    /// [`ServeError::OpenDisk`], [`ServeError::Prerelease`], [`ServeError::Random`],
    /// [`ServeError::Load`].
    pub fn open(config: &Config) -> Result<Self, ServeError> {
        let connector: Arc<dyn Connector> = match config.peer_tls.connector()? {
            Some(tls) => Arc::new(tls),
            None => Arc::new(TcpConnector),
        };
        Ok(Self {
            disk: open_disk(&config.data_dir)?,
            fresh_disk: DiskId(random()?),
            boot: BootId(random()?),
            clock: Arc::new(MachineClock),
            connector,
            runtime: Runtime::tokio(),
            execution: Execution::Threads,
        })
    }
}

/// Opens and locks a data directory. Checks its format first, because a start writes to the
/// directory before it reads the log.
pub(crate) fn open_disk(data_dir: &Path) -> Result<Arc<dyn Disk>, ServeError> {
    let disk = MachineDisk::open(data_dir)?;
    match is_prerelease_disk(&disk) {
        true => Err(ServeError::Prerelease { path: data_dir.to_owned() }),
        false => Ok(Arc::new(disk)),
    }
}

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

fn random() -> Result<[u8; 16], ServeError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(ServeError::Random)?;
    Ok(bytes)
}
