//! The file format of `data backup`.
//!
//! A backup is a consistent snapshot of all values. It has no high-water marks, because they would
//! be outdated at the restore. Instead, a restored store has a floor that refuses every token
//! issued before the restore.
//!
//! ```text
//! file = HEAD | unix time in ms (8 bytes) | part...
//! part = length (4) | BackupResponse | checksum (4)
//! ```
//!
//! Numbers are little-endian. The first part has the store's status, with the number of keys. Each
//! checksum is the CRC-32C of all earlier bytes except the checksums. So it also detects a part
//! that is missing, out of order, or from another file.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use leasehold_api::pb::store::v1 as pb;
use prost::Message;
use prost::bytes::Bytes;
use serde::Serialize;

use super::kind::Backup;
use crate::output::{Show, rfc3339, say};

const HEAD: &[u8] = b"leasehold data backup 2\n";
/// The start of [`HEAD`] in all versions of the format.
const MAGIC: &[u8] = b"leasehold data backup ";
/// The maximum size of a part. A part ends after 1 MiB, and its last value adds at most 1 MiB.
const PART_BYTES_MAX: usize = 4 << 20;
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// The summary of a store's backup.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct StoreBackup {
    cluster_id: String,
    time: String,
    keys: u64,
    /// The number of resources with keys.
    resources: u64,
    /// The total size of the values.
    bytes: u64,
    highest_token: u64,
    /// The highest floor of the store and of its prefixes.
    highest_floor: u64,
    #[serde(skip)]
    database_id: u64,
    #[serde(skip)]
    last_resource: String,
}

impl StoreBackup {
    fn add(&mut self, part: &pb::BackupResponse) {
        if let Some(status) = &part.status {
            self.cluster_id.clone_from(&status.cluster_id);
            (self.highest_token, self.database_id) = (status.highest_token, status.database_id);
            self.highest_floor = status.floor.max(status.highest_prefix_floor);
        }
        for pb::BackupEntry { resource, entry, .. } in &part.entries {
            self.keys += 1;
            self.bytes += entry.as_ref().map_or(0, |it| it.value.len() as u64);
            if *resource != self.last_resource {
                self.resources += 1;
                self.last_resource.clone_from(resource);
            }
        }
    }
}

impl Show for StoreBackup {
    fn text(&self) -> String {
        let Self { cluster_id, time, keys, resources, bytes, highest_token, highest_floor, .. } =
            self;
        format!(
            "store of cluster {cluster_id} at {time}: {keys} keys, {resources} resources, {bytes} \
             bytes, highest token {highest_token}, highest floor {highest_floor}"
        )
    }
}

impl Backup for StoreBackup {
    const KIND: &'static str = "store";
    const IS_BINARY: bool = true;

    fn is_backup(start: &[u8]) -> bool {
        start.starts_with(MAGIC)
    }

    fn source_of(start: &[u8]) -> Option<String> {
        Some(StoreBackupReader::new(start).ok()?.summary.source())
    }

    fn verify(file: impl Read) -> Result<Self, String> {
        let mut reader = StoreBackupReader::new(file).map_err(|why| why.to_string())?;
        let mut reported = Instant::now();
        while reader.next().map_err(|why| why.to_string())?.is_some() {
            if reported.elapsed() >= REPORT_EVERY {
                say(&format!(
                    "leasehold: verified {} of {} keys",
                    reader.summary.keys, reader.status.keys
                ));
                reported = Instant::now();
            }
        }
        Ok(reader.summary)
    }

    /// Includes the database, because a cluster can have several stores, and an emptied store must
    /// not replace the backups of the lost one.
    fn source(&self) -> String {
        format!("{}-{:08x}", self.cluster_id, self.database_id as u32)
    }
}

/// Encodes the parts of a backup for the file.
pub(crate) struct StoreBackupWriter {
    /// The start of the file. It is written with the first part, so that a refused backup prints
    /// nothing.
    head: Vec<u8>,
    checksum: u32,
    pub(crate) summary: StoreBackup,
}

impl StoreBackupWriter {
    pub(crate) fn new(time_ms: u64) -> Self {
        let summary = StoreBackup { time: rfc3339(time_ms), ..StoreBackup::default() };
        Self { head: [HEAD, &time_ms.to_le_bytes()].concat(), checksum: 0, summary }
    }

    pub(crate) fn encode(&mut self, part: &pb::BackupResponse) -> Vec<u8> {
        self.summary.add(part);
        let mut bytes = std::mem::take(&mut self.head);
        bytes.extend((part.encoded_len() as u32).to_le_bytes());
        bytes.extend(part.encode_to_vec());
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        bytes.extend(self.checksum.to_le_bytes());
        bytes
    }
}

/// Why a file cannot be read as a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadBackup {
    #[error("it cannot be read: {0}")]
    Read(io::Error),
    #[error(
        "it is not a store backup of this version; pass a file of `leasehold data backup`, and \
         decompress it first if it is compressed"
    )]
    Foreign,
    #[error(
        "it ends too early, because the backup was interrupted or the file was truncated; use \
         another backup"
    )]
    Cut,
    #[error("it is damaged in or after byte {0}; use another backup")]
    Damaged(u64),
}

/// Reads and checks the parts of a backup.
pub(crate) struct StoreBackupReader<R> {
    file: R,
    /// The end of the last intact part.
    position: u64,
    checksum: u32,
    summary: StoreBackup,
    /// The store's status at the time of the backup.
    pub(crate) status: pb::StatusResponse,
}

impl<R: Read> StoreBackupReader<R> {
    pub(crate) fn new(mut file: R) -> Result<Self, BadBackup> {
        let (mut head, mut time) = (Vec::new(), [0; 8]);
        (&mut file).take(HEAD.len() as u64).read_to_end(&mut head).map_err(BadBackup::Read)?;
        if head != HEAD {
            return Err(BadBackup::Foreign);
        }
        let (summary, status) = Default::default();
        let mut reader =
            Self { file, position: 0, checksum: crc32c::crc32c(HEAD), summary, status };
        reader.fill(&mut time)?;
        reader.status = reader.part()?.status.ok_or(BadBackup::Damaged(0))?;
        reader.position += (HEAD.len() + time.len()) as u64;
        reader.summary.time = rfc3339(u64::from_le_bytes(time));
        Ok(reader)
    }

    /// The entries of the next part. `None` after the last key, if the file ends there.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<pb::BackupEntry>>, BadBackup> {
        if self.summary.keys < self.status.keys {
            return Ok(Some(self.part()?.entries));
        }
        match self.file.read(&mut [0]).map_err(BadBackup::Read)? {
            0 if self.summary.keys == self.status.keys => Ok(None),
            _ => Err(BadBackup::Damaged(self.position)),
        }
    }

    fn part(&mut self) -> Result<pb::BackupResponse, BadBackup> {
        let (mut number, damaged) = ([0; 4], BadBackup::Damaged(self.position));
        self.fill(&mut number)?;
        let length = u32::from_le_bytes(number) as usize;
        if length > PART_BYTES_MAX {
            return Err(damaged);
        }
        let mut message = vec![0; length];
        self.fill(&mut message)?;
        let checksum = self.checksum;
        self.fill(&mut number)?;
        self.checksum = checksum;
        let is_intact = number == checksum.to_le_bytes();
        let part = is_intact.then(|| pb::BackupResponse::decode(Bytes::from(message)).ok());
        let part = part.flatten().ok_or(damaged)?;
        self.position += 8 + length as u64;
        self.summary.add(&part);
        Ok(part)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), BadBackup> {
        self.file.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => BadBackup::Cut,
            _ => BadBackup::Read(error),
        })?;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoded parts of a backup with three keys.
    fn parts(value: &'static str) -> (Vec<Vec<u8>>, StoreBackup) {
        let status =
            pb::StatusResponse { cluster_id: "home".into(), keys: 3, ..Default::default() };
        let mut writer = StoreBackupWriter::new(1_800_000_000_000);
        let mut parts =
            vec![writer.encode(&pb::BackupResponse { entries: Vec::new(), status: Some(status) })];
        for (resource, key) in [("a", "1"), ("a", "2"), ("b", "1")] {
            let entry =
                Some(pb::Entry { key: key.into(), value: value.into(), version: 1, token: 1 });
            let entries = vec![pb::BackupEntry { resource: resource.into(), entry, creator: 0 }];
            parts.push(writer.encode(&pb::BackupResponse { entries, status: None }));
        }
        (parts, writer.summary)
    }

    #[test]
    fn only_the_unchanged_file_passes_verification() {
        let ((parts, summary), (other, _)) = (parts("old"), parts("new"));
        let whole = parts.concat();
        assert_eq!((summary.keys, summary.resources, summary.bytes), (3, 2, 9));
        assert_eq!(StoreBackup::verify(&whole[..]), Ok(summary));
        let flipped = (0..8 * whole.len()).map(|bit| {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        let cut = (0..whole.len()).map(|length| whole[..length].to_vec());
        let orders: [&[usize]; 4] = [&[0, 1, 3], &[0, 2, 1, 3], &[0, 1, 1, 3], &[0, 1, 2, 3, 0]];
        let reordered =
            orders.map(|order| order.iter().flat_map(|at| parts[*at].clone()).collect());
        let mixed = [&parts[..2], &other[2..]].concat().concat();
        for bytes in flipped.chain(cut).chain(reordered).chain([mixed]) {
            assert!(StoreBackup::verify(&bytes[..]).is_err(), "{bytes:?}");
        }
    }
}
