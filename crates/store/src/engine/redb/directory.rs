//! The names of the files in the data directory.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) const DATABASE: &str = "store.redb";
/// File name of the marker, which records the last commit.
pub(crate) const COMMIT_MARKER: &str = "store.commit-marker";

pub(crate) fn database(dir: &Path) -> PathBuf {
    dir.join(DATABASE)
}

/// The temporary path of a database that is being created.
pub(crate) fn unfinished(dir: &Path) -> PathBuf {
    dir.join("store.redb.new")
}

pub(crate) fn commit_marker(dir: &Path) -> PathBuf {
    dir.join(COMMIT_MARKER)
}

/// The reserve: a file that only occupies disk space. If a commit finds the disk full, the store
/// frees this space for it.
pub(crate) fn reserve(dir: &Path) -> PathBuf {
    dir.join("store.reserve")
}

/// Makes the entries of a directory durable.
pub(crate) fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
