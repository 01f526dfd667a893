//! Storage faults. Every one of them stops the store.

use std::io::{self, ErrorKind};

/// The database failed, or is damaged. The store then stops instead of retrying, because after a
/// failed fsync, the next fsync may report success although data was lost (PostgreSQL's
/// "fsyncgate", 2018).
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant explains it")]
pub enum StorageFault {
    #[error("the database failed: {0}")]
    Database(Box<redb::Error>),
    /// A row holds bytes that no version of this program writes.
    #[error("the database is damaged: {0}")]
    Damaged(String),
    #[error("the file store.commit-marker cannot be read or written")]
    CommitMarker(#[from] io::Error),
    /// The database's file was deleted, replaced or unmounted.
    #[error(transparent)]
    Moved(io::Error),
    #[error(
        "another process has overwritten the files of the running store; restore a backup into an \
         empty directory"
    )]
    Overwritten,
    #[error("the operating system returned no random bytes: {0}")]
    Random(getrandom::Error),
    #[error("a thread of the store panicked")]
    Panicked,
    #[error("the counter {0} is exhausted")]
    Exhausted(&'static str),
}

impl StorageFault {
    /// Whether the disk is only full, not broken.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::CommitMarker(error) => is_disk_full(error),
            Self::Database(error) => matches!(&**error, redb::Error::Io(io) if is_disk_full(io)),
            _ => false,
        }
    }
}

/// Whether the disk, or this user's quota, is full.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

macro_rules! from_redb {
    ($($error:ty),+) => {$(
        impl From<$error> for StorageFault {
            fn from(error: $error) -> Self {
                Self::Database(Box::new(error.into()))
            }
        }
    )+};
}
from_redb!(
    redb::StorageError,
    redb::TableError,
    redb::TransactionError,
    redb::SetDurabilityError,
    redb::CommitError,
    redb::CompactionError,
    redb::DatabaseError
);
