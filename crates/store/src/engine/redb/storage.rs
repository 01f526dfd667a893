//! The open database, with its write-ahead log, its commit marker and its reserve of disk space.

use std::sync::Arc;

use leasehold_disk::Location;
use leasehold_types::with_causes;
use parking_lot::RwLock;
use redb::{CompactionError, CompactionMode, Database, Durability, WriteTransaction};
use tracing::{info, warn};

use super::backups::Backups;
use super::commit_marker::CommitMarker;
use super::creators::Creators;
use super::database_file::reading;
use super::reserve::Reserve;
use super::transaction::Transaction;
use super::wal::Wal;
use crate::engine::activity::Activity;
use crate::fault::StorageFault;

#[derive(Debug)]
pub(crate) struct Storage {
    /// Readers take the shared lock. Only a compaction takes the exclusive lock.
    pub(crate) database: Arc<RwLock<Database>>,
    /// `None` for a database that is not a file.
    pub(super) location: Option<Location>,
    /// Whether data may have been deleted since the last compaction, or a backup has grown the
    /// file.
    pub(super) may_shrink: bool,
    pub(super) backups: Arc<Backups>,
    pub(crate) store_id: u64,
    pub(crate) commits: u64,
    pub(crate) reserve: Arc<Reserve>,
    pub(super) activity: Arc<Activity>,
    pub(super) wal: Wal,
    pub(super) creators: Creators,
    /// `None` for a database that is not a file.
    pub(crate) marker: Option<CommitMarker>,
}

impl Storage {
    /// Runs one durable transaction with the requests that `fill` applies. A transaction that
    /// changes nothing needs no commit, because the data that its responses depend on is durable.
    ///
    /// # Errors
    /// After an error, the commit outcome is unknown. The caller must not write again.
    pub(crate) fn transact<T>(
        &mut self,
        fill: impl FnOnce(&mut Transaction<'_>) -> Result<T, StorageFault>,
    ) -> Result<T, StorageFault> {
        self.wal.check()?;
        self.check_marker()?;
        let txn = self.database.read().begin_write()?;
        let mut open = Transaction::open(&txn, &mut self.creators, &self.reserve)?;
        let filled = reading(|| fill(&mut open))?;
        self.may_shrink |= open.has_deleted;
        let (rows, marks_created) = (open.encode(&mut self.wal)?, open.marks_created());
        match open.finish()? {
            None => txn.abort()?,
            Some(commits) => {
                match rows {
                    // Appends to the log first, because a published commit is immediately visible
                    // to readers.
                    Some(rows) => self.wal.append(commits, &rows).and_then(|()| publish(txn))?,
                    None => checkpoint(txn).map(|()| self.wal.clear())?,
                }
                self.commits = commits;
                marks_created.into_iter().for_each(|count| self.activity.record(count));
                self.may_shrink |= self.backups.limit();
                if let Some(marker) = &mut self.marker {
                    self.reserve.write(|| marker.record(self.store_id, commits))?;
                }
            }
        }
        check_location(self.location.as_ref())?;
        Ok(filled)
    }

    /// Returns the space of deleted data to the file system. Reads wait meanwhile, and
    /// backups are cancelled.
    pub(super) fn compact(&mut self) -> Result<(), StorageFault> {
        let mut database = self.database.write();
        self.backups.cancel_all();
        checkpoint(database.begin_write()?)?;
        self.wal.clear();
        info!("the disk is full: compacting the database, while requests wait");
        match database.compact(CompactionMode::Balanced) {
            Err(CompactionError::TransactionInProgress) => return Ok(()),
            compacted => compacted?,
        };
        self.may_shrink = false;
        Ok(())
    }

    /// Closes the database, so that the next start need not repair it.
    pub(crate) fn close(mut self) -> Result<(), StorageFault> {
        let closed = self.sync_marker().map_err(StorageFault::from).and_then(|()| {
            // If a reader still uses the database, it is closed when that reader drops its handle.
            Ok(Arc::into_inner(self.database).map_or(Ok(()), |it| it.into_inner().close())?)
        });
        closed.or_else(tolerate_full_disk)
    }

    /// Fails if another process has overwritten the marker. In that case it rewrites the marker, so
    /// that the next start refuses an old copy of the database.
    pub(super) fn check_marker(&mut self) -> Result<(), StorageFault> {
        if self.marker.as_ref().is_some_and(|it| it.is_overwritten(self.store_id, self.commits)) {
            self.sync_marker()?;
            return Err(StorageFault::Overwritten);
        }
        Ok(())
    }

    pub(super) fn sync_marker(&mut self) -> std::io::Result<()> {
        let Some(marker) = &mut self.marker else { return Ok(()) };
        self.reserve.write(|| marker.record_durably(self.store_id, self.commits))
    }

    /// Applies the requests of one client in order, in one transaction.
    #[cfg(any(test, feature = "fuzz"))]
    pub(crate) fn apply<'a>(
        &mut self,
        requests: impl IntoIterator<Item = &'a crate::rules::Request>,
    ) -> Result<Vec<crate::rules::Outcome>, StorageFault> {
        let caller = leasehold_types::Caller::NODE;
        self.transact(|txn| {
            let apply =
                |it| Ok(txn.apply(caller, it)?.map(crate::rules::RequestResult::into_write));
            requests.into_iter().map(apply).collect()
        })
    }
}

/// Fails if the open database file is no longer at its path.
pub(super) fn check_location(location: Option<&Location>) -> Result<(), StorageFault> {
    location.map_or(Ok(()), Location::check).map_err(StorageFault::Moved)
}

/// Handles a fault while closing the database. A full disk is not an error, because the repair at
/// the next start loses no data.
pub(super) fn tolerate_full_disk(fault: StorageFault) -> Result<(), StorageFault> {
    if !fault.is_disk_full() {
        return Err(fault);
    }
    warn!(
        why = with_causes(&fault),
        "the disk is full, so the database was not closed cleanly; the next start repairs it"
    );
    Ok(())
}

/// Commits in memory only. The next [`checkpoint`] makes this commit durable, too.
pub(super) fn publish(mut txn: WriteTransaction) -> Result<(), StorageFault> {
    txn.set_durability(Durability::None)?;
    Ok(txn.commit()?)
}

/// Commits durably, in two phases with an fsync each. After a crash, redb decides only by checksums
/// whether a one-phase commit is complete. So one flipped bit would silently roll back such a
/// commit. And if its fsync failed, a restart would find it in the page cache, and build on pages
/// that are not on the disk.
pub(crate) fn checkpoint(mut txn: WriteTransaction) -> Result<(), StorageFault> {
    txn.set_durability(Durability::Immediate)?;
    txn.set_two_phase_commit(true);
    Ok(txn.commit()?)
}
