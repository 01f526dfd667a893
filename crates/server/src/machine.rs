//! The disk, clock, network and threads of a node.

use std::sync::Arc;

use leasehold_clock::{Clock, MachineClock};
use leasehold_disk::{BootId, Disk, DiskId, MachineDisk};
use leasehold_net::{Connector, TcpConnector};
use leasehold_raft::{Execution, Runtime};

use crate::config::Config;
use crate::error::ServeError;

/// What a node uses of its machine, except incoming connections ([`Listeners`](crate::Listeners)).
/// A simulator passes its own.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The storage for durable files.
    pub disk: Arc<dyn Disk>,
    /// A random id for a disk that has none yet.
    pub fresh_disk: DiskId,
    /// A random id for this start of the node.
    pub boot: BootId,
    /// The clocks that the node reads.
    pub clock: Arc<dyn Clock>,
    /// Makes the connections to other nodes.
    pub connector: Arc<dyn Connector>,
    /// Runs the tasks and timers of the node.
    pub runtime: Runtime,
    /// Where blocking work runs, for example disk syncs.
    pub execution: Execution,
}

impl Machine {
    /// Uses the real machine: the data directory of the config, the system's clocks, TCP and
    /// threads.
    ///
    /// # Errors
    /// [`ServeError::OpenDisk`], [`ServeError::Random`], [`ServeError::Load`].
    pub fn open(config: &Config) -> Result<Self, ServeError> {
        let connector: Arc<dyn Connector> = match config.peer_tls.connector()? {
            Some(tls) => Arc::new(tls),
            None => Arc::new(TcpConnector),
        };
        Ok(Self {
            disk: Arc::new(MachineDisk::open(&config.data_dir)?),
            fresh_disk: DiskId(random()?),
            boot: BootId(random()?),
            clock: Arc::new(MachineClock),
            connector,
            runtime: Runtime::tokio(),
            execution: Execution::Threads,
        })
    }
}

fn random() -> Result<[u8; 16], ServeError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(ServeError::Random)?;
    Ok(bytes)
}
