//! Tasks and timers.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

/// Runs background tasks and timers. A simulator has its own runtime, with virtual time.
pub trait Runtime: Debug + Send + Sync + 'static {
    /// Starts a background task.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// The current time.
    fn now(&self) -> Instant;

    /// Waits until this time.
    fn sleep_until(&self, time: Instant) -> BoxFuture<'static, ()>;
}

impl dyn Runtime {
    /// Waits until `time`. With `None` it waits forever, so that `select!` skips its branch.
    pub async fn sleep_until_some(&self, time: Option<Instant>) {
        match time {
            Some(time) => self.sleep_until(time).await,
            None => std::future::pending().await,
        }
    }

    /// Waits for this long.
    pub fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.sleep_until(self.now() + duration)
    }

    /// Runs a future until this time. Returns `None` if it is not ready by then.
    pub async fn timeout_at<F: Future>(&self, time: Instant, future: F) -> Option<F::Output> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.sleep_until(time) => None,
        }
    }

    /// Runs a future for at most this long. Returns `None` if it is not ready by then.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        self.timeout_at(self.now() + limit, future).await
    }
}

/// The tokio runtime in which the caller runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tokio;

impl Runtime for Tokio {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep_until(&self, time: Instant) -> BoxFuture<'static, ()> {
        tokio::time::sleep_until(time).boxed()
    }
}
