//! The database's file: the write-ahead log, and after it the pages of redb. On a full disk its
//! writes wait for space instead of failing: see [`Reserve`].

use std::cell::Cell;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leasehold_disk::Location;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

use super::reserve::Reserve;

/// The size of the write-ahead log.
pub(crate) const WAL_BYTES: usize = 512 << 10;

thread_local! {
    static IS_READING: Cell<bool> = const { Cell::new(false) };
}

/// Runs a read of the database. A read can make redb write changed pages early, to free its cache.
/// On a full disk such a write fails immediately, without using the reserve. That is safe, because
/// redb then keeps the page in memory.
pub(crate) fn reading<T>(read: impl FnOnce() -> T) -> T {
    IS_READING.set(true);
    let found = read();
    IS_READING.set(false);
    found
}

/// The part of the file that redb uses. Writes go through [`Reserve::write`].
#[derive(Clone, Debug)]
pub(crate) struct DatabaseFile {
    file: Arc<dyn StorageBackend>,
    /// The offset of redb's region in the file.
    start: u64,
    pub(super) reserve: Arc<Reserve>,
    /// `None` for a backend that is not a file.
    pub(super) location: Option<Location>,
    /// Whether an fsync has failed. A later one could report success although data was lost.
    has_failed: Arc<AtomicBool>,
}

impl DatabaseFile {
    /// Opens an existing database. Refuses a file without pages, because redb would silently create
    /// a new database in it.
    pub(super) fn open(path: &Path, reserve: Arc<Reserve>) -> Result<Self, DatabaseError> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        if file.metadata()?.len() <= WAL_BYTES as u64 {
            return Err(io::Error::new(ErrorKind::InvalidData, "the file is too short").into());
        }
        let location = Some(Location::of(&file, path)?);
        Ok(Self { location, ..Self::on(FileBackend::new(file), reserve)? })
    }

    /// Wraps a redb backend. If the backend is empty, initializes the write-ahead log.
    pub(crate) fn on(file: impl StorageBackend, reserve: Arc<Reserve>) -> io::Result<Self> {
        if file.len()? == 0 {
            file.set_len(WAL_BYTES as u64)?;
            // Preallocate with zeros, because an fsync is slower if it must allocate space.
            file.write(0, &vec![0; WAL_BYTES])?;
        }
        let (file, start) = (Arc::new(file), WAL_BYTES as u64);
        Ok(Self { file, start, reserve, location: None, has_failed: Arc::default() })
    }

    /// A view of the whole file, including the write-ahead log.
    pub(super) fn whole(&self) -> Self {
        Self { start: 0, ..self.clone() }
    }

    /// Returns an error if any earlier fsync has failed.
    pub(super) fn check(&self) -> io::Result<()> {
        match self.has_failed.load(Ordering::Relaxed) {
            true => Err(io::Error::other("an earlier fsync has failed")),
            false => Ok(()),
        }
    }
}

impl StorageBackend for DatabaseFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?.saturating_sub(self.start))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(self.start + offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.reserve.write(|| Ok(self.file.set_len(self.start + len)?))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.check()?;
        self.file.sync_data().inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.check()?;
        if IS_READING.get() {
            return self.file.write(self.start + offset, data);
        }
        Ok(self.reserve.write(|| Ok(self.file.write(self.start + offset, data)?))?)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
