//! Storage faults. Every one of them stops the store.

use std::io;

use leasehold_types::{Fault, with_causes};

use crate::engine::redb::reserve::is_about_space;

/// The database failed, or is damaged. The store then stops instead of retrying, because after a
/// failed sync, the next sync may report success although data was lost (PostgreSQL's "fsyncgate",
/// 2018).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageFault {
    /// The database could not read, write or sync.
    #[error("the database failed: {0}")]
    Database(Box<redb::Error>),
    /// A row holds bytes that no version of this program writes.
    #[error("the database is damaged: {what}")]
    Damaged {
        /// Which row, and what is wrong with it.
        what: String,
    },
    /// The marker, a file that records the last commit, could not be read or written.
    #[error("the file store.commit-marker cannot be read or written")]
    CommitMarker(#[from] io::Error),
    /// The system returned no random bytes for the id of a new store.
    #[error("the operating system gives no random bytes: {0}")]
    Random(getrandom::Error),
    /// The writer thread panicked.
    #[error("the writer thread panicked")]
    Panicked,
    /// A counter reached the end of `u64`.
    #[error("the counter {counter} is exhausted")]
    Exhausted {
        /// The counter's name.
        counter: &'static str,
    },
}

impl StorageFault {
    pub(crate) fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged { what: what.into() }
    }

    /// Whether the disk is only full, not broken.
    pub(crate) fn is_about_space(&self) -> bool {
        match self {
            Self::CommitMarker(error) => is_about_space(error),
            Self::Database(error) => {
                matches!(&**error, redb::Error::Io(error) if is_about_space(error))
            }
            _ => false,
        }
    }

    /// The fault that clients receive.
    pub(crate) fn to_fault(&self) -> Fault {
        Fault::Storage { why: with_causes(self) }
    }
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
    redb::CommitError,
    redb::DatabaseError
);
