//! The writer: one thread that owns the open database and commits requests in groups.
//!
//! The writer applies all queued requests in one transaction, and answers them when its commit is
//! durable. Meanwhile the next group gathers in the queue, so a busier store shares each sync among
//! more requests. The writer never waits for a group to fill. In a simulator the writer is an async
//! task instead of a thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use leasehold_net::Runtime;
use leasehold_types::{StoreRefusal, with_causes};
use tokio::sync::oneshot;
use tracing::{error, warn};

use crate::engine::Engine;
use crate::engine::health::Latch;
use crate::engine::queue::Orders;
use crate::execution::Execution;
use crate::fault::StorageFault;
use crate::rules::Outcome;

/// Limit on the requests in one transaction.
pub(crate) const REQUESTS_MAX: usize = 1_024;
/// A transaction that has reached this size takes only small calls, because all its callers wait
/// for the commit. The size includes the requests and the values that they write.
pub(crate) const BYTES_MAX: u64 = 1 << 20;
/// A transaction that has reached this size takes no more requests, because even a small call can
/// rewrite long values.
const BYTES_MAX_OF_ALL: u64 = 4 << 20;

/// A transaction that takes this long is logged, but only one in [`SLOW_LOG_GAP`].
const SLOW: Duration = Duration::from_millis(200);
const SLOW_LOG_GAP: Duration = Duration::from_secs(30);

/// A rate-limited log of slow transactions. It holds the time of its last line.
#[derive(Default)]
pub(crate) struct SlowLog(Option<Instant>);

impl SlowLog {
    /// Records a transaction that has just ended. `storage` names the disk or the database.
    pub(crate) fn record(&mut self, storage: &str, began: Instant) {
        let took = began.elapsed();
        if took >= SLOW && self.0.is_none_or(|logged| logged.elapsed() >= SLOW_LOG_GAP) {
            warn!("{storage} is slow: a transaction with its sync took {took:.1?}");
            self.0 = Some(Instant::now());
        }
    }
}

pub(crate) struct Writer<E> {
    pub(crate) engine: E,
    pub(crate) orders: Orders,
    pub(crate) latch: Latch,
    pub(crate) stale_refused: Arc<AtomicU64>,
}

impl<E: Engine> Writer<E> {
    /// Starts the writer. The receiver gets the writer's result when the writer ends, or an error
    /// if the writer panicked.
    pub(crate) fn start(
        self,
        execution: Execution,
    ) -> std::io::Result<oneshot::Receiver<Result<(), StorageFault>>> {
        let (ended, end) = oneshot::channel();
        let alarm = Alarm(self.latch.clone());
        match execution {
            Execution::Threads => {
                thread::Builder::new().name("store-writer".into()).spawn(move || {
                    let _alarm = alarm;
                    let _nobody_waits = ended.send(self.run_on_a_thread());
                })?;
            }
            Execution::Tasks { commit, runtime } => {
                let timer = runtime.clone();
                let task = async move {
                    let _alarm = alarm;
                    let _nobody_waits = ended.send(self.run_on_a_task(commit, &*timer).await);
                };
                runtime.spawn(task.boxed());
            }
        }
        Ok(end)
    }

    fn run_on_a_thread(mut self) -> Result<(), StorageFault> {
        let mut slow_log = SlowLog::default();
        while self.orders.blocking_wait() {
            let began = Instant::now();
            self.serve_group()?;
            slow_log.record("the disk", began);
        }
        self.close()
    }

    async fn run_on_a_task(
        mut self,
        commit: Duration,
        runtime: &dyn Runtime,
    ) -> Result<(), StorageFault> {
        while self.orders.wait().await {
            runtime.sleep(commit).await;
            self.serve_group()?;
        }
        self.close()
    }

    fn close(self) -> Result<(), StorageFault> {
        self.engine.close().inspect_err(|fault| self.latch.close(with_causes(fault)))
    }

    /// Applies one group of queued requests in one transaction, and answers them. If the storage
    /// fails, all queued requests get the fault, and the store stops.
    fn serve_group(&mut self) -> Result<(), StorageFault> {
        let mut jobs = Vec::new();
        let orders = &self.orders;
        let served = self.engine.transact(|group| {
            let mut outcomes = Vec::new();
            let mut taken = 0;
            while jobs.len() < REQUESTS_MAX && taken + group.bytes() < BYTES_MAX_OF_ALL {
                let only_small = taken + group.bytes() >= BYTES_MAX;
                let Some(job) = orders.next(only_small) else { break };
                jobs.push(job);
                let job = &jobs[jobs.len() - 1];
                let before = group.bytes();
                outcomes.push(group.apply(job.source.caller, &job.request)?);
                taken += job.request.bytes() as u64;
                orders.charge(job.source, group.bytes().saturating_sub(before));
            }
            Ok(outcomes)
        });
        match served {
            Ok(outcomes) => {
                for (job, outcome) in jobs.into_iter().zip(outcomes) {
                    self.count(&outcome);
                    job.answer(Ok(outcome));
                }
                Ok(())
            }
            Err(fault) => {
                let why = with_causes(&fault);
                error!(why, "the disk failed: the store is stopping");
                self.latch.close(why);
                for job in jobs {
                    job.answer(Err(fault.to_fault()));
                }
                self.orders.refuse_all(&fault.to_fault());
                Err(fault)
            }
        }
    }

    fn count(&self, outcome: &Outcome) {
        if let Err(refusal) = outcome
            && is_stale(refusal)
        {
            self.stale_refused.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Whether a request was refused because its token or sequence is stale.
pub(crate) fn is_stale(refusal: &StoreRefusal) -> bool {
    match refusal {
        StoreRefusal::StaleToken { .. }
        | StoreRefusal::StaleSequence { .. }
        | StoreRefusal::BelowFloor { .. } => true,
        StoreRefusal::WrongCluster { .. }
        | StoreRefusal::WrongDatabase
        | StoreRefusal::VersionMismatch { .. }
        | StoreRefusal::MarkChanged { .. }
        | StoreRefusal::ValueTooLarge { .. }
        | StoreRefusal::TooManyResources { .. }
        | StoreRefusal::TooManyBytes { .. }
        | StoreRefusal::DiskFull { .. } => false,
    }
}

/// Stops the store if the writer panics, because then nothing applies writes any more.
pub(crate) struct Alarm(pub(crate) Latch);

impl Drop for Alarm {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.close(StorageFault::Panicked.to_string());
        }
    }
}
