//! The error of a failed disk operation.

use std::io;
use std::sync::Arc;

/// A disk operation failed, and its effect is unknown. This crate never retries it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DiskFault {
    /// The operation failed during this call.
    #[error("could not {operation} {file}")]
    Failed {
        /// The operation, such as `sync`.
        operation: &'static str,
        /// The file.
        file: String,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
    /// An earlier write or fsync failed, so nothing is written any more. After a failed fsync it is
    /// unknown what is durable. The process must restart and recover its state from the disk.
    #[error("the process must restart to write again, because an earlier write or sync failed")]
    Latched(#[source] Arc<DiskFault>),
}

impl DiskFault {
    /// Converts this fault into the sticky error that all later calls return.
    pub(crate) fn latched(&self) -> Self {
        Self::Latched(Arc::new(self.clone()))
    }
}

/// Adds the operation and the file name to an I/O error.
pub(crate) fn io_context(operation: &'static str, file: &str) -> impl Fn(io::Error) -> DiskFault {
    move |error| DiskFault::Failed { operation, file: file.to_owned(), source: Arc::new(error) }
}
