//! A disk in memory that can lose unsynced data.

use std::io;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use redb::{BackendError, StorageBackend};

use super::random::Random;

/// A simulated disk. All clones share one disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Backend(Arc<(Mutex<Disk>, Condvar)>);

#[derive(Debug, Default)]
struct Disk {
    /// The bytes that were read and written.
    traffic: usize,
    /// The content that reads return.
    live: Vec<u8>,
    /// The content that certainly survives a power cut.
    durable: Vec<u8>,
    /// Changes since the last fsync, in order. Each one may survive a power cut or not.
    unsynced: Vec<UnsyncedChange>,
    syncs: u64,
    resizes: u64,
    /// The number of the fsync that fails. Everything after it fails too.
    fails_at: Option<u64>,
    is_dead: bool,
    /// Every fsync blocks while this is set.
    is_held: bool,
    has_held_sync: bool,
}

#[derive(Clone, Debug)]
enum UnsyncedChange {
    Write { offset: usize, bytes: Vec<u8> },
    SetLen(usize),
}

impl UnsyncedChange {
    /// Skips a write beyond the end of the image: the power cut has undone the preceding file
    /// extension.
    fn apply(&self, image: &mut Vec<u8>) {
        match self {
            Self::SetLen(len) => image.resize(*len, 0),
            Self::Write { offset, bytes } => {
                if let Some(target) = image.get_mut(*offset..*offset + bytes.len()) {
                    target.copy_from_slice(bytes);
                }
            }
        }
    }
}

impl Backend {
    /// A disk that holds these bytes, durably.
    pub(super) fn from_image(image: Vec<u8>) -> Self {
        let disk = Disk { live: image.clone(), durable: image, ..Disk::default() };
        Self(Arc::new((Mutex::new(disk), Condvar::new())))
    }

    pub(super) fn traffic(&self) -> usize {
        self.0.0.lock().traffic
    }

    /// The number of fsyncs so far.
    pub(super) fn syncs(&self) -> u64 {
        self.0.0.lock().syncs
    }

    /// How often the length of the file was set.
    pub(super) fn resizes(&self) -> u64 {
        self.0.0.lock().resizes
    }

    /// Makes the disk fail from the fsync with this number on. The first fsync has number 1.
    pub(super) fn fail_at(&self, sync: u64) {
        self.0.0.lock().fails_at = Some(sync);
    }

    /// Makes every fsync wait until [`Self::release`].
    pub(super) fn hold(&self) {
        self.0.0.lock().is_held = true;
    }

    /// Waits until [`Self::hold`] has stopped an fsync.
    pub(super) fn wait_for_held_sync(&self) {
        self.0.1.wait_while(&mut self.0.0.lock(), |disk| !disk.has_held_sync);
    }

    /// Ends [`Self::hold`].
    pub(super) fn release(&self) {
        self.0.0.lock().is_held = false;
        self.0.1.notify_all();
    }

    /// The disk contents after a process crash without a power cut.
    pub(super) fn live(&self) -> Vec<u8> {
        self.0.0.lock().live.clone()
    }

    /// The disk as a new process finds it after a failed fsync. Linux keeps the failed pages in its
    /// cache, but takes them for clean, so no later fsync writes them.
    pub(super) fn after_failed_fsync(&self) -> Self {
        let Disk { live, durable, .. } = &*self.0.0.lock();
        let mut disk = Disk { live: live.clone(), durable: durable.clone(), ..Disk::default() };
        disk.durable.resize(live.len(), 0);
        Self(Arc::new((Mutex::new(disk), Condvar::new())))
    }

    /// The disk after a power cut. Each unsynced change survives, is lost or is torn, at random.
    pub(super) fn after_power_cut(&self, random: &mut Random) -> Self {
        let disk = self.0.0.lock();
        let mut image = disk.durable.clone();
        for change in &disk.unsynced {
            match (change, random.below(3)) {
                (UnsyncedChange::Write { offset, bytes }, 0) => {
                    for (offset, sector) in (*offset..).step_by(512).zip(bytes.chunks(512)) {
                        if random.flip() {
                            UnsyncedChange::Write { offset, bytes: sector.to_vec() }
                                .apply(&mut image);
                        }
                    }
                }
                (_, 1) => {}
                _ => change.apply(&mut image),
            }
        }
        Self::from_image(image)
    }
}

impl Disk {
    fn change(&mut self, change: UnsyncedChange) -> io::Result<()> {
        if self.is_dead {
            return Err(io::Error::other("the power is cut"));
        }
        change.apply(&mut self.live);
        self.unsynced.push(change);
        Ok(())
    }
}

fn position(number: u64) -> usize {
    usize::try_from(number).expect("a disk of a test fits in memory")
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.0.lock().live.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let mut disk = self.0.0.lock();
        disk.traffic += out.len();
        let offset = position(offset);
        let bytes = disk.live.get(offset..offset + out.len());
        out.copy_from_slice(bytes.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.0.lock().resizes += 1;
        Ok(self.0.0.lock().change(UnsyncedChange::SetLen(position(len)))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut disk = self.0.0.lock();
        while disk.is_held {
            disk.has_held_sync = true;
            self.0.1.notify_all();
            self.0.1.wait(&mut disk);
        }
        disk.syncs += 1;
        if disk.fails_at.is_some_and(|at| disk.syncs >= at) {
            disk.is_dead = true;
            return Err(io::Error::other("the power is cut").into());
        }
        for change in std::mem::take(&mut disk.unsynced) {
            change.apply(&mut disk.durable);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.0.lock().traffic += data.len();
        let change = UnsyncedChange::Write { offset: position(offset), bytes: data.to_vec() };
        Ok(self.0.0.lock().change(change)?)
    }
}
