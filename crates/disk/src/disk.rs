//! The interface of a disk: one flat directory of named files, without paths.
//!
//! The trait is small, so that the fake disk can simulate every operation faithfully. As in POSIX,
//! there are two kinds of fsync: [`DiskFile::sync`] makes a file's bytes durable,
//! [`Disk::sync_directory`] makes names durable.

use std::fmt::Debug;
use std::io;

/// A flat directory of named files. A name is 1..=255 bytes of `a-z`, `0-9`, `.`, `-` and `_`, and
/// does not start with a dot; anything else is [`io::ErrorKind::InvalidInput`].
///
/// Names that were created, renamed or removed are durable only after [`Disk::sync_directory`].
pub trait Disk: Send + Sync + Debug + 'static {
    /// All names, sorted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    /// [`io::ErrorKind::NotFound`] if there is no file of that name.
    fn read_at(&self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>>;

    /// Reads the whole file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.read_at(name, 0, usize::MAX)
    }

    /// Creates a file of `len` zero bytes with its space allocated. Replaces an older file of that
    /// name.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] when there is no room. A shorter file may remain.
    fn create(&self, name: &str, len: u64) -> io::Result<Box<dyn DiskFile>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file, atomically replacing any file at `to`. Reopen the file before the next
    /// fsync, which fails if the file's path has changed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all earlier creations, renames and removals durable.
    fn sync_directory(&self) -> io::Result<()>;
}

/// An open file. After a power failure, an unsynced write may be there completely, partly or not at
/// all. A later write may be there although an earlier one is missing.
#[expect(
    clippy::len_without_is_empty,
    reason = "a file's length is read from the disk, which can fail"
)]
pub trait DiskFile: Send + Debug {
    /// Writes all of `bytes` at `offset`, growing the file if needed.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Grows the file to `len` bytes by writing zeros, so that later writes within it need no new
    /// space. Does nothing if the file is already that long.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] when there is no room. The file may have grown part of the
    /// way.
    fn allocate(&mut self, len: u64) -> io::Result<()>;

    /// Returns when every earlier write to this file, and its length, is durable (`fdatasync`).
    fn sync(&mut self) -> io::Result<()>;

    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
}
