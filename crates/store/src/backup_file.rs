//! The file of a backup.
//!
//! A backup has all values as they were at one moment, but no high-water marks. Marks that are set
//! after the backup would be lost anyway, so a restored store has a floor instead, which refuses
//! every token issued before the restore.
//!
//! A file begins with the line [`HEAD`]. Then come the parts, in the order in which the store sent
//! them: the length of the message (u32, little-endian), the message, and its CRC-32C. The last
//! part says how many entries there are.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::{seal, unseal};

/// The first line of a file of `leasehold data backup`.
pub const HEAD: &[u8] = b"leasehold data backup 1\n";
/// No part is longer, because a part ends after a megabyte, and a value has at most one.
const PART_BYTES_MAX: usize = 4 << 20;

/// Writes the parts of a backup to a file.
#[derive(Debug)]
pub struct BackupWriter<W>(W);

impl<W: Write> BackupWriter<W> {
    /// Begins the file.
    pub fn new(mut file: W) -> io::Result<Self> {
        file.write_all(HEAD)?;
        Ok(Self(file))
    }

    /// Writes the next part, as the store has sent it.
    pub fn write(&mut self, part: &pb::BackupResponse) -> io::Result<()> {
        let sealed = seal(part);
        let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
        self.0.write_all(&length.to_le_bytes())?;
        self.0.write_all(&sealed)
    }

    /// Writes what is still in memory.
    pub fn finish(mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Why a file cannot be read as a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadBackup {
    #[error("it cannot be read")]
    Read(#[from] io::Error),
    #[error("it was not made by `leasehold data backup`, or by a newer version")]
    Foreign,
    #[error("it ends too early: the backup was interrupted, or the file was cut")]
    Cut,
    #[error("it is damaged in or after byte {0}")]
    Damaged(u64),
    #[error("it has {found} keys, but says that they are {expected}")]
    KeyCount { found: u64, expected: u64 },
}

/// Reads the parts of a backup from a file.
pub(crate) struct BackupReader {
    file: BufReader<File>,
    position: u64,
}

impl BackupReader {
    pub(crate) fn open(path: &Path) -> Result<Self, BadBackup> {
        let (mut file, mut head) = (BufReader::new(File::open(path)?), Vec::new());
        (&mut file).take(HEAD.len() as u64).read_to_end(&mut head)?;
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
