//! The runtime of this process, and the rule for forks: a child never touches what it inherits.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{io, mem, process, thread};

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};

use crate::error::inherited;

static FORKS: AtomicU32 = AtomicU32::new(0);
static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// Python calls this before interpreter shutdown.
#[pyfunction]
pub(crate) fn begin_exit() {
    IS_EXITING.store(true, Ordering::Relaxed);
}

pub(crate) fn is_exiting() -> bool {
    IS_EXITING.load(Ordering::Relaxed)
}

/// Python calls this in each forked child.
#[pyfunction]
pub(crate) fn count_fork() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// Identifies this process by pid and fork count. The pid alone is not enough, because pids are
/// reused. The count alone is not enough, because C code can fork without telling Python.
#[pyfunction]
pub(crate) fn this_process() -> (u32, u32) {
    (process::id(), FORKS.load(Ordering::Relaxed))
}

/// A value that only the process that created it may use. A forked child does not even drop it,
/// because that would remove the parent's connections from the epoll instance that both share.
pub(crate) struct Local<T> {
    owner: (u32, u32),
    value: Option<T>,
}

impl<T> Local<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { owner: this_process(), value: Some(value) }
    }

    /// The value, or `None` in a forked child.
    pub(crate) fn own(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.owner == this_process())
    }

    /// The value, or an exception in a forked child.
    pub(crate) fn get(&self) -> PyResult<&T> {
        self.own().ok_or_else(inherited)
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.own().is_none() {
            mem::forget(self.value.take());
        }
    }
}

/// Never locked during a fork, because only threads with the GIL lock it.
static PROCESS: Mutex<Option<Local<Process>>> = Mutex::new(None);

/// State shared by all clients of one process.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) runtime: Handle,
    /// Signals interpreter exit, which waits until all receivers are dropped.
    exit: watch::Sender<()>,
}

impl Process {
    /// Starts the runtime at its first use in each process, because a fork copies no threads.
    pub(crate) fn current() -> io::Result<Self> {
        let mut current = PROCESS.lock();
        if let Some(process) = current.as_ref().and_then(Local::own) {
            return Ok(process.clone());
        }
        // No worker threads, because idle ones wait in a global table of `parking_lot`. A child
        // would inherit their entries.
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let process = Self { runtime: runtime.handle().clone(), exit: watch::Sender::new(()) };
        let run = move || runtime.block_on(pending::<()>());
        thread::Builder::new().name("leasehold".into()).spawn(run)?;
        *current = Some(Local::new(process.clone()));
        Ok(process)
    }

    /// Runs `work` when the returned value is dropped, or at interpreter exit. [`announce_exit`]
    /// waits for it.
    pub(crate) fn defer(&self, work: impl Future<Output = ()> + Send + 'static) -> Deferred {
        let ((deferred, dropped), mut exit) = (oneshot::channel(), self.exit.subscribe());
        self.runtime.spawn(async move {
            tokio::select! {
                _ = dropped => {}
                _ = exit.changed() => {}
            }
            work.await;
            drop(exit);
        });
        deferred
    }
}

/// See [`Process::defer`].
pub(crate) type Deferred = oneshot::Sender<!>;

/// Starts all deferred work. The future waits for its end. `None` if this process has no runtime.
pub(crate) fn announce_exit() -> Option<impl Future<Output = ()>> {
    let exit = PROCESS.lock().as_ref()?.own()?.exit.clone();
    exit.send_replace(());
    Some(async move { exit.closed().await })
}
