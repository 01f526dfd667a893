//! The writer: one task that applies queued requests in groups, each in one transaction.
//!
//! If the database refuses a transaction, the writer tries half of its requests, until it has
//! isolated the one that fails. So one request cannot hold up all others.

use std::collections::BTreeSet;
use std::time::Instant;

use leasehold_types::Fault;
use tokio::task::JoinSet;

use super::connection::Connection;
use super::connector::Connector;
use super::error::TransactionError;
use super::transaction::{
    BACKOFF, Outcomes, Skip, TRIES_BEFORE_WAIT, TRIES_MAX, WAIT_AFTER, busy, transact,
    wait_for_mark,
};
use crate::engine::health::SlowLog;
use crate::engine::queue::{GROUP_REQUESTS_MAX, Job, Receiver};
use crate::rules::Outcome;

/// Limit on the extra connections that wait for locked high-water marks.
const LOCK_WAITS_MAX: usize = 4;

struct Writer {
    connector: Connector,
    connection: Option<Connection>,
    queue: Receiver,
    /// Each task waits for the mark of a busy resource. It returns the resource, and its connection
    /// if that holds the lock.
    lock_waits: JoinSet<(String, Option<Connection>)>,
    /// The resources of these tasks.
    awaited: BTreeSet<String>,
}

pub(super) fn start(queue: Receiver, connector: Connector) {
    let (lock_waits, awaited) = Default::default();
    tokio::spawn(Writer { connector, connection: None, queue, lock_waits, awaited }.run());
}

impl Writer {
    async fn run(mut self) {
        let (mut slow_log, mut requests_max) = (SlowLog::default(), GROUP_REQUESTS_MAX);
        loop {
            let with_lock = tokio::select! {
                biased;
                Some(Ok((resource, connection))) = self.lock_waits.join_next() => {
                    self.awaited.remove(&resource);
                    connection
                }
                is_open = self.queue.wait() => if is_open { None } else { return },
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
            self.connection = with_lock.or(self.connection.take());
            let began = Instant::now();
            match self.transact(&jobs).await {
                Ok(outcomes) => {
                    slow_log.record(&self.queue.health, "the database", began);
                    requests_max = (2 * requests_max).min(GROUP_REQUESTS_MAX);
                    if outcomes.iter().all(Result::is_err) {
                        tokio::time::sleep(BACKOFF).await;
                    }
                    // In reverse, because each job that is given back comes before the last one.
                    for (job, outcome) in jobs.into_iter().zip(outcomes).rev() {
                        self.finish(job, outcome, began);
                    }
                }
                Err(TransactionError::RolledBack(_)) if jobs.len() > 1 => {
                    requests_max = jobs.len() / 2;
                    jobs.into_iter().rev().for_each(|job| self.queue.give_back(job));
                }
                Err(error) => {
                    let fault = Fault::from(error);
                    jobs.into_iter().for_each(|job| job.fail(fault.clone()));
                }
            }
        }
    }

    async fn transact(&mut self, jobs: &[Job]) -> Result<Outcomes, TransactionError> {
        let connection = self.connector.connect(self.connection.take(), true).await?;
        let requests: Vec<_> = jobs.iter().map(|job| &job.request).collect();
        let began = Instant::now();
        let done = self.connector.watch(&connection, transact(&connection, &requests, None)).await;
        if !matches!(done, Err(TransactionError::Lost(_))) {
            self.connection = Some(connection);
        }
        let (outcomes, _, extra) = done?;
        self.queue.charge(jobs, &extra, began.elapsed());
        Ok(outcomes)
    }

    fn finish(&mut self, mut job: Job, outcome: Result<Outcome, Skip>, began: Instant) {
        match outcome {
            Ok(outcome) => job.answer(outcome),
            Err(Skip::Busy) if job.tries == TRIES_MAX => job.fail(busy()),
            Err(Skip::Busy) => {
                job.tries += 1;
                if job.tries.is_multiple_of(TRIES_BEFORE_WAIT) || began.elapsed() >= WAIT_AFTER {
                    self.start_lock_wait(job.request.resource());
                }
                self.queue.give_back(job);
            }
            Err(Skip::NoRoom) => self.queue.give_back(job),
        }
    }

    /// Waits for a mark on an extra connection, because the writes to other resources must go on.
    fn start_lock_wait(&mut self, resource: &str) {
        if self.awaited.len() == LOCK_WAITS_MAX || !self.awaited.insert(resource.to_owned()) {
            return;
        }
        let (connector, resource) = (self.connector.clone(), resource.to_owned());
        self.lock_waits.spawn(async move {
            let locked = async {
                let connection = connector.connect(None, true).await?;
                let wait = wait_for_mark(&connection, &resource);
                let is_locked = connector.watch(&connection, wait).await?;
                Ok(is_locked.then_some(connection))
            };
            let connection = locked.await.unwrap_or_else(|error: TransactionError| {
                tracing::debug!(?error, resource, "cannot wait for a locked mark; retries go on");
                None
            });
            (resource, connection)
        });
    }
}
