//! Errors on opening a store.

use std::io;
use std::path::{Path, PathBuf};

use leasehold_types::ClusterId;
use redb::DatabaseError;

use crate::config::{Config, Engine};
use crate::engine::redb::tables::FORMAT;
use crate::fault::StorageFault;

/// The advice for a damaged database. Only a backup helps, because the store has no replica.
const ADVICE: &str = "move the files out of the data directory, and make a new store from a backup with `leasehold data \
                      restore`, which sets a new floor";

/// Why a store cannot be opened, or did not pass [`crate::verify()`]. No stored data was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory cannot be created, opened or synced.
    #[error("the data directory {} cannot be used", .path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Another process has the store open.
    #[error("{} is in use by another process; stop that process first", .path.display())]
    InUse {
        /// The database file.
        path: PathBuf,
    },
    /// The command works only with the engine "embedded".
    #[error(
        "the data of this store is in PostgreSQL: use the tools of that database, such as pg_dump; after a restore, keep \
         clients away until `select leasehold.raise_floor(TOKEN)` has run with a new token"
    )]
    NotEmbedded,
    /// There is no database to verify.
    #[error("the database {} does not exist; check `data_dir`", .path.display())]
    Missing {
        /// The database file.
        path: PathBuf,
    },
    /// The file was made by a later version of this program.
    #[error(
        "{} has format {found}, but this program reads only format {FORMAT}: use the version that made it. To move the data to \
         another version, use `leasehold data backup` and `restore`. If no other version ever ran here, the file is damaged: \
         {ADVICE}", .path.display()
    )]
    Format {
        /// The database file.
        path: PathBuf,
        /// The format it has.
        found: u64,
    },
    /// The file is a database, but not a store.
    #[error("{} is not the database of a store; {ADVICE}", .path.display())]
    NotAStore {
        /// The database file.
        path: PathBuf,
    },
    /// The directory belongs to another lease cluster than the configured one.
    #[error(
        "cluster_id: {configured:?} is not allowed: {} belongs to cluster {pinned:?}; use that id or \
         another `data_dir`", .path.display()
    )]
    WrongCluster {
        /// The database file.
        path: PathBuf,
        /// The configured cluster.
        configured: ClusterId,
        /// The stored cluster.
        pinned: ClusterId,
    },
    /// The database lacks commits that the commit marker records: it is damaged, or an old copy.
    #[error(
        "{} ends at commit {found}, but it had reached commit {answered}: it is missing, damaged or \
         an old copy. To use it anyway, set `floor` above every token issued so far and delete {}",
        .path.display(), .marker.display()
    )]
    Behind {
        /// The database file.
        path: PathBuf,
        /// The file that records the last commit.
        marker: PathBuf,
        /// The last commit in the database.
        found: u64,
        /// The last commit recorded in the commit marker.
        answered: u64,
    },
    /// The database and its commit marker, which records the last commit, belong to different
    /// stores. So one of them was replaced.
    #[error(
        "{} and {} belong to different stores, so one of them was replaced; {ADVICE}",
        .path.display(), .marker.display()
    )]
    OtherStore {
        /// The database file.
        path: PathBuf,
        /// The file that records the last commit.
        marker: PathBuf,
    },
    /// Rows of the database are inconsistent.
    #[error("{} is damaged: {}; {ADVICE}", .path.display(), .broken.join("; "))]
    Damaged {
        /// The database file.
        path: PathBuf,
        /// A description of each violated invariant.
        broken: Vec<String>,
    },
    /// The disk is full, and the store must write to the database when it starts.
    #[error(
        "the disk is full, but the store cannot start without writing to {} (free 4 MiB there)",
        .path.display()
    )]
    DiskFull {
        /// The database file.
        path: PathBuf,
        /// What failed.
        source: StorageFault,
    },
    /// The PostgreSQL database cannot be used.
    #[cfg(feature = "postgres")]
    #[error(transparent)]
    Postgres(#[from] crate::engine::postgres::OpenError),
    /// The database could not read, write or sync.
    #[error("the database {} cannot be used (if it is damaged, {ADVICE})", .path.display())]
    Storage {
        /// The database file.
        path: PathBuf,
        /// What failed.
        source: StorageFault,
    },
}

impl OpenError {
    pub(crate) fn unless_embedded(config: &Config) -> Result<(), Self> {
        if config.engine == Engine::Embedded { Ok(()) } else { Err(Self::NotEmbedded) }
    }

    pub(crate) fn storage(source: StorageFault, path: &Path) -> Self {
        let path = path.to_owned();
        match source.is_about_space() {
            true => Self::DiskFull { path, source },
            false => Self::Storage { path, source },
        }
    }
}

pub(crate) fn from_database_error(error: DatabaseError, path: &Path) -> OpenError {
    match error {
        DatabaseError::DatabaseAlreadyOpen => OpenError::InUse { path: path.to_owned() },
        error => OpenError::storage(error.into(), path),
    }
}
