//! The marker: a second file that records the last commit, to detect a database that has lost
//! commits.
//!
//! One bit in redb's file says which of its last two commits is the current one. If that bit flips,
//! the store goes back by one commit. All checksums are still right, but a mark may have decreased.
//! An old copy of the file has the same effect.
//!
//! So the store also writes the number of each commit to the marker, after the commit is durable
//! and before its requests are answered. A database that is behind its marker is refused (F1). The
//! marker holds the store's id too, because the database of another store could be ahead.
//!
//! The marker is not synced after each commit, because that would cost as much as the commit. It
//! still survives a crash of the process. After a power cut it may be behind the database, which is
//! harmless. A damaged marker is ignored and written anew.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

const MAGIC: [u8; 4] = *b"LHW2";
const BYTES: usize = 24;

#[derive(Debug)]
pub(crate) struct CommitMarker {
    file: File,
    store: u64,
}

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
    /// file if there is none. The caller must call [`Self::tells_of`] before it writes to the file.
    ///
    /// # Errors
    /// `WouldBlock` if another process has locked the file.
    pub(crate) fn open(path: &Path) -> io::Result<(Self, LastCommit)> {
        let mut file = leasehold_disk::open_private(path)?;
        file.try_lock()?;
        let last_commit = read(&mut file)?;
        Ok((Self { file, store: 0 }, last_commit))
    }

    /// Sets the id of the store whose commits are recorded.
    pub(crate) fn tells_of(&mut self, store: u64) {
        self.store = store;
    }

    /// Reads a commit marker without locking it.
    pub(crate) fn read(path: &Path) -> io::Result<LastCommit> {
        match File::open(path) {
            Ok(mut file) => read(&mut file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(LastCommit::None),
            Err(error) => Err(error),
        }
    }

    /// Records the last durable commit, without a sync.
    pub(crate) fn note(&mut self, commits: u64) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(0))?;
        self.file.write_all(&encode(self.store, commits))
    }

    /// As [`Self::note`], but with a sync.
    pub(crate) fn note_durably(&mut self, commits: u64) -> io::Result<()> {
        self.note(commits)?;
        self.file.set_len(BYTES as u64)?;
        self.file.sync_all()
    }
}

fn read(file: &mut File) -> io::Result<LastCommit> {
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
    if bytes.is_empty() {
        return LastCommit::None;
    }
    let number = |at: usize| {
        let bytes = bytes.get(at..)?.first_chunk::<8>()?;
        Some(u64::from_le_bytes(*bytes))
    };
    match (number(8), number(16)) {
        (Some(store), Some(commits)) if encode(store, commits) == bytes => {
            LastCommit::At { store, commits }
        }
        _ => LastCommit::Unreadable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_noted_last_is_read_back() {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let path = dir.path().join("marker");
        let (mut marker, nothing) = CommitMarker::open(&path).expect("opens");
        assert_eq!(nothing, LastCommit::None);
        marker.tells_of(5);
        marker.note_durably(7).expect("writes");
        marker.note(8).expect("writes");
        let last_commit = LastCommit::At { store: 5, commits: 8 };
        assert_eq!(CommitMarker::read(&path).expect("reads"), last_commit);
        let second = CommitMarker::open(&path).expect_err("is locked");
        assert_eq!(second.kind(), io::ErrorKind::WouldBlock);
        drop(marker);
        assert_eq!(CommitMarker::open(&path).expect("opens").1, last_commit);
    }

    #[test]
    fn no_flipped_bit_and_no_cut_reads_as_another_number() {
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
