//! A reserve of disk space. It is needed because the database cannot go on after a write that
//! failed on a full disk.
//!
//! The reserve is a file of zeros beside the database. Before a request changes anything, the
//! reserve is made as large as the commit may need. If that fails, the request is refused. A commit
//! that still finds the disk full empties the reserve and uses its space.
//!
//! If another process takes that space first, the commit waits and retries. That is safe, because
//! its data is still in memory. After a failed sync, by contrast, written data may be lost, so the
//! store stops.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use leasehold_types::StoreRefusal;
use tracing::{error, info, warn};

use crate::engine::redb::directory;

/// Allowance for what a transaction writes besides its values: tree pages, and other values on the
/// same pages.
const OVERHEAD_BYTES: u64 = 3 << 20;
/// The reserve grows in steps of this size, so that it seldom has to grow.
const STEP_BYTES: u64 = 1 << 20;
/// How often a commit that waits for space tries again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

#[derive(Debug)]
pub(crate) struct Reserve {
    directory: PathBuf,
    /// `None` for a database that is not a file.
    reserve: Option<File>,
    /// Bytes that this process has written to the reserve file. An existing file can be longer.
    reserved: AtomicU64,
    /// Whether the last attempt to fill the reserve failed.
    is_full: AtomicBool,
    /// Whether a write waits when the disk is full. While the store is opened or closed, such a
    /// write fails instead.
    may_wait: AtomicBool,
    is_waiting: AtomicBool,
}

impl Reserve {
    /// Opens or creates the reserve file in a data directory. An existing file keeps its length,
    /// because its space helps if the disk is already full.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let reserve = Some(leasehold_disk::open_private(&directory::reserve(directory))?);
        Ok(Self { directory: directory.to_owned(), reserve, ..Self::unbounded() })
    }

    /// Creates a `Reserve` without a reserve, for a database that is not a file.
    pub(crate) fn unbounded() -> Self {
        Self {
            directory: PathBuf::new(),
            reserve: None,
            reserved: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            may_wait: AtomicBool::new(false),
            is_waiting: AtomicBool::new(false),
        }
    }

    /// Reserves the space to commit a transaction that writes `bytes` of values.
    ///
    /// # Errors
    /// [`StoreRefusal::DiskFull`].
    pub(crate) fn hold(&self, bytes: u64) -> Result<(), StoreRefusal> {
        let needed = needed(bytes);
        let reserved = self.reserved.load(Ordering::Relaxed);
        let Some(reserve) = self.reserve.as_ref().filter(|_| reserved < needed) else {
            return Ok(());
        };
        match fill(reserve, reserved, needed) {
            Ok(()) => self.reserved.store(needed, Ordering::Relaxed),
            Err(error) if is_about_space(&error) => {
                // Free the part that was added, because it is too small for this transaction.
                let _stays_as_long = reserve.set_len(reserved);
                if !self.is_full.swap(true, Ordering::Relaxed) {
                    let directory = self.directory.display();
                    warn!(%directory, needed, "the disk is full: refusing writes until space is freed");
                }
                return Err(self.refusal(bytes));
            }
            // A warning is enough: if the disk is broken, the database's own writes will fail too,
            // and stop the store.
            Err(error) => warn!(%error, "the file that reserves disk space cannot be written"),
        }
        if self.is_full.swap(false, Ordering::Relaxed) {
            info!("the disk has room again: accepting writes");
        }
        Ok(())
    }

    /// Runs a write to a file of the store, and repeats it while the disk is full. The first
    /// repetition uses the space of the reserve, and later ones wait for free space.
    pub(crate) fn write<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match write() {
                Err(error) if is_about_space(&error) => {
                    if !self.give_away() {
                        self.wait(error)?;
                    }
                }
                result => {
                    if self.is_waiting.swap(false, Ordering::Relaxed) {
                        info!("the disk has room again: the commit continues");
                    }
                    return result;
                }
            }
        }
    }

    /// Sets whether a write waits for space on a full disk, or fails.
    pub(crate) fn set_may_wait(&self, may_wait: bool) {
        self.may_wait.store(may_wait, Ordering::Relaxed);
    }

    /// Refuses a new write while a commit waits for space.
    ///
    /// # Errors
    /// [`StoreRefusal::DiskFull`].
    pub(crate) fn pass(&self) -> Result<(), StoreRefusal> {
        match self.is_waiting.load(Ordering::Relaxed) {
            true => Err(self.refusal(0)),
            false => Ok(()),
        }
    }

    pub(crate) fn refusal(&self, bytes: u64) -> StoreRefusal {
        let needed = needed(bytes);
        StoreRefusal::DiskFull { needed, directory: self.directory.display().to_string() }
    }

    /// Empties the reserve file. Returns whether that freed any space.
    fn give_away(&self) -> bool {
        self.reserved.store(0, Ordering::Relaxed);
        let Some(reserve) = &self.reserve else { return false };
        let has_room = reserve.metadata().is_ok_and(|metadata| metadata.len() > 0);
        has_room && reserve.set_len(0).is_ok()
    }

    fn wait(&self, full: io::Error) -> io::Result<()> {
        if !self.may_wait.load(Ordering::Relaxed) {
            self.is_waiting.store(false, Ordering::Relaxed);
            return Err(full);
        }
        if !self.is_waiting.swap(true, Ordering::Relaxed) {
            let directory = self.directory.display();
            error!(%directory, "the disk is full and a commit is waiting: free some space");
        }
        thread::sleep(RETRY_INTERVAL);
        Ok(())
    }
}

/// Disk space for a transaction that writes `bytes` of values. The values count twice, because the
/// database rounds the page of a long value up to a power of two.
fn needed(bytes: u64) -> u64 {
    (OVERHEAD_BYTES + 2 * bytes + 1).next_multiple_of(STEP_BYTES)
}

/// Whether the disk, or this user's quota, is full.
pub(crate) fn is_about_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Writes zeros to a part of the reserve file. It is not enough to set a larger length, because
/// some file systems then reserve no space.
fn fill(mut file: &File, from: u64, to: u64) -> io::Result<()> {
    file.seek(SeekFrom::Start(from))?;
    let mut left = to - from;
    while left > 0 {
        let piece = ZEROS.len().min(usize::try_from(left).unwrap_or(ZEROS.len()));
        file.write_all(&ZEROS[..piece])?;
        left -= piece as u64;
    }
    Ok(())
}
