//! Simulated processes, which can be paused, resumed and killed.
//!
//! The simulated runtime has tasks but no processes, and cannot abort a task. Here, every task
//! belongs to a process. The tasks of a stopped process are not polled until the process continues.
//! The tasks of a killed process are dropped wherever they wait, because SIGKILL can end a process
//! at any point.
//!
//! [`ProcessRuntime`] is the runtime for the production code. A new task belongs to the process of
//! the task that starts it. Only the simulator starts tasks in other processes, with [`spawn_in`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_net::Runtime;
use leasehold_raft::AsyncRuntime;
use leasehold_sim_runtime::{SimInstant, SimRuntime, virtual_now};
use openraft_rt::OptionalSend;
use tokio::time::Instant;

/// The id of a process, or [`WORLD`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Pid(u64);

/// The owner of tasks that belong to no process, such as those of the network. It is never stopped.
pub(crate) const WORLD: Pid = Pid(0);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Stopped,
    Dead,
}

struct Process {
    state: State,
    tasks: BTreeMap<u64, Waker>,
    /// The base duration of an fsync, and its current extra delay.
    sync: (Duration, Duration),
}

#[derive(Default)]
struct ProcessTable {
    seed: u64,
    /// Whether tasks sometimes wait for a CPU.
    is_busy: bool,
    slow_syncs: u64,
    /// No fsync begins before this time.
    disks_stall_until: Duration,
    last_pid: u64,
    last_task: u64,
    processes: BTreeMap<Pid, Process>,
}

thread_local! {
    static TABLE: RefCell<ProcessTable> = RefCell::default();
    static CURRENT: Cell<Pid> = const { Cell::new(WORLD) };
}

fn with_table<T>(change: impl FnOnce(&mut ProcessTable) -> T) -> T {
    TABLE.with(|table| change(&mut table.borrow_mut()))
}

/// Forgets all processes of an earlier run on this thread.
pub(crate) fn reset(seed: u64) {
    with_table(|table| *table = ProcessTable { seed, ..ProcessTable::default() });
    CURRENT.set(WORLD);
}

/// Enables random scheduling delays for runnable tasks. They vary the interleaving of a process's
/// tasks, as several threads would.
pub(crate) fn enable_cpu_contention() {
    with_table(|table| table.is_busy = true);
}

/// Creates a process without tasks.
pub(crate) fn new_process() -> Pid {
    with_table(|table| {
        table.last_pid += 1;
        let pid = Pid(table.last_pid);
        let (tasks, sync) = Default::default();
        table.processes.insert(pid, Process { state: State::Running, tasks, sync });
        pid
    })
}

/// A placeholder for the duration of an fsync. The production code is configured with one fixed
/// duration, so this runtime replaces a sleep of exactly this length by the current duration, from
/// [`set_sync`].
pub(crate) const SYNC: Duration = Duration::new(86_400, 1);

pub(crate) fn set_sync(pid: Pid, usual: Duration, longer: Duration) {
    with_table(|table| {
        table.processes.entry(pid).and_modify(|process| process.sync = (usual, longer));
    });
}

/// Stalls all disks until this [`true_time`].
pub(crate) fn stall_disks(until: Duration) {
    with_table(|table| table.disks_stall_until = until);
}

/// Number of fsyncs that took longer than usual.
pub(crate) fn slow_syncs() -> u64 {
    with_table(|table| table.slow_syncs)
}

fn replace_sync(duration: Duration) -> Duration {
    if duration != SYNC {
        return duration;
    }
    with_table(|table| {
        let process = table.processes.get(&CURRENT.get());
        let (usual, longer) = process.map(|process| process.sync).unwrap_or_default();
        let longer = longer + table.disks_stall_until.saturating_sub(true_time());
        table.slow_syncs += u64::from(!longer.is_zero());
        usual + longer
    })
}

/// Whether the process has not been killed.
pub(crate) fn is_alive(pid: Pid) -> bool {
    pid == WORLD || with_table(|table| table.processes.contains_key(&pid))
}

/// Number of tasks of a process that have begun and not ended.
pub(crate) fn tasks(pid: Pid) -> usize {
    with_table(|table| table.processes.get(&pid).map_or(0, |process| process.tasks.len()))
}

/// Stops a process, as SIGSTOP does.
pub(crate) fn stop(pid: Pid) {
    with_table(|table| {
        if let Some(process) = table.processes.get_mut(&pid) {
            process.state = State::Stopped;
        }
    });
}

/// Resumes a stopped process, as SIGCONT does.
pub(crate) fn resume(pid: Pid) {
    change_and_wake(pid, State::Running);
}

/// Kills a process, as SIGKILL does. Its tasks are dropped before virtual time advances.
pub(crate) fn kill(pid: Pid) {
    change_and_wake(pid, State::Dead);
    with_table(|table| table.processes.remove(&pid));
}

fn change_and_wake(pid: Pid, state: State) {
    let wakers: Vec<Waker> = with_table(|table| {
        let Some(process) = table.processes.get_mut(&pid) else { return Vec::new() };
        process.state = state;
        process.tasks.values().cloned().collect()
    });
    wakers.into_iter().for_each(Waker::wake);
}

/// Starts a task in this process. The task never runs if the process is dead.
pub(crate) fn spawn_in(pid: Pid, task: impl Future<Output = ()> + Send + 'static) {
    drop(SimRuntime::spawn(ProcessTask::new(pid, task)));
}

/// Probability that a runnable task must wait for a CPU, per mille. The other tasks of its process
/// keep running.
const WAITS_PER_MILLE: u32 = 30;
/// The longest time that a task waits for a CPU.
const CPU_WAIT_MAX: Duration = Duration::from_millis(1);

/// A task of a process. It is polled only while the process runs, and returns `None` if the process
/// was killed.
struct ProcessTask<F> {
    pid: Pid,
    number: u64,
    inner: Option<Pin<Box<F>>>,
    /// The current scheduling delay.
    wait: Option<Pin<Box<Sleep>>>,
}

type Sleep = <SimRuntime as AsyncRuntime>::Sleep;

impl<F: Future> ProcessTask<F> {
    fn new(pid: Pid, inner: F) -> Self {
        let number = with_table(|table| {
            table.last_task += 1;
            table.last_task
        });
        Self { pid, number, inner: Some(Box::pin(inner)), wait: None }
    }

    /// Occasionally delays the task, as if it were waiting for a CPU.
    fn poll_cpu(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.wait.is_none() && self.pid != WORLD {
            let time = cpu_wait(self.number);
            self.wait = time.map(|time| Box::pin(SimRuntime::sleep(time)));
        }
        if let Some(wait) = &mut self.wait {
            ready!(wait.as_mut().poll(context));
            self.wait = None;
        }
        Poll::Ready(())
    }

    fn admit(&self, waker: &Waker) -> State {
        if self.pid == WORLD {
            return State::Running;
        }
        with_table(|table| match table.processes.get_mut(&self.pid) {
            None => State::Dead,
            Some(process) => {
                process.tasks.entry(self.number).or_insert_with(|| waker.clone());
                process.state
            }
        })
    }

    /// Drops the future. If its destructors start tasks, these belong to the same process.
    fn end(&mut self) {
        let within = CURRENT.replace(self.pid);
        self.inner = None;
        CURRENT.set(within);
        with_table(|table| {
            if let Some(process) = table.processes.get_mut(&self.pid) {
                process.tasks.remove(&self.number);
            }
        });
    }
}

/// The task's current scheduling delay. It depends only on the seed, the task and the time, because
/// poll counts can vary between runs.
fn cpu_wait(task: u64) -> Option<Duration> {
    let now = true_time().as_nanos() as u64;
    let seed = with_table(|table| table.is_busy.then_some(table.seed))?;
    let own = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ task.wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mut random = fastrand::Rng::with_seed(own ^ now.wrapping_mul(0x94D0_49BB_1331_11EB));
    (random.u32(0..1_000) < WAITS_PER_MILLE).then(|| CPU_WAIT_MAX.mul_f64(random.f64()))
}

impl<F: Future> Future for ProcessTask<F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.admit(context.waker()) {
            State::Stopped => return Poll::Pending,
            State::Dead => {
                self.end();
                return Poll::Ready(None);
            }
            State::Running => {}
        }
        ready!(self.poll_cpu(context));
        let pid = self.pid;
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let within = CURRENT.replace(pid);
        let polled = inner.as_mut().poll(context);
        CURRENT.set(within);
        polled.map(|output| {
            self.end();
            Some(output)
        })
    }
}

/// The simulated runtime with processes. The production code runs on it.
#[derive(Debug)]
pub(crate) struct ProcessRuntime;

/// Why a task has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TaskError {
    /// The task's process was killed.
    #[error("the process was killed")]
    Killed,
    /// The task panicked, or the runtime ended.
    #[error(transparent)]
    Runtime(tokio::task::JoinError),
}

/// Waits for the result of a task.
pub(crate) struct TaskHandle<T>(tokio::task::JoinHandle<Option<T>>);

impl<T> Future for TaskHandle<T> {
    type Output = Result<T, TaskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|joined| match joined {
            Ok(output) => output.ok_or(TaskError::Killed),
            Err(error) => Err(TaskError::Runtime(error)),
        })
    }
}

impl AsyncRuntime for ProcessRuntime {
    type JoinError = TaskError;
    type JoinHandle<T: OptionalSend + 'static> = TaskHandle<T>;
    type Sleep = <SimRuntime as AsyncRuntime>::Sleep;
    type Instant = SimInstant;
    type TimeoutError = <SimRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <SimRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <SimRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <SimRuntime as AsyncRuntime>::Mpsc;
    type Watch = <SimRuntime as AsyncRuntime>::Watch;
    type Oneshot = <SimRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <SimRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TaskHandle(SimRuntime::spawn(ProcessTask::new(CURRENT.get(), future)))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        SimRuntime::sleep(replace_sync(duration))
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        SimRuntime::sleep_until(deadline)
    }

    fn timeout<R, F>(duration: Duration, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        SimRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F>
    where
        F: Future<Output = R> + OptionalSend,
    {
        SimRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        matches!(error, TaskError::Runtime(error) if SimRuntime::is_panic(error))
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SimRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        let _ = threads;
        Self
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        SimRuntime::with_seed(with_table(|table| table.seed)).block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        SimRuntime::spawn_blocking(work)
    }
}

/// The shortest timer of a client.
const TIMER_MIN: Duration = Duration::from_micros(10);

impl Runtime for ProcessRuntime {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(<Self as AsyncRuntime>::spawn(task));
    }

    fn now(&self) -> Instant {
        // Only differences matter, so any instant can serve as the epoch.
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + true_time()
    }

    fn sleep_until(&self, time: Instant) -> BoxFuture<'static, ()> {
        // On a slow clock, the deadline may not have passed when the timer fires. Without a minimum
        // wait, the caller would spin at one virtual instant.
        let wait = time.saturating_duration_since(Runtime::now(self)).max(TIMER_MIN);
        SimRuntime::sleep(replace_sync(wait)).boxed()
    }
}

/// Virtual time since the start of the run, unaffected by clock faults.
pub(crate) fn true_time() -> Duration {
    virtual_now()
}

/// Sleeps in virtual time, unaffected by the caller's clock faults.
pub(crate) async fn sleep(duration: Duration) {
    SimRuntime::sleep(duration).await;
}

/// Sleeps until this [`true_time`].
pub(crate) async fn sleep_until(at: Duration) {
    SimRuntime::sleep(at.saturating_sub(true_time())).await;
}
