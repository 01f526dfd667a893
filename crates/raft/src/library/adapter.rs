//! Type-erased access to the tasks and timers of openraft's runtime.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_net::Runtime;
use openraft_rt::{AsyncRuntime, Instant as _};
use tokio::time::Instant;

/// Implements [`Runtime`] for the openraft runtime `RT`.
#[derive(Debug)]
pub(crate) struct Adapter<RT: AsyncRuntime> {
    /// The same instant on both clocks, for converting between them.
    origin: (RT::Instant, Instant),
}

impl<RT: AsyncRuntime> Adapter<RT> {
    pub(crate) fn new() -> Self {
        Self { origin: (RT::Instant::now(), Instant::now()) }
    }
}

impl<RT: AsyncRuntime> Runtime for Adapter<RT> {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(RT::spawn(task));
    }

    fn now(&self) -> Instant {
        self.origin.1 + self.origin.0.elapsed()
    }

    fn sleep_until(&self, time: Instant) -> BoxFuture<'static, ()> {
        RT::sleep(time.saturating_duration_since(self.now())).boxed()
    }
}
