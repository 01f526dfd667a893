//! The client's machine: a runtime with virtual time, whose tasks run only when the test says so.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_clock::Clock;
use leasehold_net::Runtime;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::tests::support::ManualClock;

/// Also the waker of all its tasks.
pub struct Machine {
    pub clock: Arc<ManualClock>,
    booted: Instant,
    tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
    timers: Mutex<Vec<(Instant, oneshot::Sender<()>)>>,
    is_woken: AtomicBool,
}

impl Machine {
    pub fn new() -> Self {
        let (clock, tasks, timers, is_woken) = Default::default();
        Self { clock, booted: Instant::now(), tasks, timers, is_woken }
    }

    /// The time until the next timer fires.
    pub fn next_timer(&self) -> Option<Duration> {
        let mut timers = self.timers.lock();
        timers.retain(|(_, timer)| !timer.is_closed());
        timers.iter().map(|(at, _)| *at).min().map(|at| at - self.now())
    }

    pub fn fire_timers(&self) {
        let now = self.now();
        self.timers.lock().retain(|(at, _)| *at > now);
    }

    pub fn poll_tasks(&self, context: &mut Context<'_>) {
        self.is_woken.store(false, Ordering::Relaxed);
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.retain_mut(|task| task.poll_unpin(context).is_pending());
        self.tasks.lock().extend(tasks);
    }

    pub fn is_woken(&self) -> bool {
        self.is_woken.load(Ordering::Relaxed)
    }

    pub fn has_tasks(&self) -> bool {
        !self.tasks.lock().is_empty()
    }
}

impl Runtime for Machine {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.tasks.lock().push(task);
        self.is_woken.store(true, Ordering::Relaxed);
    }

    /// As in tokio, this clock stands still while the machine is suspended.
    fn now(&self) -> Instant {
        self.booted + self.clock.read().monotonic
    }

    fn sleep_until(&self, time: Instant) -> BoxFuture<'static, ()> {
        let (timer, fired) = oneshot::channel();
        self.timers.lock().push((time, timer));
        fired.map(drop).boxed()
    }
}

impl Wake for Machine {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machine").finish_non_exhaustive()
    }
}
