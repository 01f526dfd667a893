//! An in-memory disk that crashes on command.
//!
//! [`FakeDisk`] represents the hardware; a process uses it through [`FakeDisk::mount`]. Writes and
//! name changes are visible immediately, but durable only after an fsync of the file or of the
//! directory.
//!
//! After a [`FakeDisk::crash`], an unsynced write survives completely, partly (in pieces of 512
//! bytes or 4 KiB) or not at all. An unsynced name change survives or is lost. This is decided for
//! each of them independently. No real file system is as harsh, so the tests fail if the code
//! relies on anything that POSIX does not promise.
//!
//! After a failed fsync, the written bytes stay readable but are not durable, and later fsyncs do
//! not write them. Linux does the same.
//!
//! The same seed and the same order of calls always give the same result.

mod medium;
mod mount;

use std::fmt;
use std::io;
use std::sync::Arc;

use leasehold_disk::Disk;
use parking_lot::Mutex;

use medium::Medium;
pub use medium::UnsyncedChange;
use mount::Mount;

/// A simulated disk. All clones share one state; [`FakeDisk::image`] makes an independent copy.
#[derive(Clone)]
pub struct FakeDisk {
    shared: Arc<Mutex<State>>,
}

impl fmt::Debug for FakeDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FakeDisk").field("names", &self.names()).finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct State {
    medium: Medium,
    generation: u64,
    powered_off: bool,
    random: u64,
    writes: u64,
    syncs: u64,
    failing_write: Option<u64>,
    failing_sync: Option<u64>,
    last_operation: Option<u64>,
    /// The power fails during the next write of at least this many bytes.
    last_write: Option<u64>,
    capacity: Option<u64>,
}

/// The result of one operation.
enum OpResult {
    Proceed,
    Fail,
    PowerOff,
}

/// Creating, mounting, copying and inspecting a disk.
impl FakeDisk {
    /// Creates an empty disk. The seed decides which unsynced changes survive a crash.
    pub fn new(seed: u64) -> Self {
        let state = State {
            medium: Medium::default(),
            generation: 0,
            powered_off: false,
            random: seed,
            writes: 0,
            syncs: 0,
            failing_write: None,
            failing_sync: None,
            last_operation: None,
            last_write: None,
            capacity: None,
        };
        Self { shared: Arc::new(Mutex::new(state)) }
    }

    /// The disk as a new process sees it. After a [`FakeDisk::crash`] or
    /// [`FakeDisk::kill_process`], older mounts and the files opened through them fail every call.
    pub fn mount(&self) -> Arc<dyn Disk> {
        let generation = self.shared.lock().generation;
        Arc::new(Mount { shared: self.shared.clone(), generation })
    }

    /// An independent copy, with the unsynced changes and the state of the random generator.
    pub fn image(&self) -> Self {
        Self { shared: Arc::new(Mutex::new(self.shared.lock().clone())) }
    }

    /// Like [`FakeDisk::image`], but with a new seed, so that crashes have other results.
    pub fn image_with_seed(&self, seed: u64) -> Self {
        let image = self.image();
        image.shared.lock().random = seed;
        image
    }

    /// Truncates a file, or grows it with a hole, without an fsync. [`Disk`] has no such call, but
    /// replaying a store's recorded system calls needs it.
    pub fn set_len(&self, name: &str, len: u64) -> io::Result<()> {
        let medium = &mut self.shared.lock().medium;
        medium.set_len(medium.find(name)?, len)
    }

    /// The number of writes, creations, renames and removals so far.
    pub fn writes(&self) -> u64 {
        self.shared.lock().writes
    }

    /// The number of fsyncs so far, of files and of the directory.
    pub fn syncs(&self) -> u64 {
        self.shared.lock().syncs
    }

    /// The names of all files that a process sees, sorted.
    pub fn names(&self) -> Vec<String> {
        self.shared.lock().medium.names()
    }

    /// The bytes of a file as a process sees them. `None` if there is no such file.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.shared.lock();
        let file = state.medium.find(name).ok()?;
        Some(state.medium.cached(file).ok()?.to_vec())
    }

    /// The memory used by all file contents, in bytes.
    pub fn memory(&self) -> usize {
        self.shared.lock().medium.memory()
    }
}

/// Crashes of the whole disk.
impl FakeDisk {
    /// Simulates a power failure. The seed decides which unsynced changes survive, and which
    /// unsynced writes survive only partly. Planned faults are cancelled.
    pub fn crash(&self) {
        let mut random = self.shared.lock().random;
        let mut sampler =
            CrashSampler { random: &mut random, write: 0, mode: 0, block: None, kept: false };
        self.crash_keeping(|change| sampler.keeps(change));
        self.shared.lock().random = random;
    }

    /// Simulates a power failure after which random sectors of each unsynced write survive.
    pub fn tear(&self) {
        let mut random = self.shared.lock().random;
        self.crash_keeping(|_| next_random(&mut random) & 1 == 1);
        self.shared.lock().random = random;
    }

    /// Simulates a power failure after which exactly those unsynced changes survive for which
    /// `keep` returns true.
    pub fn crash_keeping(&self, mut keep: impl FnMut(UnsyncedChange<'_>) -> bool) {
        let mut state = self.shared.lock();
        state.medium.crash(&mut keep);
        state.restart();
    }

    /// Simulates a killed process on a machine that keeps running: everything written stays, synced
    /// or not. Planned faults are cancelled.
    pub fn kill_process(&self) {
        self.shared.lock().restart();
    }
}

/// Fault injection for single operations. Each planned fault happens once. `n` is 1 for the next
/// operation.
impl FakeDisk {
    /// The `n`-th write from now fails and does nothing.
    pub fn fail_write_at(&self, n: u64) {
        let mut state = self.shared.lock();
        state.failing_write = Some(state.writes + n);
    }

    /// The `n`-th sync from now fails. Its data stays readable, but is not durable.
    pub fn fail_sync_at(&self, n: u64) {
        let mut state = self.shared.lock();
        state.failing_sync = Some(state.syncs + n);
    }

    /// The power fails during the `n`-th write or fsync from now. Such a write becomes one more
    /// unsynced change; such an fsync does nothing. Then every call fails until
    /// [`FakeDisk::crash`].
    pub fn lose_power_at(&self, n: u64) {
        let mut state = self.shared.lock();
        state.last_operation = Some(state.writes + state.syncs + n);
    }

    /// The power fails during the next write of at least this many bytes into allocated space.
    /// Zeros at the end of the write do not count.
    pub fn lose_power_in_write_of(&self, bytes: u64) {
        self.shared.lock().last_write = Some(bytes);
    }

    /// Cancels the planned faults that have not happened yet.
    pub fn cancel_pending_faults(&self) {
        self.shared.lock().cancel_pending_faults();
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.shared.lock().capacity = bytes;
    }
}

/// Damage to stored bytes. Each call fails with [`io::ErrorKind::NotFound`] if there is no such
/// file.
impl FakeDisk {
    /// Flips one bit of a file. Does nothing if the file is shorter.
    pub fn flip_bit(&self, name: &str, bit: u64) -> io::Result<()> {
        self.shared.lock().medium.damage(name, |bytes| {
            if let Some(byte) = bytes.get_mut((bit / 8) as usize) {
                *byte ^= 1 << (bit % 8);
            }
        })
    }

    /// Truncates a file.
    pub fn truncate(&self, name: &str, len: u64) -> io::Result<()> {
        self.shared.lock().medium.damage(name, |bytes| bytes.truncate(len as usize))
    }

    /// Replaces the bytes of a file, for example with an older copy.
    pub fn overwrite(&self, name: &str, with: &[u8]) -> io::Result<()> {
        self.shared.lock().medium.damage(name, |bytes| *bytes = with.to_vec())
    }

    /// Removes a file durably.
    pub fn lose(&self, name: &str) -> io::Result<()> {
        let mut state = self.shared.lock();
        state.medium.remove(name)?;
        state.medium.sync_names();
        Ok(())
    }
}

impl State {
    fn restart(&mut self) {
        self.generation += 1;
        self.powered_off = false;
        self.cancel_pending_faults();
    }

    fn cancel_pending_faults(&mut self) {
        (self.failing_write, self.failing_sync) = (None, None);
        (self.last_operation, self.last_write) = (None, None);
    }

    /// Makes the power fail during this write if the write has at least the planned size.
    fn expect_write(&mut self, len: u64) {
        if self.last_write.is_some_and(|least| len >= least) {
            self.last_operation = Some(self.writes + self.syncs + 1);
        }
    }

    fn count_write(&mut self) -> OpResult {
        self.writes += 1;
        let fails = self.failing_write == Some(self.writes);
        self.op_result(fails)
    }

    fn count_sync(&mut self) -> OpResult {
        self.syncs += 1;
        let fails = self.failing_sync == Some(self.syncs);
        self.op_result(fails)
    }

    fn op_result(&mut self, fails: bool) -> OpResult {
        self.powered_off = self.last_operation == Some(self.writes + self.syncs);
        match (self.powered_off, fails) {
            (true, _) => OpResult::PowerOff,
            (false, true) => OpResult::Fail,
            (false, false) => OpResult::Proceed,
        }
    }

    fn check_free_space(&self, file: u64, len: u64) -> io::Result<()> {
        let grows = len.saturating_sub(self.medium.cached(file)?.len() as u64);
        match self.capacity {
            Some(capacity) if grows > 0 && self.medium.used() + grows > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }
}

/// Decides at random which unsynced changes survive.
struct CrashSampler<'a> {
    random: &'a mut u64,
    write: u64,
    mode: u64,
    block: Option<u64>,
    kept: bool,
}

impl CrashSampler<'_> {
    fn keeps(&mut self, change: UnsyncedChange<'_>) -> bool {
        let UnsyncedChange::Sector { offset, write, .. } = change else { return self.coin() };
        if write != self.write {
            (self.write, self.mode, self.block) = (write, next_random(self.random) % 4, None);
        }
        match self.mode {
            0 => true,
            1 => false,
            2 => self.coin(),
            _ => self.coin_for_block(offset / 4096),
        }
    }

    fn coin(&mut self) -> bool {
        next_random(self.random) & 1 == 1
    }

    fn coin_for_block(&mut self, block: u64) -> bool {
        if self.block != Some(block) {
            (self.block, self.kept) = (Some(block), self.coin());
        }
        self.kept
    }
}

/// SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}
