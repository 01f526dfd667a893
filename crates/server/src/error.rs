//! Errors that stop a node or prevent its start.

use std::path::PathBuf;

use leasehold_disk::{IdentityError, OpenDiskError};
use leasehold_host::{CannotListen, PortEnded, TaskFailure};
use leasehold_raft::{NodeFailure, StartError};

/// Why a node did not start, or stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The node cannot listen on a configured address.
    #[error(transparent)]
    Listen(#[from] CannotListen),
    /// The metrics port cannot be opened.
    #[error(transparent)]
    Monitor(#[from] leasehold_host::MonitorError),
    /// A file for TLS or for the access rules cannot be used any more.
    #[error(transparent)]
    Load(#[from] leasehold_net::LoadError),
    /// The open file limit is too low.
    #[error(transparent)]
    Files(#[from] leasehold_host::TooFewFiles),
    /// The threads for clients cannot be started.
    #[error("the threads that serve clients cannot be started")]
    Threads(#[source] std::io::Error),
    /// The operating system returned no random bytes.
    #[error("the operating system returned no random bytes")]
    Random(#[source] getrandom::Error),
    /// The data directory cannot be opened.
    #[error(transparent)]
    OpenDisk(#[from] OpenDiskError),
    /// The data directory cannot be used by this node.
    #[error("the data directory {} cannot be used", path.display())]
    Identity {
        /// The directory.
        path: PathBuf,
        /// The reason.
        #[source]
        source: IdentityError,
    },
    /// The data directory has a format that no release reads.
    #[error(
        "a build before version 0.1.0 wrote the data directory {}, so this version cannot open it. \
         Nothing was changed. To move the cluster, start its nodes with the old version, and run \
         `leasehold cluster backup FILE` with that version. Then stop these nodes, start this \
         version on empty data directories, and run `leasehold cluster restore FILE`",
        path.display()
    )]
    Prerelease {
        /// The directory.
        path: PathBuf,
    },
    /// The data of a stopped node cannot be read.
    #[error("the data directory cannot be read")]
    Read(#[source] StartError),
    /// The node did not start.
    #[error("the node did not start")]
    Start(#[source] StartError),
    /// The node stopped because of a failure.
    #[error("the node stopped because of a failure")]
    Failed(#[source] NodeFailure),
    /// An essential background task ended.
    #[error(transparent)]
    Task(TaskFailure),
    /// One of the two ports is no longer served.
    #[error(transparent)]
    Port(#[from] PortEnded),
}
