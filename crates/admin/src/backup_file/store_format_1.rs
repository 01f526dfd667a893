//! Format 1 of a store's backup, which builds before 0.1.0 wrote.
//!
//! ```text
//! file = HEAD | part...
//! part = length with the checksum (4) | BackupResponse | checksum (4)
//! ```
//!
//! The file has no time, and the store's status is in the last part. A checksum covers only its own
//! part. So the order and the number of the keys show whether a part is missing or out of order.

use std::io::Read;

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::unseal;

use super::store_error::BadBackup;

pub(super) const HEAD: &[u8] = b"leasehold data backup 1\n";
/// The maximum size of a part. A part ends after 1 MiB, and its last value adds at most 1 MiB.
const PART_BYTES_MAX: usize = 4 << 20;

/// Reads and checks the parts that follow [`HEAD`].
pub(super) struct Parts<R> {
    file: R,
    /// The end of the last intact part.
    position: u64,
    keys: u64,
    /// The resource and the key of the last entry.
    last: (String, String),
}

impl<R: Read> Parts<R> {
    pub(super) fn new(file: R) -> Self {
        Self { file, position: HEAD.len() as u64, keys: 0, last: Default::default() }
    }

    /// The next part. If it has a status, it is the last one, and the whole file is intact.
    pub(super) fn next(&mut self) -> Result<pb::BackupResponse, BadBackup> {
        let (mut length, position) = ([0; 4], self.position);
        self.file.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > PART_BYTES_MAX {
            return Err(BadBackup::Damaged(position));
        }
        let mut sealed = vec![0; length];
        self.file.read_exact(&mut sealed)?;
        let part: pb::BackupResponse = unseal(sealed.into()).ok_or(BadBackup::Damaged(position))?;
        let is_intact = match &part.status {
            None => !part.entries.is_empty() && part.entries.iter().all(|it| self.advance_to(it)),
            Some(status) => {
                part.entries.is_empty()
                    && status.keys == self.keys
                    && self.file.read(&mut [0])? == 0
            }
        };
        self.position += 4 + length as u64;
        is_intact.then_some(part).ok_or(BadBackup::Damaged(position))
    }

    /// Counts an entry. Returns false if it does not sort after the last one.
    fn advance_to(&mut self, next: &pb::BackupEntry) -> bool {
        let Some(entry) = &next.entry else { return false };
        let previous =
            std::mem::replace(&mut self.last, (next.resource.clone(), entry.key.clone()));
        self.keys += 1;
        previous < self.last
    }
}
