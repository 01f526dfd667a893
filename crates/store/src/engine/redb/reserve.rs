//! A reserve of disk space. It is needed because the database cannot continue after a write that
//! failed on a full disk.
//!
//! The reserve is a file of zeros beside the database. Before a request changes anything, the
//! reserve is made as large as the commit may need. If that fails, the request is refused. A commit
//! that still finds the disk full empties the reserve and uses its space.
//!
//! Most of the reserve usually remains after the disk fills up, because few commits need all of it.
//! The remainder is used for deletes. The writer then compacts the database to reclaim their space.
//!
//! If another process takes that space first, the commit waits and retries. That is safe, because
//! its data is still in memory. After a failed fsync, by contrast, written data may be lost, so the
//! store stops.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use leasehold_types::StoreRefusal;
use tracing::{error, info, warn};

use super::directory;
use crate::fault::is_disk_full;

/// Disk space for what a checkpoint writes besides the values of its own transaction: tree pages,
/// other values on the same pages, and the commits of the write-ahead log.
const OVERHEAD_BYTES: u64 = 7 << 20;
/// Disk space for a commit that only deletes: a fixed part, and a part per key.
const DELETE_BYTES: u64 = 1 << 20;
const DELETED_KEY_BYTES: u64 = 4 << 10;
/// The reserve grows in steps of this size, so that it seldom has to grow.
const STEP_BYTES: u64 = 1 << 20;
/// How often a commit that waits for space retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// [`STEP_BYTES`] is a multiple of this length.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The default reserves nothing, and is for a database that is not a file.
#[derive(Debug, Default)]
pub(crate) struct Reserve {
    directory: String,
    file: Option<File>,
    /// Bytes that this process has written to the file. An existing file can be longer.
    reserved: AtomicU64,
    /// Whether the last attempt to fill the reserve failed.
    is_full: AtomicBool,
    /// Whether a write waits when the disk is full. While the store is opened or closed, such a
    /// write fails instead.
    may_wait: AtomicBool,
    is_waiting: AtomicBool,
}

impl Reserve {
    /// Opens or creates the file in a data directory. An existing file keeps its length, because
    /// its space helps if the disk is already full.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let file = Some(leasehold_disk::open_private(&directory::reserve(dir))?);
        Ok(Self { directory: dir.display().to_string(), file, ..Self::default() })
    }

    /// Reserves the space to commit a transaction that writes `bytes` of values. Returns false if
    /// the disk is full.
    pub(super) fn hold(&self, bytes: u64) -> bool {
        let (needed, reserved) = (bytes_needed(bytes), self.reserved.load(Ordering::Relaxed));
        let Some(file) = self.file.as_ref().filter(|_| reserved < needed) else { return true };
        match fill(file, reserved, needed) {
            Ok(()) => self.reserved.store(needed, Ordering::Relaxed),
            Err(error) if is_disk_full(&error) => {
                // Free the part that was added, because it is too small for this transaction. Keep
                // as much as a restart may need.
                let kept = file.metadata().map_or(0, |it| it.len()).min(bytes_needed(0));
                let _stays_as_long = file.set_len(reserved.max(kept));
                if !self.is_full.swap(true, Ordering::Relaxed) {
                    warn!(
                        directory = %self.directory, needed,
                        "the disk is full: refusing all writes except deletes until there is space"
                    );
                }
                return false;
            }
            // A warning is enough: if the disk is broken, the database's own writes will fail too,
            // and stop the store.
            Err(error) => warn!(%error, "the file that reserves disk space cannot be written"),
        }
        if self.is_full.swap(false, Ordering::Relaxed) {
            info!("the disk has free space again: accepting writes");
        }
        true
    }

    /// After [`Self::hold`] has failed: whether the remaining reserve is enough to delete this many
    /// keys.
    pub(super) fn has_room_to_delete(&self, keys: usize) -> bool {
        let needed = DELETE_BYTES + keys as u64 * DELETED_KEY_BYTES;
        self.file.iter().any(|file| file.metadata().is_ok_and(|it| it.len() >= needed))
    }

    /// Runs a write to a file of the store, and retries it while the disk is full. The first retry
    /// uses the space of the reserve, and later ones wait for free space.
    pub(super) fn write<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            let result = write();
            if !result.as_ref().is_err_and(is_disk_full) {
                if self.is_waiting.swap(false, Ordering::Relaxed) {
                    info!("the disk has free space again: the commit continues");
                }
                return result;
            }
            if !self.release() && !self.wait() {
                return result;
            }
        }
    }

    pub(crate) fn set_may_wait(&self, may_wait: bool) {
        self.may_wait.store(may_wait, Ordering::Relaxed);
    }

    /// Refuses a new write while a commit waits for space.
    pub(crate) fn check(&self) -> Result<(), StoreRefusal> {
        if self.is_waiting.load(Ordering::Relaxed) { Err(self.refusal(0)) } else { Ok(()) }
    }

    /// Fails if the last write found the disk full and there is still no space.
    pub(super) fn check_room(&self) -> Result<(), StoreRefusal> {
        let is_full =
            self.is_full.load(Ordering::Relaxed) && self.free_bytes() < Some(bytes_needed(0));
        if is_full { Err(self.refusal(0)) } else { self.check() }
    }

    /// The free space of the disk. `None` if it is unknown.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::fstatvfs(self.file.as_ref()?).ok()?;
        Some(disk.f_bavail * disk.f_frsize)
    }

    /// Whether less than an eighth of the disk is free.
    pub(super) fn is_nearly_full(&self) -> bool {
        let disk = self.file.as_ref().and_then(|file| rustix::fs::fstatvfs(file).ok());
        disk.is_some_and(|disk| disk.f_bavail < disk.f_blocks / 8)
    }

    pub(super) fn refusal(&self, bytes: u64) -> StoreRefusal {
        StoreRefusal::DiskFull {
            needed_bytes: bytes_needed(bytes),
            directory: self.directory.clone(),
        }
    }

    /// Empties the file. Returns whether that freed any space.
    fn release(&self) -> bool {
        self.reserved.store(0, Ordering::Relaxed);
        let Some(file) = &self.file else { return false };
        file.metadata().is_ok_and(|metadata| metadata.len() > 0) && file.set_len(0).is_ok()
    }

    /// Waits before the next attempt. Returns false if writes may not wait.
    fn wait(&self) -> bool {
        let may_wait = self.may_wait.load(Ordering::Relaxed);
        let was_waiting = self.is_waiting.swap(may_wait, Ordering::Relaxed);
        if may_wait {
            if !was_waiting {
                let directory = &self.directory;
                error!(%directory, "the disk is full and a commit is waiting: free some space");
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        may_wait
    }
}

/// Disk space for a transaction that writes `bytes` of values. The values count twice, because the
/// database rounds the page of a long value up to a power of two.
fn bytes_needed(bytes: u64) -> u64 {
    (OVERHEAD_BYTES + 2 * bytes + 1).next_multiple_of(STEP_BYTES)
}

/// Writes zeros to a part of the file. It is not enough to set a larger length, because some file
/// systems then create a sparse file.
fn fill(mut file: &File, from: u64, to: u64) -> io::Result<()> {
    file.seek(SeekFrom::Start(from))?;
    (from..to).step_by(ZEROS.len()).try_for_each(|_| file.write_all(&ZEROS))
}
