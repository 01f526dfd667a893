//! The backup file format.
//!
//! A backup is a consistent snapshot of all values. It has no high-water marks, because they would
//! be outdated at the restore. Instead, a restored store has a floor that refuses every token
//! issued before the restore.
//!
//! A file begins with the line [`HEAD`]. The parts follow in the order sent. Each has the length of
//! the message (u32, little-endian), the message, and its CRC-32C. The last part contains the entry
//! count.

use std::io::{self, Read};

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::{seal, unseal};

/// The first line of a file written by `leasehold data backup`.
pub const HEAD: &[u8] = b"leasehold data backup 1\n";
/// The maximum size of a part. A part ends after 1 MiB, and its last value adds at most 1 MiB.
const PART_BYTES_MAX: usize = 4 << 20;

/// Encodes one part of a backup for the file.
pub fn encode_backup_part(part: &pb::BackupResponse) -> Vec<u8> {
    let sealed = seal(part);
    [&(sealed.len() as u32).to_le_bytes()[..], &sealed].concat()
}

/// Why a file cannot be read as a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadBackup {
    #[error("it cannot be read")]
    Read(#[from] io::Error),
    #[error("it was not made by `leasehold data backup`, or needs a newer version")]
    Foreign,
    #[error("it ends too early: the backup was interrupted, or the file was truncated")]
    Cut,
    #[error("it is damaged in or after byte {0}")]
    Damaged(u64),
    #[error("it has {found} keys, but its trailer says {expected}")]
    KeyCount { found: u64, expected: u64 },
}

/// Reads the parts of a backup from a file.
pub(crate) struct BackupReader<'a> {
    file: &'a mut dyn Read,
    position: u64,
}

impl<'a> BackupReader<'a> {
    pub(crate) fn new(file: &'a mut dyn Read) -> Result<Self, BadBackup> {
        let mut head = Vec::new();
        file.take(HEAD.len() as u64).read_to_end(&mut head)?;
        match head == HEAD {
            true => Ok(Self { file, position: HEAD.len() as u64 }),
            false => Err(BadBackup::Foreign),
        }
    }

    /// The next part. The part that has an `end` is the last one.
    pub(crate) fn next(&mut self) -> Result<pb::BackupResponse, BadBackup> {
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > PART_BYTES_MAX {
            return Err(BadBackup::Damaged(self.position));
        }
        let mut sealed = vec![0; length];
        self.fill(&mut sealed)?;
        let part = unseal(sealed.into()).ok_or(BadBackup::Damaged(self.position))?;
        self.position += 4 + length as u64;
        Ok(part)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), BadBackup> {
        self.file.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => BadBackup::Cut,
            _ => BadBackup::Read(error),
        })
    }
}
