//! The files in the data directory.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

pub(crate) fn database(dir: &Path) -> PathBuf {
    dir.join("store.redb")
}

/// The temporary path of a database that is being created.
pub(crate) fn unfinished(dir: &Path) -> PathBuf {
    dir.join("store.redb.new")
}

pub(crate) fn commit_marker(dir: &Path) -> PathBuf {
    dir.join("store.commit-marker")
}

pub(crate) fn reserve(dir: &Path) -> PathBuf {
    dir.join("store.reserve")
}

/// Deletes the unfinished database, if there is one.
pub(super) fn discard_unfinished(dir: &Path) -> io::Result<()> {
    match fs::remove_file(unfinished(dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Makes the entries of a directory durable.
pub(super) fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
