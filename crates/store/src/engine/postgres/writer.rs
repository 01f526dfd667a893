//! The writer: one task that applies queued requests in groups, each in one transaction.
//!
//! If the database refuses a transaction, the writer tries half of its requests, until it has
//! isolated the one that fails. So one request cannot hold up all others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use leasehold_types::Fault;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::connector::{Connector, Link};
use super::transaction::{
    BUSY, NotTried, PAUSE, TRIES_BEFORE_WAIT, TRIES_MAX, TransactionError, Tried, WAIT_AFTER,
    transact, wait_for_mark,
};
use crate::engine::health::Latch;
use crate::engine::queue::{Job, Orders};
use crate::engine::redb::writer::{Alarm, BYTES_MAX, REQUESTS_MAX, SlowLog, is_stale};
use crate::fault::StorageFault;

/// Limit on the extra connections that wait for locked marks.
const LOCK_WAITS_MAX: usize = 4;

struct Writer {
    connector: Connector,
    link: Option<Link>,
    orders: Orders,
    /// Limit on the requests in the next transaction.
    room: usize,
    /// Each task waits for the mark of a busy resource. It returns the resource, and its connection
    /// if that holds the lock.
    lock_waits: JoinSet<(String, Option<Link>)>,
    /// The resources of these tasks.
    awaited: BTreeSet<String>,
    stale_refused: Arc<AtomicU64>,
}

/// Starts the writer. The receiver gets a message when it has answered all requests of the closed
/// queue.
pub(crate) fn write_for(
    orders: Orders,
    connector: Connector,
    stale_refused: &Arc<AtomicU64>,
    latch: &Latch,
) -> oneshot::Receiver<Result<(), StorageFault>> {
    let (ended, end) = oneshot::channel();
    let (alarm, stale_refused) = (Alarm(latch.clone()), stale_refused.clone());
    let writer = Writer {
        connector,
        link: None,
        orders,
        room: REQUESTS_MAX,
        lock_waits: JoinSet::new(),
        awaited: BTreeSet::new(),
        stale_refused,
    };
    tokio::spawn(async move {
        let _alarm = alarm;
        writer.run().await;
        let _nobody_waits = ended.send(Ok(()));
    });
    end
}

impl Writer {
    async fn run(mut self) {
        let mut slow_log = SlowLog::default();
        loop {
            let with_lock = tokio::select! {
                biased;
                Some(Ok((resource, link))) = self.lock_waits.join_next() => {
                    self.awaited.remove(&resource);
                    link
                }
                is_open = self.orders.wait() => if is_open { None } else { return },
            };
            let jobs = self.take();
            if jobs.is_empty() {
                // Dropping the connection releases its lock.
                continue;
            }
            self.link = with_lock.or(self.link.take());
            let began = Instant::now();
            match self.transact(&jobs).await {
                Ok(outcomes) => {
                    slow_log.record("the database", began);
                    self.room = (2 * self.room).min(REQUESTS_MAX);
                    if outcomes.iter().all(Result::is_err) {
                        tokio::time::sleep(PAUSE).await;
                    }
                    // In reverse, because each job that is given back comes before the last one.
                    for (job, outcome) in jobs.into_iter().zip(outcomes).rev() {
                        self.finish(job, outcome, began);
                    }
                }
                Err(TransactionError::RolledBack(_)) if jobs.len() > 1 => {
                    self.room = jobs.len() / 2;
                    jobs.into_iter().rev().for_each(|job| self.orders.give_back(job));
                }
                Err(error) => {
                    let fault = Fault::from(error);
                    jobs.into_iter().for_each(|job| fail(job, fault.clone()));
                }
            }
        }
    }

    fn take(&self) -> Vec<Job> {
        let (mut jobs, mut bytes) = (Vec::new(), 0);
        while jobs.len() < self.room {
            let Some(job) = self.orders.next(bytes >= BYTES_MAX) else { break };
            if job.pipeline.as_ref().is_some_and(|pipeline| pipeline.is_broken()) {
                let why = String::from("an earlier write of this stream failed; open a new stream");
                job.answer(Err(Fault::Database { why }));
                continue;
            }
            bytes += job.request.bytes() as u64;
            jobs.push(job);
        }
        jobs
    }

    /// Applies requests in one transaction.
    async fn transact(&mut self, jobs: &[Job]) -> Result<Vec<Tried>, TransactionError> {
        let link = match self.link.take().filter(|link| self.connector.is_current(link)) {
            Some(link) => link,
            None => self.connector.connect(true).await?,
        };
        let requests: Vec<_> = jobs.iter().map(|job| &job.request).collect();
        let work = transact(&link, &requests, None);
        let done = self.connector.watch(&link, work).await;
        if !matches!(done, Err(TransactionError::Lost(_))) {
            self.link = Some(link);
        }
        Ok(done?.0)
    }

    /// Waits for a mark on an extra connection, because the writes to other resources must go on.
    fn start_lock_wait(&mut self, resource: &str) {
        if self.awaited.len() == LOCK_WAITS_MAX || !self.awaited.insert(resource.to_owned()) {
            return;
        }
        let (connector, resource) = (self.connector.clone(), resource.to_owned());
        self.lock_waits.spawn(async move {
            let locked = async {
                let link = connector.connect(true).await?;
                let is_locked = connector.watch(&link, wait_for_mark(&link, &resource)).await?;
                Ok(is_locked.then_some(link))
            };
            let link = locked.await.unwrap_or_else(|error: TransactionError| {
                tracing::debug!(?error, resource, "cannot wait for a locked mark; retries go on");
                None
            });
            (resource, link)
        });
    }

    fn finish(&mut self, mut job: Job, tried: Tried, began: Instant) {
        match tried {
            Ok(outcome) => {
                if outcome.as_ref().is_err_and(is_stale) {
                    self.stale_refused.fetch_add(1, Ordering::Relaxed);
                }
                job.answer(Ok(outcome));
            }
            Err(NotTried::Busy) if job.tries == TRIES_MAX => {
                fail(job, Fault::Database { why: BUSY.into() });
            }
            Err(NotTried::Busy) => {
                job.tries += 1;
                if job.tries.is_multiple_of(TRIES_BEFORE_WAIT) || began.elapsed() >= WAIT_AFTER {
                    self.start_lock_wait(job.request.resource());
                }
                self.orders.give_back(job);
            }
            Err(NotTried::NoRoom) => self.orders.give_back(job),
        }
    }
}

/// The client must repeat the request before later ones of the same stream are applied, because
/// these would make it stale.
fn fail(job: Job, fault: Fault) {
    job.pipeline.iter().for_each(crate::engine::queue::Pipeline::break_off);
    job.answer(Err(fault));
}
