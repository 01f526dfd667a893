//! Implements openraft's interface for log storage.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use leasehold_disk::SyncedGroup;
use openraft::entry::EntryPayload;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use openraft_rt::AsyncRuntime;
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};

use super::flusher::{Completion, Job, Writer};
use super::memory::MemoryLog;
use super::record::LogRecord;
use super::recover::OpenLog;
use super::sync_timer::SyncTimer;
use crate::config::execution::Execution;
use crate::identity::ClusterIdentity;
use crate::library::types::{Entry, LogId, Types, Vote};

/// Maximum size of the entries in one append message, in bytes.
const APPEND_BYTES_MAX: u64 = 1 << 20;

/// Reads the log. Cheap to clone; never waits for the disk.
///
/// One writer (the consensus task) and several readers (one for each follower, one for `apply`)
/// share the log in memory. Its lock is held only while entries are copied, never across an await.
#[derive(Clone, Debug)]
pub(crate) struct LogReader {
    memory: Arc<RwLock<MemoryLog>>,
}

impl LogReader {
    pub(crate) fn last(&self) -> Option<LogId> {
        self.memory.read().last()
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        self.memory.read().committed
    }

    pub(crate) fn entries_from(&self, index: u64) -> Vec<Entry> {
        self.memory.read().range(index..).cloned().collect()
    }

    /// See [`MemoryLog::purge_index_for`].
    pub(crate) fn purge_index_for(&self, bytes: u64) -> Option<u64> {
        self.memory.read().purge_index_for(bytes)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.memory.read().bytes()
    }
}

/// Appends an empty record group to the log, either to measure disk latency or after a snapshot was
/// installed.
///
/// Peers detect a disk rollback by the number of record groups in the log. Installing a snapshot
/// does not change this number. Without the empty group, peers could not detect a rollback to
/// before the snapshot.
pub(crate) struct Sealer<RT: AsyncRuntime> {
    /// Weak, so that a sealer does not keep the log's writer alive.
    jobs: mpsc::WeakSender<Job<RT>>,
}

impl<RT: AsyncRuntime> Sealer<RT> {
    /// Appends an empty record group and waits for its fsync.
    pub(crate) async fn seal(&self) -> io::Result<()> {
        let (waiter, sealed) = oneshot::channel();
        let job = Job { records: Vec::new(), seal: true, done: Completion::Waiter(waiter) };
        let jobs = self.jobs.upgrade().ok_or_else(writer_ended)?;
        jobs.send(job).await.map_err(|_| writer_ended())?;
        drop(jobs);
        sealed.await.map_err(|_| writer_ended())?
    }
}

/// The log storage. An appended entry is readable from memory immediately, and is written to disk
/// in the background.
pub(crate) struct LogStore<RT: AsyncRuntime> {
    reader: LogReader,
    jobs: mpsc::Sender<Job<RT>>,
    identity: ClusterIdentity,
    /// The commit index, if it changed since the last write. It is written lazily with the next
    /// records, because a restarted node can learn it again from the leader.
    committed: Option<Option<LogId>>,
    /// A stored vote that has since been committed (granted by a majority). This update is written
    /// lazily with the next records, because the vote itself is already durable. This saves four of
    /// an election's nine fsyncs.
    won: Option<Vote>,
    syncs: Arc<SyncTimer<RT::Instant>>,
}

impl<RT: AsyncRuntime> LogStore<RT> {
    /// Continues a recovered log. The log writer updates `reached`, the newest synced record group,
    /// after each fsync. The returned receiver resolves when the store has been dropped and all its
    /// records are on disk.
    pub(crate) fn start(
        recovered: OpenLog,
        execution: Execution,
        identity: ClusterIdentity,
        reached: SyncedGroup,
    ) -> io::Result<(Self, oneshot::Receiver<()>)> {
        let OpenLog { memory, stream, segments, report: _ } = recovered;
        memory.range(..).try_for_each(|entry| learn_cluster(&identity, entry))?;
        let summary = memory.summary();
        let syncs = Arc::new(SyncTimer::new());
        let writer = Writer { stream, segments, summary, reached, stopped: None };
        let (jobs, ended) = writer.start(syncs.clone(), execution)?;
        let reader = LogReader { memory: Arc::new(RwLock::new(memory)) };
        Ok((Self { reader, jobs, identity, committed: None, won: None, syncs }, ended))
    }

    pub(crate) fn reader(&self) -> LogReader {
        self.reader.clone()
    }

    pub(crate) fn syncs(&self) -> Arc<SyncTimer<RT::Instant>> {
        self.syncs.clone()
    }

    pub(crate) fn sealer(&self) -> Sealer<RT> {
        Sealer { jobs: self.jobs.downgrade() }
    }

    async fn submit(
        &mut self,
        mut records: Vec<LogRecord>,
        seal: bool,
        done: Completion<RT>,
    ) -> io::Result<()> {
        records.splice(..0, self.won.take().map(LogRecord::Vote));
        records.extend(self.committed.take().map(LogRecord::Committed));
        let job = Job { records, seal, done };
        self.jobs.send(job).await.map_err(|_| writer_ended())
    }
}

fn writer_ended() -> io::Error {
    io::Error::other("the log writer has stopped")
}

fn learn_cluster(identity: &ClusterIdentity, entry: &Entry) -> io::Result<()> {
    match &entry.payload {
        EntryPayload::Membership(members) => identity.learn(members).map_err(io::Error::other),
        EntryPayload::Blank | EntryPayload::Normal(_) => Ok(()),
    }
}

impl<RT: AsyncRuntime> RaftLogStorage<Types<RT>> for LogStore<RT> {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types<RT>>> {
        let memory = self.reader.memory.read();
        Ok(LogState { last_purged_log_id: memory.purged(), last_log_id: memory.last() })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.reader()
    }

    /// Returns when the vote is synced and a seal is written after it. Recovery never drops a
    /// sealed vote as an unfinished write.
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let stored = self.reader.memory.read().vote;
        if vote.committed && stored.is_some_and(|stored| stored.leader_id == vote.leader_id) {
            (self.won, self.reader.memory.write().vote) = (Some(*vote), Some(*vote));
            return Ok(());
        }
        let (waiter, sealed) = oneshot::channel();
        self.submit(vec![LogRecord::Vote(*vote)], true, Completion::Waiter(waiter)).await?;
        sealed.await.map_err(|_| writer_ended())??;
        self.reader.memory.write().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.reader.memory.write().committed = committed;
        self.committed = Some(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.reader.memory.read().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types<RT>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        {
            let mut memory = self.reader.memory.write();
            for entry in &entries {
                learn_cluster(&self.identity, entry)?;
                memory.append(entry.clone()).map_err(io::Error::other)?;
            }
        }
        let records = entries.into_iter().map(LogRecord::Entry).collect();
        self.submit(records, false, Completion::Flushed(callback)).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.reader.memory.write().truncate_after(last_log_id);
        self.submit(vec![LogRecord::TruncatedAfter(last_log_id)], false, Completion::Ignore).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.reader.memory.write().purge(log_id);
        self.submit(vec![LogRecord::Purged(log_id)], false, Completion::Ignore).await
    }
}

impl<RT: AsyncRuntime> RaftLogReader<Types<RT>> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.memory.read().range(range).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory.read().vote)
    }

    /// Returns no more entries than fit in one message to a peer.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.memory.read().read_limited(start, end, APPEND_BYTES_MAX))
    }
}
