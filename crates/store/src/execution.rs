//! Runs blocking work on threads, or on async tasks in a simulation.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use leasehold_net::Runtime;
use tokio::task::JoinError;

/// Where the writer and the reads run. Both block the thread that runs them.
#[derive(Clone, Debug, Default)]
pub enum Execution {
    /// On dedicated threads, as in production.
    #[default]
    Threads,
    /// On async tasks, with simulated commits. For a deterministic simulator, which has no threads
    /// and no real disk.
    Tasks {
        /// Simulated duration of a commit.
        commit: Duration,
        /// Runs the tasks.
        runtime: Arc<dyn Runtime>,
    },
}

impl Execution {
    /// Runs `work` and waits for its result. An error means that `work` panicked.
    pub(crate) async fn run<T, F>(&self, work: F) -> Result<T, JoinError>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work).await,
            Self::Tasks { .. } => Ok(work()),
        }
    }

    /// Starts a background task.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self {
            Self::Threads => drop(tokio::spawn(task)),
            Self::Tasks { runtime, .. } => runtime.spawn(task.boxed()),
        }
    }
}
