//! The error of a failed disk operation.

use std::fmt;
use std::io;
use std::sync::Arc;

/// A disk operation failed, and its effect is unknown. This crate never retries it.
///
/// After a failed write or sync, every later call on the same files returns the same fault, as
/// [`DiskFault::Latched`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum DiskFault {
    /// The operation failed during this call.
    #[error("could not {operation} {file}")]
    Failed {
        /// The operation that failed.
        operation: Operation,
        /// The file.
        file: String,
        /// The error of the operating system.
        #[source]
        source: Arc<io::Error>,
    },
    /// An earlier write or sync failed, so nothing is written any more. After a failed sync it is
    /// unknown what is durable. The process must restart and read everything back.
    #[error(
        "an earlier write or sync failed (could not {operation} {file}); restart the process to write again"
    )]
    Latched {
        /// The operation that failed.
        operation: Operation,
        /// The file.
        file: String,
        /// The error of the operating system.
        #[source]
        source: Arc<io::Error>,
    },
}

impl DiskFault {
    pub(crate) fn new(operation: Operation, file: &str, source: io::Error) -> Self {
        Self::Failed { operation, file: file.to_owned(), source: Arc::new(source) }
    }

    /// The same fault as [`DiskFault::Latched`], which every later call returns.
    pub(crate) fn latched(&self) -> Self {
        let (Self::Failed { operation, file, source } | Self::Latched { operation, file, source }) =
            self;
        Self::Latched { operation: *operation, file: file.clone(), source: source.clone() }
    }

    /// The kind of the operating system's error.
    pub fn io_kind(&self) -> io::ErrorKind {
        let (Self::Failed { source, .. } | Self::Latched { source, .. }) = self;
        source.kind()
    }
}

/// A disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// List the directory.
    List,
    /// Read a file.
    Read,
    /// Create a file.
    Create,
    /// Open a file.
    Open,
    /// Write to a file.
    Write,
    /// Reserve space for a file.
    Allocate,
    /// Make a file durable.
    Sync,
    /// Rename a file.
    Rename,
    /// Remove a file.
    Remove,
    /// Make the directory durable.
    SyncDirectory,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::List => "list",
            Self::Read => "read",
            Self::Create => "create",
            Self::Open => "open",
            Self::Write => "write",
            Self::Allocate => "allocate space for",
            Self::Sync => "sync",
            Self::Rename => "rename",
            Self::Remove => "remove",
            Self::SyncDirectory => "sync the directory of",
        })
    }
}
