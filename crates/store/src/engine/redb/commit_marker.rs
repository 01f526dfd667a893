//! The commit marker: a second file that records the last commit, to detect a database that has
//! lost commits.
//!
//! One bit in redb's file says which of its last two commits is the current one. If that bit flips,
//! the store rolls back by one commit. All checksums are still valid, but a high-water mark may
//! have decreased. An old copy of the file has the same effect.
//!
//! So the store also writes the number of each commit to the marker, after the commit is durable
//! and before its requests are answered. A database that is behind its marker is refused, because a
//! high-water mark must never decrease (invariant F1). The marker holds the store's id too, because
//! the database of another store could be ahead.
//!
//! Damage to the end of the write-ahead log loses commits, too, because it looks like a torn write.
//!
//! The marker is not synced before responses are sent, because that would cost as much as the
//! commit. It still survives a crash of the process. The writer syncs it soon afterwards. So lost
//! commits go unnoticed only if the power fails before that sync, and the database file is damaged
//! as well. A damaged marker is ignored and written again.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use leasehold_disk::DiskFile;

const MAGIC: [u8; 4] = *b"LHW2";
const BYTES: usize = 24;

/// The marker's write handle, and a read handle if it is a real file.
#[derive(Debug)]
pub(crate) struct CommitMarker(pub(crate) Box<dyn DiskFile>, pub(crate) Option<File>);

/// The content of a commit marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastCommit {
    /// There was no file, or an empty one.
    None,
    /// The file is damaged.
    Unreadable,
    /// The store with this id had reached this commit.
    At { store: u64, commits: u64 },
}

impl CommitMarker {
    /// Opens the file, locks it against other processes, and returns its content. Creates an empty
    /// file if there is none.
    ///
    /// # Errors
    /// `WouldBlock` if another process has locked the file.
    pub(super) fn open(path: &Path) -> io::Result<(Self, LastCommit)> {
        let file = leasehold_disk::open_private(path)?;
        file.try_lock()?;
        let last = read(&file)?;
        if file.metadata()?.len() > BYTES as u64 {
            file.set_len(BYTES as u64)?;
        }
        Ok((Self(Box::new(file.try_clone()?), Some(file)), last))
    }

    /// Reads a marker without locking it.
    pub(super) fn read(path: &Path) -> io::Result<LastCommit> {
        match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(LastCommit::None),
            file => read(&file?),
        }
    }

    /// Whether the file records a different commit, for example because files were copied over the
    /// data directory.
    pub(super) fn is_overwritten(&self, store: u64, commits: u64) -> bool {
        let mut bytes = [0; BYTES];
        let is_read = self.1.as_ref().is_some_and(|it| it.read_exact_at(&mut bytes, 0).is_ok());
        is_read && bytes != encode(store, commits)
    }

    /// Records the last durable commit, without an fsync.
    pub(super) fn record(&mut self, store: u64, commits: u64) -> io::Result<()> {
        self.0.write_at(0, &encode(store, commits))
    }

    pub(super) fn record_durably(&mut self, store: u64, commits: u64) -> io::Result<()> {
        self.record(store, commits)?;
        self.0.sync()
    }
}

fn read(file: &File) -> io::Result<LastCommit> {
    let mut bytes = Vec::new();
    file.take(BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(decode(&bytes))
}

fn encode(store: u64, commits: u64) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[8..16].copy_from_slice(&store.to_le_bytes());
    bytes[16..].copy_from_slice(&commits.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> LastCommit {
    let number = |at: usize| bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
    match (number(8), number(16)) {
        (Some(store), Some(commits)) if encode(store, commits) == bytes => {
            LastCommit::At { store, commits }
        }
        _ if bytes.is_empty() => LastCommit::None,
        _ => LastCommit::Unreadable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_returns_the_last_recorded_commit() {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let path = dir.path().join("marker");
        let (mut marker, nothing) = CommitMarker::open(&path).expect("opens");
        assert_eq!(nothing, LastCommit::None);
        marker.record_durably(5, 7).expect("writes");
        marker.record(5, 8).expect("writes");
        let last = LastCommit::At { store: 5, commits: 8 };
        assert_eq!(CommitMarker::read(&path).expect("reads"), last);
        let second = CommitMarker::open(&path).expect_err("is locked");
        assert_eq!(second.kind(), io::ErrorKind::WouldBlock);
        drop(marker);
        assert_eq!(CommitMarker::open(&path).expect("opens").1, last);
    }

    #[test]
    fn a_corrupt_or_truncated_marker_never_decodes_to_another_commit() {
        let (store, commits) = (0x1112_1314_1516_1718, 0x0102_0304_0506_0708);
        let good = encode(store, commits);
        assert_eq!(decode(&good), LastCommit::At { store, commits });
        for bit in 0..BYTES * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), LastCommit::Unreadable, "bit {bit}");
        }
        for length in 1..BYTES {
            assert_eq!(decode(&good[..length]), LastCommit::Unreadable, "{length} bytes");
        }
        assert_eq!(decode(&[&good[..], &[0]].concat()), LastCommit::Unreadable);
    }
}
