//! Rust futures that Python polls, and the wakers that say when to poll again.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::{Arc, Condvar, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::task::JoinSet;

use crate::error::Failure;
use crate::process::{Local, Process, announce_exit};

/// Converts a result for Python. That can run any Python code, so it must not happen under a lock.
type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
type Running = Pin<Box<dyn Future<Output = Conversion> + Send>>;

/// A future that advances only while Python polls it. So no acquire completes after its
/// cancellation.
#[pyclass(frozen)]
pub(crate) struct Call {
    running: Local<Mutex<Option<Running>>>,
    result: OnceLock<Py<PyAny>>,
    thread: Arc<ThreadWaker>,
}

impl Call {
    pub(crate) fn new<T, E: Into<PyErr> + Send + 'static>(
        future: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let future = async move {
            let result = future.await;
            Box::new(move |py: Python<'_>| result.map_err(Into::<PyErr>::into)?.into_py_any(py))
                as Conversion
        };
        let future: Running = Box::pin(future);
        Self {
            running: Local::new(Mutex::new(Some(future))),
            result: OnceLock::new(),
            thread: Arc::default(),
        }
    }

    /// Runs a future that does network IO as a task, because its timeouts must not expire while
    /// Python waits for the GIL. The task starts at the first poll, and is aborted with the call.
    pub(crate) fn spawn<T>(
        future: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Self::new(async move {
            let mut task = JoinSet::new();
            task.spawn(future);
            join(&mut task).await
        })
    }
}

/// Python has checked that `seconds` is not negative. It may be infinite.
pub(crate) fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

/// Completes all deferred work. `None` if this process has no runtime.
#[pyfunction]
pub(crate) fn finish() -> Option<Call> {
    let done = announce_exit()?;
    Some(Call::new(async move {
        done.await;
        PyResult::Ok(())
    }))
}

/// Waits for the only task of a set. Cancel safe.
pub(crate) async fn join<T: 'static>(task: &mut JoinSet<T>) -> T {
    task.join_next().await.expect("the set has a task").expect("the task does not panic")
}

#[pymethods]
impl Call {
    /// Returns whether the result is ready. If not, the waker later posts `key` to the inbox, or
    /// wakes [`Self::sleep`] if there is no inbox.
    fn poll(&self, py: Python<'_>, inbox: Option<&Inbox>, key: u64) -> PyResult<bool> {
        let convert = {
            let mut running = self.running.get()?.lock();
            let over = || PyRuntimeError::new_err("the call is over");
            let future = running.as_mut().ok_or_else(over)?;
            let waker = match inbox {
                Some(inbox) => {
                    Waker::from(Arc::new(InboxWaker { queue: Arc::clone(inbox.0.get()?), key }))
                }
                None => Waker::from(Arc::clone(&self.thread)),
            };
            let _entered = Process::current()?.runtime.enter();
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Pending => return Ok(false),
                Poll::Ready(convert) => {
                    *running = None;
                    convert
                }
            }
        };
        Ok(self.result.set(convert(py)?).is_ok())
    }

    /// Blocks this thread until the call should be polled again, or the timeout expires.
    fn sleep(&self, py: Python<'_>, seconds: f64) -> PyResult<()> {
        self.running.get()?;
        py.detach(|| self.thread.sleep(Duration::from_secs_f64(seconds)));
        Ok(())
    }

    #[getter]
    fn result(&self) -> Option<&Py<PyAny>> {
        self.result.get()
    }

    /// Drops the future, unless it has completed or was inherited across a fork.
    fn cancel(&self) {
        if let Some(running) = self.running.own() {
            running.lock().take();
        }
    }
}

/// Wakes the thread that waits for a call. It uses the standard library, because `parking_lot`
/// keeps waiting threads in a global table, which a forked child would inherit.
#[derive(Default)]
struct ThreadWaker {
    is_woken: std::sync::Mutex<bool>,
    changed: Condvar,
}

pub(crate) const NO_PANIC: &str = "no thread panics under this lock";

impl ThreadWaker {
    fn sleep(&self, limit: Duration) {
        let is_woken = self.is_woken.lock().expect(NO_PANIC);
        let waited = self.changed.wait_timeout_while(is_woken, limit, |is_woken| !*is_woken);
        *waited.expect(NO_PANIC).0 = false;
    }
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        *self.is_woken.lock().expect(NO_PANIC) = true;
        self.changed.notify_one();
    }
}

/// The keys of the calls that should be polled again. Its file descriptor is readable while there
/// are any.
#[pyclass(frozen)]
pub(crate) struct Inbox(Local<Arc<Queue>>);

/// The pipe holds at most one byte, however many keys are queued, so it is never full.
struct Queue {
    keys: Mutex<Vec<u64>>,
    reader: PipeReader,
    writer: PipeWriter,
}

#[pymethods]
impl Inbox {
    #[new]
    fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        Ok(Self(Local::new(Arc::new(Queue { keys: Mutex::default(), reader, writer }))))
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.reader.as_raw_fd())
    }

    /// Removes all keys. A forked child gets `None`, because the byte in the pipe is its parent's.
    fn take(&self) -> io::Result<Option<Vec<u64>>> {
        let Some(queue) = self.0.own() else { return Ok(None) };
        let keys = std::mem::take(&mut *queue.keys.lock());
        if !keys.is_empty() {
            (&queue.reader).read_exact(&mut [0])?;
        }
        Ok(Some(keys))
    }
}

/// Wakes the task or greenlet that waits for a call.
struct InboxWaker {
    queue: Arc<Queue>,
    key: u64,
}

impl Wake for InboxWaker {
    fn wake(self: Arc<Self>) {
        let mut keys = self.queue.keys.lock();
        keys.push(self.key);
        let is_first = keys.len() == 1;
        drop(keys);
        if is_first {
            (&self.queue.writer).write_all(&[0]).expect("the pipe is open and has room");
        }
    }
}
