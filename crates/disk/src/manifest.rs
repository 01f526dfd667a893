//! The manifest: lists the segments that must exist.
//!
//! The segments alone do not show whether a missing old segment was purged or lost. They also do
//! not show whether the newest segment is missing, or is an old copy. So this small file lists the
//! oldest and the newest segment. It is replaced when a segment is created or removed, and at every
//! start.

use crate::atomic::{read_checked, replace_atomically};
use crate::bytes_le::{array_at, u64_at};
use crate::damage::{Damage, OpenError};
use crate::disk::Disk;
use crate::error::DiskFault;
use crate::ids::DiskId;

pub(crate) const FILE: &str = "stream-manifest";
const BYTES: usize = 48;

/// The contents of the manifest. A new segment is synced, then recorded as `newest`, and only then
/// written to. Old segments are removed only after `oldest` was raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) disk_id: DiskId,
    pub(crate) oldest: u64,
    pub(crate) newest: u64,
    /// The last record group that was known to be synced when the manifest was written.
    pub(crate) synced: u64,
    /// How many times the stream has been opened. The count is persisted before the first append.
    pub(crate) open_count: u64,
}

impl Manifest {
    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, OpenError> {
        let Some(bytes) = read_checked(disk, FILE)? else { return Ok(None) };
        if bytes.len() != BYTES {
            return Err(Damage::whole_file(FILE, "its length is wrong").into());
        }
        let manifest = Self {
            disk_id: DiskId(array_at(&bytes, 0)),
            oldest: u64_at(&bytes, 16),
            newest: u64_at(&bytes, 24),
            synced: u64_at(&bytes, 32),
            open_count: u64_at(&bytes, 40),
        };
        if manifest.oldest > manifest.newest || manifest.open_count == u64::MAX {
            return Err(Damage::whole_file(FILE, "its fields are inconsistent").into());
        }
        Ok(Some(manifest))
    }

    pub(crate) fn replace(&self, disk: &dyn Disk) -> Result<(), DiskFault> {
        let numbers =
            [self.oldest, self.newest, self.synced, self.open_count].map(u64::to_le_bytes);
        replace_atomically(disk, FILE, &[&self.disk_id.0, numbers.as_flattened()].concat())
    }
}
