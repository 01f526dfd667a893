//! The writer: one thread that owns the open database. In a simulator it is an async task.

use std::time::{Duration, Instant};

use leasehold_types::{Fault, StoreRefusal};

use super::storage::Storage;
use crate::engine::health::SlowLog;
use crate::engine::queue::Receiver;
use crate::execution::Execution;
use crate::fault::StorageFault;
use crate::rules::{Outcome, RequestResult};

/// What a key adds to the size of a transaction: half a page, because some keys share a page.
const KEY_BYTES: u64 = 2 << 10;
/// The writer syncs the commit marker when it has been idle for this long, or else after this many
/// groups of requests.
const MARKER_SYNC_DELAY: Duration = Duration::from_millis(10);
const MARKER_SYNC_GROUPS: u32 = 128;
/// Compactions for a quota take at most one part in this many of the writer's time.
const COMPACTION_PAUSE_FACTOR: u32 = 100;

pub(super) struct Writer {
    /// Dropped before the queue, because dropping the queue signals that the files are closed.
    pub(super) storage: Storage,
    pub(super) queue: Receiver,
    /// The earliest time of the next compaction for a quota.
    pub(super) next_compaction: Option<Instant>,
}

/// Whether the disk had no space for a request.
fn is_disk_full(outcome: &Result<Outcome<RequestResult>, StorageFault>) -> bool {
    matches!(outcome, Ok(Err(StoreRefusal::DiskFull { .. })))
}

impl Writer {
    pub(super) fn start(mut self, execution: &Execution) -> std::io::Result<()> {
        if let Execution::Tasks { commit, runtime } = execution.clone() {
            execution.spawn(async move {
                while self.queue.wait().await {
                    runtime.sleep(commit).await;
                    if !self.serve() {
                        return;
                    }
                }
                self.close();
            });
            return Ok(());
        }
        std::thread::Builder::new().name("store-writer".into()).spawn(|| self.run()).map(drop)
    }

    fn run(mut self) {
        let (mut slow_log, mut synced, mut groups) = (SlowLog::default(), self.storage.commits, 0);
        while self.queue.blocking_wait() {
            let began = Instant::now();
            if !self.serve() {
                return;
            }
            slow_log.record(&self.queue.health, "the disk", began);
            if synced == self.storage.commits {
                continue;
            }
            groups += 1;
            if groups == MARKER_SYNC_GROUPS || self.queue.stays_idle(MARKER_SYNC_DELAY) {
                let checked = self.storage.check_marker();
                if let Err(fault) = checked.and_then(|()| Ok(self.storage.sync_marker()?)) {
                    return drop(self.queue.health.fail(&fault));
                }
                (synced, groups) = (self.storage.commits, 0);
            }
        }
        self.close();
    }

    fn close(self) {
        if let Err(fault) = self.storage.close() {
            self.queue.health.fail(&fault);
        }
    }

    /// Runs one group commit. On a full disk, tries compaction before refusing a request. Returns
    /// false if the storage has failed.
    fn serve(&mut self) -> bool {
        let Ok(needs_room) = self.commit_group(self.storage.may_shrink) else { return false };
        !needs_room
            || self.storage.compact().map_err(|fault| self.queue.health.fail(&fault)).is_ok()
                && self.commit_group(false).is_ok()
    }

    /// Returns the space of deleted data to a nearly full disk. The default quotas follow the free
    /// space, so they would stay small, and no write would get far enough to find the disk full.
    fn compact_for_quotas(&mut self) -> Result<(), StorageFault> {
        let began = Instant::now();
        if self.storage.may_shrink
            && self.next_compaction.is_none_or(|next| next <= began)
            && self.storage.reserve.is_nearly_full()
        {
            self.storage.compact()?;
            self.next_compaction = Some(began + began.elapsed() * COMPACTION_PAUSE_FACTOR);
        }
        Ok(())
    }

    /// Applies queued requests in one transaction, and answers them. With `may_shrink`, a request
    /// that finds the disk full stays in the queue, and the result is true.
    fn commit_group(&mut self, may_shrink: bool) -> Result<bool, Fault> {
        let (mut jobs, mut sent, mut keys) = (Vec::new(), 0, 0);
        let mut needs_room = false;
        let committed = self.storage.transact(|txn| {
            let mut outcomes = Vec::new();
            while !txn.is_full
                && let Some(job) =
                    self.queue.next(jobs.len(), sent + txn.bytes().max(keys * KEY_BYTES))
            {
                let outcome = txn.apply(job.source.caller, &job.request);
                needs_room = may_shrink && is_disk_full(&outcome);
                if needs_room {
                    self.queue.requeue_front(job);
                    break;
                }
                sent += job.request.bytes() as u64;
                keys += job.request.mutations().len() as u64;
                jobs.push(job);
                outcomes.push(outcome?);
            }
            Ok(outcomes)
        });
        match committed {
            Ok(outcomes) => {
                let is_over_quota = |it: &_| matches!(it, Err(StoreRefusal::TooManyBytes { .. }));
                let has_reached_quota = outcomes.iter().any(is_over_quota);
                jobs.into_iter().zip(outcomes).for_each(|(job, outcome)| job.answer(outcome));
                if has_reached_quota {
                    self.compact_for_quotas().map_err(|fault| self.queue.health.fail(&fault))?;
                }
                Ok(needs_room)
            }
            Err(fault) => {
                let fault = self.queue.health.fail(&fault);
                jobs.into_iter().for_each(|job| job.fail(fault.clone()));
                Err(fault)
            }
        }
    }
}
