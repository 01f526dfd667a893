//! The write-ahead log: makes a small commit durable with one write and one fsync.
//!
//! A durable commit of redb writes a dozen scattered pages, and needs two fsyncs. So a small commit
//! only appends its rows to this log, and redb keeps its pages in memory. A *checkpoint* is a
//! durable commit of redb. After it, the log starts again at its first block.
//!
//! The log has a fixed size, and is stored before the database in the same file. So it needs no new
//! disk space, and a file copy always contains both. Each record begins at a block boundary,
//! because a torn write must not damage an earlier record:
//!
//! ```text
//! checksum (4 bytes) | length of the rows (4) | number of the commit (8) | rows | zeros
//! ```
//!
//! An invalid record is either a torn write or corruption. It is corruption if a later record
//! exists, or if the commit marker records that commit.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, Hash};

use redb::{StorageBackend, StorageError};

use super::database_file::{DatabaseFile, WAL_BYTES};
use crate::fault::StorageFault;

const BLOCK_BYTES: usize = 4 << 10;
const HEADER_BYTES: usize = 16;
/// Limit on the distinct rows that change between two checkpoints. It limits the duration of a
/// checkpoint, and the disk space that it needs.
const DIRTY_ROWS_MAX: usize = 512;

#[derive(Debug)]
pub(super) struct Wal {
    file: DatabaseFile,
    /// The secret seed of the checksums, so that no stored value can imitate a record. It is
    /// regenerated at each startup.
    salt: u32,
    end: usize,
    /// Hashes of the rows that have changed since the last checkpoint.
    dirty_rows: HashSet<u64>,
}

impl Wal {
    /// An empty log. A checkpoint must already have stored `salt` in the database.
    pub(super) fn new(file: &DatabaseFile, salt: u32) -> Self {
        Self { file: file.whole(), salt, end: 0, dirty_rows: HashSet::new() }
    }

    /// The rows of all commits after the one with the number `checkpoint`, in order.
    pub(super) fn read(&self, checkpoint: u64) -> Result<Vec<Vec<u8>>, StorageFault> {
        let mut log = vec![0; WAL_BYTES];
        self.file.read(0, &mut log).map_err(StorageError::from)?;
        let records = (0..WAL_BYTES).step_by(BLOCK_BYTES).filter_map(|at| self.decode(&log[at..]));
        let commits = BTreeMap::from_iter(records);
        let last = commits.last_key_value().map_or(0, |(commit, _)| *commit);
        let damaged = |commit| format!("commit {commit} is not in its write-ahead log");
        (checkpoint..last)
            .map(|before| commits.get(&(before + 1)).map(|rows| rows.to_vec()).ok_or(before + 1))
            .map(|rows| rows.map_err(|commit| StorageFault::Damaged(damaged(commit))))
            .collect()
    }

    /// Returns an error if any earlier fsync of the file has failed.
    pub(super) fn check(&self) -> Result<(), StorageFault> {
        Ok(self.file.check().map_err(StorageError::Io)?)
    }

    /// Notes that the next commit changes this row.
    pub(super) fn count_row(&mut self, row: impl Hash) {
        self.dirty_rows.insert(self.dirty_rows.hasher().hash_one(row));
    }

    /// Whether the next commit fits into the log. If not, it must be a checkpoint.
    pub(super) fn has_room(&self, rows: &[u8]) -> bool {
        self.dirty_rows.len() <= DIRTY_ROWS_MAX && self.end + HEADER_BYTES + rows.len() <= WAL_BYTES
    }

    /// Appends a record, and syncs it.
    pub(super) fn append(&mut self, commit: u64, rows: &[u8]) -> Result<(), StorageFault> {
        let length = (rows.len() as u32).to_le_bytes();
        let mut record = [&[0; 4], &length, &commit.to_le_bytes()[..], rows].concat();
        let checksum = crc32c::crc32c_append(self.salt, &record[4..]);
        record[..4].copy_from_slice(&checksum.to_le_bytes());
        record.resize(record.len().next_multiple_of(BLOCK_BYTES), 0);
        let written = self.file.write(self.end as u64, &record);
        written.and_then(|()| self.file.sync_data()).map_err(StorageError::from)?;
        self.end += record.len();
        Ok(())
    }

    /// Resets the log after a checkpoint.
    pub(super) fn clear(&mut self) {
        self.end = 0;
        self.dirty_rows.clear();
    }

    /// The commit number and the rows of the record at the start of `bytes`, if there is one.
    fn decode<'a>(&self, bytes: &'a [u8]) -> Option<(u64, &'a [u8])> {
        let (checksum, checked) = bytes.split_first_chunk()?;
        let (length, rest) = checked.split_first_chunk()?;
        let (commit, rest) = rest.split_first_chunk()?;
        let rows = rest.get(..u32::from_le_bytes(*length) as usize)?;
        let found = crc32c::crc32c_append(self.salt, &bytes[4..HEADER_BYTES + rows.len()]);
        (found == u32::from_le_bytes(*checksum)).then(|| (u64::from_le_bytes(*commit), rows))
    }
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    #[test]
    fn a_record_that_fits_the_end_of_the_log_exactly_is_the_largest_allowed() {
        let file = DatabaseFile::on(InMemoryBackend::new(), std::sync::Arc::default());
        let mut wal = Wal::new(&file.expect("opens"), 7);
        let rows = vec![1; WAL_BYTES / 8 - HEADER_BYTES];
        for commit in 1..=8 {
            assert!(wal.has_room(&rows));
            assert_eq!(wal.has_room(&vec![1; rows.len() + 1]), commit < 8);
            wal.append(commit, &rows).expect("writes");
        }
        assert_eq!(wal.read(0).expect("reads"), vec![rows; 8]);
    }
}
