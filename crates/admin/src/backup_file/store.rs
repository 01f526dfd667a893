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

use std::fs::File;
use std::io::{self, Cursor, Read, Seek};
use std::time::{Duration, Instant};

use leasehold_api::pb::store::v1 as pb;
use prost::Message;
use prost::bytes::Bytes;
use serde::Serialize;

use super::kind::{Backup, Notice};
use super::store_error::BadBackup;
use super::store_format_1;
use crate::inspector::history::rfc3339;

const HEAD: &[u8] = b"leasehold data backup 2\n";
/// The start of [`HEAD`] in all versions of the format.
const MAGIC: &[u8] = b"leasehold data backup ";
/// The maximum size of a part. A part ends after 1 MiB, and its last value adds at most 1 MiB.
const PART_BYTES_MAX: usize = 4 << 20;
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// The summary of a store's backup.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct StoreBackup {
    /// The cluster that the store is bound to.
    pub cluster_id: String,
    /// Empty in format 1.
    pub time: String,
    /// The number of keys.
    pub keys: u64,
    /// The number of resources with keys.
    pub resources: u64,
    /// The total size of the values.
    pub bytes: u64,
    /// The highest token that the store has seen.
    pub highest_token: u64,
    /// The highest floor of the store and of its prefixes.
    pub highest_floor: u64,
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

impl Backup for StoreBackup {
    const KIND: &'static str = "store";
    const IS_BINARY: bool = true;

    fn is_backup(start: &[u8]) -> bool {
        start.starts_with(MAGIC)
    }

    fn source_of(file: impl Read, report: fn(Notice)) -> Option<String> {
        let mut reader = StoreBackupReader::new(file).ok()?;
        if reader.status.is_none() {
            reader = reader.read_to_end(report).ok()?;
        }
        Some(reader.summary.source())
    }

    fn verify(file: impl Read, report: fn(Notice)) -> Result<Self, String> {
        let read = StoreBackupReader::new(file).and_then(|reader| reader.read_to_end(report));
        read.map(|reader| reader.summary).map_err(|why| why.to_string())
    }

    /// Includes the database, because a cluster can have several stores, and an emptied store must
    /// not replace the backups of the lost one.
    fn source(&self) -> String {
        format!("{}-{:08x}", self.cluster_id, self.database_id as u32)
    }
}

/// Encodes the parts of a backup for the file.
pub struct StoreBackupWriter {
    /// The start of the file. It is written with the first part, so that a refused backup prints
    /// nothing.
    head: Vec<u8>,
    checksum: u32,
    /// The summary of the parts so far.
    pub summary: StoreBackup,
}

impl StoreBackupWriter {
    /// Starts a backup with this unix time.
    pub fn new(time_ms: u64) -> Self {
        let summary = StoreBackup { time: rfc3339(time_ms), ..StoreBackup::default() };
        Self { head: [HEAD, &time_ms.to_le_bytes()].concat(), checksum: 0, summary }
    }

    /// Returns the next bytes of the file.
    pub fn encode(&mut self, part: &pb::BackupResponse) -> Vec<u8> {
        self.summary.add(part);
        let mut bytes = std::mem::take(&mut self.head);
        bytes.extend((part.encoded_len() as u32).to_le_bytes());
        bytes.extend(part.encode_to_vec());
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        bytes.extend(self.checksum.to_le_bytes());
        bytes
    }
}

/// Reads and checks the parts of a backup of any format.
pub struct StoreBackupReader<R> {
    parts: AnyParts<R>,
    summary: StoreBackup,
    /// The store's status at the time of the backup. Format 1 has it only in its last part.
    status: Option<pb::StatusResponse>,
}

enum AnyParts<R> {
    Format1(store_format_1::Parts<R>),
    Format2(Parts<R>),
}

impl StoreBackupReader<Box<dyn Read + Send>> {
    /// Opens a backup for a restore, which needs the store's status before the entries. `file` is
    /// a second handle of `input`, unless that is a pipe. It is verified first, because a damaged
    /// file must not leave an unfinished restore behind.
    pub fn for_restore(
        mut input: impl Read + Send + 'static,
        file: Option<File>,
        report: fn(Notice),
    ) -> Result<(Self, pb::StatusResponse), BadBackup> {
        let head = read_head(&mut input)?;
        let is_status_last = head == store_format_1::HEAD;
        let mut input: Box<dyn Read + Send> = Box::new(Cursor::new(head).chain(input));
        let verified = match file {
            Some(file) => StoreBackupReader::new(file)?.read_to_end(report)?.status,
            None if is_status_last => {
                let mut copy = copy_to_temporary_file(&mut input).map_err(BadBackup::Copy)?;
                let status = StoreBackupReader::new(&copy)?.read_to_end(report)?.status;
                copy.rewind().map_err(BadBackup::Copy)?;
                input = Box::new(copy);
                status
            }
            None => None,
        };
        let mut reader = Self::new(input)?;
        reader.status = reader.status.or(verified);
        let status = reader.status.clone().ok_or(BadBackup::Replaced)?;
        Ok((reader, status))
    }
}

impl<R: Read> StoreBackupReader<R> {
    fn new(mut file: R) -> Result<Self, BadBackup> {
        let mut summary = StoreBackup::default();
        let (parts, status) = match &read_head(&mut file)?[..] {
            store_format_1::HEAD => (AnyParts::Format1(store_format_1::Parts::new(file)), None),
            HEAD => {
                let mut parts = Parts { file, position: 0, checksum: crc32c::crc32c(HEAD) };
                let mut time = [0; 8];
                parts.fill(&mut time)?;
                let first = parts.next()?;
                parts.position += (HEAD.len() + time.len()) as u64;
                summary.time = rfc3339(u64::from_le_bytes(time));
                summary.add(&first);
                (AnyParts::Format2(parts), Some(first.status.ok_or(BadBackup::Damaged(0))?))
            }
            _ => return Err(BadBackup::Foreign),
        };
        Ok(Self { parts, summary, status })
    }

    /// The entries of the next part. `None` after the last key, if the file ends there.
    pub fn next_part(&mut self) -> Result<Option<Vec<pb::BackupEntry>>, BadBackup> {
        let keys = self.status.as_ref().map_or(0, |status| status.keys);
        let part = match &mut self.parts {
            AnyParts::Format1(parts) => parts.next()?,
            AnyParts::Format2(parts) if self.summary.keys < keys => parts.next()?,
            AnyParts::Format2(parts) => {
                return match parts.file.read(&mut [0])? {
                    0 if self.summary.keys == keys => Ok(None),
                    _ => Err(BadBackup::Damaged(parts.position)),
                };
            }
        };
        self.summary.add(&part);
        match (&self.parts, part.status) {
            (AnyParts::Format1(_), Some(last)) => match self.status.get_or_insert(last.clone()) {
                known if *known == last => Ok(None),
                _ => Err(BadBackup::Replaced),
            },
            _ => Ok(Some(part.entries)),
        }
    }

    /// Checks the remaining parts, and reports its progress.
    fn read_to_end(mut self, report: fn(Notice)) -> Result<Self, BadBackup> {
        let mut reported = Instant::now();
        while self.next_part()?.is_some() {
            if reported.elapsed() >= REPORT_EVERY {
                let of =
                    self.status.as_ref().map_or(String::new(), |it| format!(" of {}", it.keys));
                report(Notice::Progress(format!("verified {}{of} keys", self.summary.keys)));
                reported = Instant::now();
            }
        }
        Ok(self)
    }
}

fn read_head(file: &mut impl Read) -> Result<Vec<u8>, BadBackup> {
    let mut head = Vec::new();
    file.take(HEAD.len() as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// The file has no name, so it disappears with the process.
fn copy_to_temporary_file(input: &mut impl Read) -> io::Result<File> {
    let mut copy = tempfile::tempfile()?;
    io::copy(input, &mut copy)?;
    copy.rewind().map(|()| copy)
}

/// Reads the parts of the current format, and checks their checksums.
struct Parts<R> {
    file: R,
    /// The end of the last intact part.
    position: u64,
    checksum: u32,
}

impl<R: Read> Parts<R> {
    fn next(&mut self) -> Result<pb::BackupResponse, BadBackup> {
        let (mut number, damaged) = ([0; 4], BadBackup::Damaged(self.position));
        self.fill(&mut number)?;
        let length = u32::from_le_bytes(number) as usize;
        if length > PART_BYTES_MAX {
            return Err(damaged);
        }
        let mut message = vec![0; length];
        self.fill(&mut message)?;
        self.file.read_exact(&mut number)?;
        let is_intact = number == self.checksum.to_le_bytes();
        let part = is_intact.then(|| pb::BackupResponse::decode(Bytes::from(message)).ok());
        self.position += 8 + length as u64;
        part.flatten().ok_or(damaged)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), BadBackup> {
        self.file.read_exact(bytes)?;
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
        assert_eq!(StoreBackup::verify(&whole[..], drop), Ok(summary));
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
            assert!(StoreBackup::verify(&bytes[..], drop).is_err(), "{bytes:?}");
        }
    }

    /// The head and the encoded parts of a backup in format 1 with three keys.
    fn parts_of_format_1(cluster_id: &str) -> Vec<Vec<u8>> {
        let with_key = |(resource, key): (&str, &str)| {
            let entry =
                Some(pb::Entry { key: key.into(), value: "v".into(), version: 1, token: 1 });
            let entries = vec![pb::BackupEntry { resource: resource.into(), entry, creator: 0 }];
            pb::BackupResponse { entries, status: None }
        };
        let status =
            pb::StatusResponse { cluster_id: cluster_id.into(), keys: 3, ..Default::default() };
        let last = pb::BackupResponse { entries: Vec::new(), status: Some(status) };
        let parts = [("a", "1"), ("a", "2"), ("b", "1")].map(with_key).into_iter().chain([last]);
        let sealed = parts.map(|part| leasehold_api::seal(&part));
        let framed = sealed.map(|it| [&(it.len() as u32).to_le_bytes()[..], &it].concat());
        [store_format_1::HEAD.to_vec()].into_iter().chain(framed).collect()
    }

    #[test]
    fn only_the_unchanged_file_of_format_1_passes_verification() {
        let parts = parts_of_format_1("home");
        let whole = parts.concat();
        let summary = StoreBackup::verify(&whole[..], drop).expect("it is intact");
        assert_eq!((summary.keys, summary.resources, &*summary.cluster_id), (3, 2, "home"));
        assert_eq!(StoreBackup::source_of(&whole[..], drop), Some(summary.source()));
        let flipped = (0..8 * whole.len()).map(|bit| {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        let cut = (0..whole.len()).map(|length| whole[..length].to_vec());
        let orders: [&[usize]; 4] =
            [&[0, 1, 3, 4], &[0, 2, 1, 3, 4], &[0, 1, 1, 3, 4], &[0, 1, 2, 3, 4, 4]];
        let reordered =
            orders.map(|order| order.iter().flat_map(|at| parts[*at].clone()).collect());
        for bytes in flipped.chain(cut).chain(reordered) {
            assert!(StoreBackup::verify(&bytes[..], drop).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn a_restore_fails_if_a_file_of_format_1_was_replaced_after_its_verification() {
        let verified = copy_to_temporary_file(&mut &parts_of_format_1("home").concat()[..]);
        let input = Cursor::new(parts_of_format_1("away").concat());
        let opened =
            StoreBackupReader::for_restore(input, Some(verified.expect("there is room")), drop);
        let (reader, status) = opened.expect("the verified file is intact");
        assert_eq!(status.cluster_id, "home");
        assert!(matches!(reader.read_to_end(drop), Err(BadBackup::Replaced)));
    }
}
