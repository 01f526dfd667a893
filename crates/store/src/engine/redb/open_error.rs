//! Errors on opening the data directory.

use std::io;
use std::path::{Path, PathBuf};

use leasehold_types::ClusterId;

use super::tables::FORMAT;
use crate::engine::USE_DATABASE_TOOLS;
use crate::fault::StorageFault;

/// The advice for a damaged database. Only a backup helps, because the store has no replica.
const ADVICE: &str = "move the files out of the data directory, start the store, and restore a \
                      backup with `leasehold data restore`, which sets a new floor";

/// Why a store cannot be opened, or did not pass [`crate::verify()`]. No stored data was changed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant explains it")]
pub enum OpenError {
    #[error("the data directory {path} cannot be used")]
    Directory { path: PathBuf, source: io::Error },
    #[error("{path} is in use by another process; stop that process first")]
    InUse { path: PathBuf },
    #[error("{USE_DATABASE_TOOLS}")]
    NotEmbedded,
    #[error("the database {path} does not exist; check `data_dir`")]
    Missing { path: PathBuf },
    #[error(
        "{path} has format {found}, but this program reads only format {FORMAT}: use the version \
         that made it. To move the data to another version, use `leasehold data backup` and \
         `restore`. If no other version ever ran here, the file is damaged: {ADVICE}"
    )]
    Format { path: PathBuf, found: u64 },
    #[error("{path} is not the database of a store; {ADVICE}")]
    NotAStore { path: PathBuf },
    #[error(
        "cluster_id: {configured:?} is not allowed: {path} belongs to cluster {pinned:?}; use that \
         id or another data directory"
    )]
    WrongCluster { path: PathBuf, configured: ClusterId, pinned: ClusterId },
    #[error(
        "{path} ends at commit {found}, but it had reached commit {answered}: it is missing, \
         damaged or an old copy. Put the current file back, or restore a backup. To continue \
         without either, set `floor` above every token issued so far and delete {marker}; an empty \
         store then needs `leasehold data adopt`"
    )]
    Behind { path: PathBuf, marker: PathBuf, found: u64, answered: u64 },
    #[error(
        "{path} and {marker} belong to different stores, so one of them was replaced; {ADVICE}"
    )]
    OtherStore { path: PathBuf, marker: PathBuf },
    /// `broken` describes each violated invariant.
    #[error("{path} is damaged: {}; {ADVICE}", .broken.join("; "))]
    Damaged { path: PathBuf, broken: Vec<String> },
    #[error(
        "the disk is full, but the store cannot start without writing to {path} (free 8 MiB there)"
    )]
    DiskFull { path: PathBuf, source: StorageFault },
    #[error("the database {path} cannot be used (if it is damaged, {ADVICE})")]
    Storage { path: PathBuf, source: StorageFault },
}

impl OpenError {
    /// Converts errors of the directory `dir`.
    pub(crate) fn directory(dir: &Path) -> impl Fn(io::Error) -> Self + Copy {
        |source| Self::Directory { path: dir.to_owned(), source }
    }

    /// Converts errors of the database at `path`.
    pub(super) fn database<E: Into<StorageFault>>(path: &Path) -> impl Fn(E) -> Self + Copy {
        |error| match (error.into(), path.to_owned()) {
            (StorageFault::Database(error), path)
                if matches!(*error, redb::Error::DatabaseAlreadyOpen) =>
            {
                Self::InUse { path }
            }
            (source, path) if source.is_disk_full() => Self::DiskFull { path, source },
            (source, path) => Self::Storage { path, source },
        }
    }
}
