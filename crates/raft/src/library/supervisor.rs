//! Supervises core tasks: if one of them panics or ends early, the whole node fails.
//!
//! Without this, a node whose proposer has died could still win elections, but would grant no
//! leases. The consensus library has core tasks too, for example those that replicate to a peer,
//! and drops most of their join handles. So the library runs on [`SupervisedRuntime`], a wrapper of
//! the runtime. It gives each task the supervisor of the task that spawned it, and reports panics
//! to that supervisor.

use std::future::Future;
use std::io;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use leasehold_host::TaskFailure;
use openraft_rt::{AsyncRuntime, OptionalSend, task_local};

task_local! {
    static SUPERVISOR: Supervisor;
}

/// Receives the failures of one node's core tasks.
#[derive(Clone)]
pub(crate) struct Supervisor {
    task: &'static str,
    report: Arc<dyn Fn(TaskFailure) + Send + Sync>,
}

impl Supervisor {
    /// Creates a supervisor that calls `report` for every core task that fails.
    pub(crate) fn new(report: impl Fn(TaskFailure) + Send + Sync + 'static) -> Self {
        Self { task: "node", report: Arc::new(report) }
    }

    /// Runs `start`, and supervises the tasks that `start` spawns on [`SupervisedRuntime`],
    /// directly or through other tasks. Their failures are reported under the name `task`.
    pub(crate) fn start<T>(&self, task: &'static str, start: impl FnOnce() -> T) -> T {
        SUPERVISOR.sync_scope(Self { task, report: self.report.clone() }, start)
    }

    /// Spawns a core task that must not end before the node stops.
    pub(crate) fn spawn<RT: AsyncRuntime>(
        &self,
        task: &'static str,
        run: impl Future<Output = ()> + Send + 'static,
    ) -> <RT as AsyncRuntime>::JoinHandle<()> {
        let report = self.report.clone();
        let run = async move {
            run.await;
            report(TaskFailure::returned(task));
        };
        self.start(task, || SupervisedRuntime::<RT>::spawn(run))
    }

    /// Runs a core task on the current thread, and reports a panic.
    pub(crate) fn run(&self, task: &'static str, run: impl FnOnce()) {
        if let Err(payload) = catch_unwind(AssertUnwindSafe(run)) {
            (self.report)(TaskFailure::panicked(task, &*payload));
        }
    }

    async fn watch<F: Future>(self, future: F) -> F::Output {
        let future = SUPERVISOR.scope(self.clone(), future);
        match AssertUnwindSafe(future).catch_unwind().await {
            Ok(output) => output,
            Err(payload) => {
                (self.report)(TaskFailure::panicked(self.task, &*payload));
                resume_unwind(payload)
            }
        }
    }
}

/// The runtime `RT`, with tasks that report panics to the [`Supervisor`] of the task that spawned
/// them.
#[derive(Debug)]
pub(crate) struct SupervisedRuntime<RT>(PhantomData<fn() -> RT>);

impl<RT: AsyncRuntime> AsyncRuntime for SupervisedRuntime<RT> {
    type JoinError = RT::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = RT::JoinHandle<T>;
    type Sleep = RT::Sleep;
    type Instant = RT::Instant;
    type TimeoutError = RT::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = RT::Timeout<R, T>;
    type ThreadLocalRng = RT::ThreadLocalRng;
    type Mpsc = RT::Mpsc;
    type Watch = RT::Watch;
    type Oneshot = RT::Oneshot;
    type Mutex<T: OptionalSend + 'static> = RT::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Boxed, because the runtime's code for a task is compiled again for each type of future.
        let future = future.boxed();
        match SUPERVISOR.try_get() {
            Ok(supervisor) => RT::spawn(supervisor.watch(future)),
            // The spawning task has no supervisor, so the new task gets none either.
            Err(_) => RT::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        RT::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        RT::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        RT::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        RT::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        RT::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        RT::thread_rng()
    }

    fn new(_: usize) -> Self {
        Self(PhantomData)
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        RT::new(1).block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        RT::spawn_blocking(work)
    }
}
