//! The writer: one task that applies queued requests in groups, each in one transaction.
//!
//! If the database refuses a transaction, the writer bisects the requests to isolate the failing
//! one. So one request cannot block all others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use leasehold_types::Fault;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::connection::Connection;
use super::connector::Connector;
use super::error::TransactionError;
use super::guess::transact;
use super::plan::{Skip, StepResult};
use super::row_cache::RowCache;
use super::rows::PageLimits;
use super::transaction::{
    BACKOFF, TRIES_BETWEEN_WAITS, TRIES_MAX, WAIT_AFTER, busy, wait_for_mark,
};
use crate::engine::health::SlowLog;
use crate::engine::queue::{GROUP_REQUESTS_MAX, Job, Receiver};
use crate::rules::RequestResult;

/// Limit on the extra connections that wait for locked high-water marks.
const LOCK_WAITS_MAX: usize = 4;
/// Limits on a page that is read in a group, because all requests of the group wait for it.
const SMALL_PAGE: PageLimits = (64, 16 << 10);

struct Writer {
    connector: Connector,
    connection: Option<Connection>,
    cache: Arc<Mutex<RowCache>>,
    queue: Receiver,
    /// Each task waits for the high-water mark of a busy resource. It returns the resource, and its
    /// connection if that holds the lock.
    lock_waits: JoinSet<(String, Option<Connection>)>,
    /// The resources that the tasks in `lock_waits` wait for.
    awaited: BTreeSet<String>,
    /// Idle connections, kept for later lock waits.
    spare: Vec<Connection>,
}

pub(super) fn start(queue: Receiver, connector: Connector, cache: Arc<Mutex<RowCache>>) {
    let (lock_waits, awaited, spare) = Default::default();
    let writer = Writer { connector, connection: None, cache, queue, lock_waits, awaited, spare };
    tokio::spawn(writer.run());
}

impl Writer {
    async fn run(mut self) {
        let (mut slow_log, mut requests_max) = (SlowLog::default(), GROUP_REQUESTS_MAX);
        let mut backs_off = false;
        loop {
            let next_jobs = async {
                if std::mem::take(&mut backs_off) {
                    tokio::time::sleep(BACKOFF).await;
                }
                self.queue.wait().await
            };
            let with_lock = tokio::select! {
                biased;
                Some(Ok((resource, connection))) = self.lock_waits.join_next() => {
                    self.awaited.remove(&resource);
                    connection
                }
                is_open = next_jobs => if is_open { None } else { return },
            };
            let (mut jobs, mut bytes) = (Vec::new(), 0);
            while jobs.len() < requests_max
                && let Some(job) = self.queue.next(jobs.len(), bytes)
            {
                bytes += job.request.bytes() as u64;
                jobs.push(job);
            }
            if jobs.is_empty() {
                // Dropping the connection releases its lock.
                continue;
            }
            // Reads come last, because they see all changes of their transaction.
            jobs.sort_by_key(|job| job.read.is_some());
            self.spare.extend(with_lock.and_then(|locked| self.connection.replace(locked)));
            let began = Instant::now();
            match self.transact(&jobs).await {
                Ok(results) => {
                    slow_log.record(&self.queue.health, "the database", began);
                    requests_max = (2 * requests_max).min(GROUP_REQUESTS_MAX);
                    backs_off = results.iter().all(|result| result.outcome.is_err());
                    // Iterates in reverse, because each requeued job goes to the front.
                    for (job, result) in jobs.into_iter().zip(results).rev() {
                        self.finish(job, result, began);
                    }
                }
                Err(TransactionError::RolledBack(_)) if jobs.len() > 1 => {
                    requests_max = jobs.len() / 2;
                    jobs.into_iter().rev().for_each(|job| self.queue.requeue_front(job));
                }
                Err(error) => {
                    let fault = Fault::from(error);
                    jobs.into_iter().for_each(|job| job.fail(fault.clone()));
                }
            }
        }
    }

    async fn transact(&mut self, jobs: &[Job]) -> Result<Vec<StepResult>, TransactionError> {
        let connection = self.connector.connect(self.connection.take(), true).await?;
        let steps = jobs.iter().map(|job| (&job.request, job.read.as_ref().map(|it| &*it.0)));
        let steps = Vec::from_iter(steps);
        let work = transact(&connection, &self.cache, &steps, SMALL_PAGE);
        let done = self.connector.watch(&connection, work).await;
        if !matches!(done, Err(TransactionError::Lost(_))) {
            self.connection = Some(connection);
        }
        done
    }

    fn finish(&mut self, mut job: Job, result: StepResult, began: Instant) {
        match result.outcome {
            Ok(outcome) => {
                if let (Some((_, reply)), Some(page)) = (job.read.take(), result.page) {
                    let _hung_up = reply.send(page);
                }
                job.answer(outcome.map(RequestResult::Write));
            }
            Err(Skip::Busy) if job.tries == TRIES_MAX => job.fail(busy()),
            Err(Skip::Busy) => {
                if job.tries.is_multiple_of(TRIES_BETWEEN_WAITS) || began.elapsed() >= WAIT_AFTER {
                    self.start_lock_wait(job.request.resource());
                }
                job.tries += 1;
                self.queue.requeue_front(job);
            }
            Err(Skip::NoRoom) => self.queue.requeue_front(job),
        }
    }

    /// Waits for a high-water mark on an extra connection, because the writes to other resources
    /// must continue.
    fn start_lock_wait(&mut self, resource: &str) {
        if self.awaited.len() == LOCK_WAITS_MAX || !self.awaited.insert(resource.to_owned()) {
            return;
        }
        let (connector, resource, spare) =
            (self.connector.clone(), resource.to_owned(), self.spare.pop());
        self.lock_waits.spawn(async move {
            let locked = async {
                let connection = connector.connect(spare, true).await?;
                let wait = wait_for_mark(&connection, &resource);
                let is_locked = connector.watch(&connection, wait).await?;
                Ok(is_locked.then_some(connection))
            };
            let connection = locked.await.unwrap_or_else(|error: TransactionError| {
                tracing::debug!(?error, resource, "cannot wait for a locked mark; still retrying");
                None
            });
            (resource, connection)
        });
    }
}
