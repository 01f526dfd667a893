//! The log writer: writes records to disk with group commit (DeWitt et al., SIGMOD 1984).
//!
//! All records that arrive during an fsync form the next group, and share its fsync. After a failed
//! write or fsync, every later job fails too and the node stops, because it is unknown which
//! records are durable.
//!
//! In production the writer has its own thread. In a simulator, which has no threads, it is a task.

use std::io;
use std::sync::Arc;

use leasehold_disk::{GroupPosition, OwnedRecord, RecordRef, RecordStream, SyncedGroup};
use openraft::storage::IOFlushed;
use openraft_rt::AsyncRuntime;
use tokio::sync::{mpsc, oneshot};

use super::record::LogRecord;
use super::recover::{Segments, Summary};
use super::sync_timer::SyncTimer;
use crate::config::execution::Execution;
use crate::library::types::Types;

/// Records to write, and where to report the result.
pub(crate) struct Job<RT: AsyncRuntime> {
    pub(crate) records: Vec<LogRecord>,
    /// Whether to write a seal (an empty record with its own fsync) after the record group.
    /// Recovery never drops a sealed group as an unfinished write.
    pub(crate) seal: bool,
    pub(crate) done: Completion<RT>,
}

/// Where to report the result of a job.
pub(crate) enum Completion<RT: AsyncRuntime> {
    /// Report to an openraft callback. Openraft does not wait for the result.
    Flushed(IOFlushed<Types<RT>>),
    /// Report to a task that waits for the result.
    Waiter(oneshot::Sender<io::Result<()>>),
    /// Do not report. Records become durable in order, so if a later job succeeds, this one did
    /// too.
    Ignore,
}

impl<RT: AsyncRuntime> Completion<RT> {
    fn report(self, result: &Result<(), StopReason>) {
        let result = result.clone().map_err(|reason| io::Error::other(reason.to_string()));
        match self {
            Self::Flushed(callback) => callback.io_completed(result),
            // An error only means that the task has stopped waiting.
            Self::Waiter(waiter) => drop(waiter.send(result)),
            Self::Ignore => {}
        }
    }
}

type StopReason = Arc<str>;

/// Capacity of the writer's queue. When it is full, the consensus task waits.
const JOBS_MAX: usize = 1024;

const GROUP_JOBS_MAX: usize = 256;

fn write_on_a_thread<RT: AsyncRuntime>(
    mut writer: Writer,
    mut queue: mpsc::Receiver<Job<RT>>,
    syncs: &SyncTimer<RT::Instant>,
) {
    let mut jobs = Vec::new();
    while queue.blocking_recv_many(&mut jobs, GROUP_JOBS_MAX) > 0 {
        syncs.begin();
        writer.write(&mut jobs, syncs);
        if queue.is_empty() {
            writer.preallocate();
        }
    }
}

async fn write_on_a_task<RT: AsyncRuntime>(
    mut writer: Writer,
    mut queue: mpsc::Receiver<Job<RT>>,
    syncs: &SyncTimer<RT::Instant>,
    sync: std::time::Duration,
) {
    let mut jobs = Vec::new();
    while queue.recv_many(&mut jobs, GROUP_JOBS_MAX).await > 0 {
        syncs.begin();
        RT::sleep(sync).await;
        // A seal after records needs an fsync of its own.
        if jobs.iter().any(|job| job.seal) && jobs.iter().any(|job| !job.records.is_empty()) {
            RT::sleep(sync).await;
        }
        writer.write(&mut jobs, syncs);
    }
}

/// The state of the log writer.
pub(super) struct Writer {
    pub(super) stream: RecordStream,
    pub(super) segments: Segments,
    pub(super) summary: Summary,
    pub(super) reached: SyncedGroup,
    pub(super) stopped: Option<StopReason>,
}

impl Writer {
    /// Starts the writer. It ends when every sender is dropped and all jobs are written. Then the
    /// returned receiver resolves. The writer updates `reached`, the newest synced record group,
    /// after each fsync, before it reports the results.
    pub(super) fn start<RT: AsyncRuntime>(
        self,
        syncs: Arc<SyncTimer<RT::Instant>>,
        execution: Execution,
    ) -> io::Result<(mpsc::Sender<Job<RT>>, oneshot::Receiver<()>)> {
        let (jobs, queue) = mpsc::channel(JOBS_MAX);
        let (ended, end) = oneshot::channel();
        match execution {
            Execution::Threads => {
                let run = move || {
                    write_on_a_thread(self, queue, &syncs);
                    drop(ended);
                };
                std::thread::Builder::new().name("leasehold-log".to_owned()).spawn(run)?;
            }
            Execution::Tasks { sync } => {
                let run = async move {
                    write_on_a_task(self, queue, &syncs, sync).await;
                    drop(ended);
                };
                drop(RT::spawn(run));
            }
        }
        Ok((jobs, end))
    }

    /// Writes all jobs as one record group, then reports the results in order.
    fn write<RT: AsyncRuntime>(&mut self, jobs: &mut Vec<Job<RT>>, syncs: &SyncTimer<RT::Instant>) {
        let records: Vec<&LogRecord> = jobs.iter().flat_map(|job| &job.records).collect();
        let seal = jobs.iter().any(|job| job.seal);
        let result = self.write_group(&records, seal);
        syncs.end(!records.is_empty());
        for job in jobs.drain(..) {
            job.done.report(&result);
        }
    }

    fn write_group(&mut self, records: &[&LogRecord], seal: bool) -> Result<(), StopReason> {
        if let Some(reason) = &self.stopped {
            return Err(reason.clone());
        }
        self.append(records, seal).inspect_err(|reason| {
            tracing::error!(%reason, "the log cannot be written; stopping the node");
            self.stopped = Some(reason.clone());
        })
    }

    fn append(&mut self, records: &[&LogRecord], seal: bool) -> Result<(), StopReason> {
        let encoded: Vec<OwnedRecord> = records.iter().map(|record| record.encode()).collect();
        let group: Vec<RecordRef<'_>> = encoded
            .iter()
            .map(|record| RecordRef { kind: record.kind, payload: &record.payload })
            .collect();
        let summary = self.summary;
        let position =
            self.stream.append_group(&group, || summary.records(), seal).map_err(stop_reason)?;
        self.reached.raise(self.stream.synced_group());
        for record in records {
            self.summary.add(record);
        }
        self.segments.add(position, records.iter().copied());
        let purged = records.iter().rev().find_map(|record| match record {
            LogRecord::Purged(upto) => Some(upto.index),
            _ => None,
        });
        if let Some(index) = purged {
            self.drop_segments(index, position)?;
        }
        Ok(())
    }

    fn drop_segments(&mut self, purged: u64, here: GroupPosition) -> Result<(), StopReason> {
        let needed_from = self.segments.purge(purged).unwrap_or(here).min(here);
        let removed = self.stream.remove_segments_before(needed_from).map_err(stop_reason)?;
        tracing::debug!(purged, removed, "log segments removed");
        Ok(())
    }

    /// Preallocates disk space while no job waits.
    fn preallocate(&mut self) {
        if self.stopped.is_none()
            && let Err(fault) = self.stream.extend_ahead()
        {
            let reason = stop_reason(fault);
            tracing::error!(%reason, "the log cannot be extended; stopping the node");
            self.stopped = Some(reason);
        }
    }
}

fn stop_reason(error: impl std::error::Error) -> StopReason {
    leasehold_types::with_causes(&error).into()
}
