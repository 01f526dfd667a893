//! The embedded storage engine: redb, in one file.
//!
//! Every commit has two phases and two syncs. After a crash, redb decides only by checksums whether
//! a one-phase commit is complete. So one flipped bit would silently undo the last commit, and a
//! mark could decrease. The second sync makes a single write a third slower, but costs a busy store
//! almost nothing, because a whole group of requests shares it.
//!
//! A full disk does not stop the store: see [`Reserve`].

use std::sync::Arc;

use leasehold_types::with_causes;
use redb::{Database, Durability, WriteTransaction};
use tracing::warn;

use crate::engine::redb::commit_marker::CommitMarker;
use crate::engine::redb::reserve::Reserve;
use crate::engine::redb::transaction::Group;
use crate::engine::redb::usage::Usage;
use crate::engine::{Engine, Transaction};
use crate::fault::StorageFault;
use crate::rules::Rules;

/// The open database. Nothing else writes to it.
#[derive(Debug)]
pub(crate) struct Storage {
    database: Arc<Database>,
    rules: Rules,
    store_id: u64,
    commits: u64,
    marker: Option<CommitMarker>,
    space: Arc<Reserve>,
    usage: Usage,
}

impl Storage {
    pub(crate) fn new(
        database: Arc<Database>,
        rules: Rules,
        store_id: u64,
        commits: u64,
        space: Arc<Reserve>,
        usage: Usage,
    ) -> Self {
        Self { database, rules, store_id, commits, marker: None, space, usage }
    }

    pub(crate) fn set_marker(&mut self, marker: CommitMarker) {
        self.marker = Some(marker);
    }

    /// The database, for readers. It is closed only after all readers have dropped their handles.
    pub(crate) fn database(&self) -> &Arc<Database> {
        &self.database
    }

    pub(crate) fn store_id(&self) -> u64 {
        self.store_id
    }

    pub(crate) fn commits(&self) -> u64 {
        self.commits
    }

    pub(crate) fn space(&self) -> &Arc<Reserve> {
        &self.space
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules
    }

    fn close_in_order(mut self) -> Result<(), StorageFault> {
        if let Some(marker) = &mut self.marker {
            self.space.write(|| marker.note_durably(self.commits))?;
        }
        match Arc::into_inner(self.database) {
            Some(database) => Ok(database.close()?),
            // A reader still uses the database. It is closed when the last reader drops its handle.
            None => Ok(()),
        }
    }
}

impl Engine for Storage {
    /// A group that changes nothing needs no commit, because the data that its answers depend on is
    /// already durable.
    fn transact<T>(
        &mut self,
        fill: impl FnOnce(&mut dyn Transaction) -> Result<T, StorageFault>,
    ) -> Result<T, StorageFault> {
        let txn = self.database.begin_write()?;
        let mut group = Group::open(&txn, self.rules, &self.space, &mut self.usage)?;
        let filled = fill(&mut group)?;
        match group.finish()? {
            None => txn.abort()?,
            Some(commits) => {
                commit(txn)?;
                self.commits = commits;
                if let Some(marker) = &mut self.marker {
                    self.space.write(|| marker.note(commits))?;
                }
            }
        }
        Ok(filled)
    }

    /// Closes the database, so that the next start need not repair it. If the disk is full, the
    /// next start must repair it. That is not an error, because the repair loses no data.
    fn close(self) -> Result<(), StorageFault> {
        match self.close_in_order() {
            Err(fault) if fault.is_about_space() => {
                let why = with_causes(&fault);
                warn!(
                    why,
                    "the disk is full, so the database was not closed cleanly; the next start repairs it"
                );
                Ok(())
            }
            closed => closed,
        }
    }
}

/// Commits durably, in two phases. The module's documentation explains why.
pub(crate) fn commit(mut txn: WriteTransaction) -> Result<(), StorageFault> {
    txn.set_durability(Durability::Immediate)
        .map_err(|e| StorageFault::Database(Box::new(e.into())))?;
    txn.set_two_phase_commit(true);
    Ok(txn.commit()?)
}
