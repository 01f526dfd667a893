//! Runs blocking work on threads, or on the tasks of a simulator.

use std::io;
use std::time::Duration;

use openraft_rt::AsyncRuntime;

/// Where blocking work runs: disk fsyncs, and the encoding and decoding of snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Execution {
    /// On separate threads, for production.
    #[default]
    Threads,
    /// On the runtime's tasks, for a deterministic simulator without threads. Each piece of work
    /// takes the simulated time `sync`.
    Tasks {
        /// Simulated duration of an fsync.
        sync: Duration,
    },
}

impl Execution {
    pub(crate) async fn run<RT, T, F>(self, work: F) -> io::Result<T>
    where
        RT: AsyncRuntime,
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        match self {
            Self::Threads => RT::spawn_blocking(work).await,
            Self::Tasks { sync } => {
                RT::sleep(sync).await;
                Ok(work())
            }
        }
    }
}
