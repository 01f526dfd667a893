//! The format of segment files: name, header, and sync markers.
//!
//! ```text
//! block 0   magic "lhsegmnt", version u32, CRC-32C of these 12 bytes
//!           16 disk id   32 segment number u64   40 first sequence u64   48 first group u64
//!           56 end of the previous segment u64   64 chained checksum u32
//!           68 CRC-32C of bytes 0..68
//! block 1   sync marker: 0 magic u32   4 zero u32   8 synced u64   16 zero u32
//!           20 CRC-32C like a record's
//! block 2   another marker, in the same format
//! block 3.. groups, then zeros
//! ```
//!
//! The chained checksum covers the headers of all earlier records of the stream. It shows that the
//! segment continues the previous one.
//!
//! Block 0 is durable before the file is renamed to its final name, and is never written again. A
//! marker says that every record group up to `synced` is durable. It is written after each fsync,
//! and is not synced itself. The two markers are written alternately, so that a torn write leaves
//! the other one intact.

use crate::bytes_le::{array_at, has_preamble, put, put_preamble, u32_at, u64_at};
use crate::damage::{Damage, DamageKind, OpenError};
use crate::ids::DiskId;
use crate::record::{BLOCK, Cursor, Salt};

const MAGIC: &[u8; 8] = b"lhsegmnt";
const VERSION: u32 = 1;
const HEAD_BYTES: usize = 72;
const MARKER_MAGIC: [u8; 4] = *b"LhMk";
const MARKER_BYTES: usize = 24;
/// Offset of the first record group in a segment.
pub(crate) const DATA_START: u64 = 3 * BLOCK;

pub(crate) fn file_name(segment: u64) -> String {
    format!("segment-{segment:020}")
}

pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let number = name.strip_prefix("segment-")?.parse().ok()?;
    (file_name(number) == name).then_some(number)
}

/// Block 0: identifies a segment and links it to the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) disk_id: DiskId,
    pub(crate) segment: u64,
    pub(crate) first_sequence: u64,
    pub(crate) first_group: u64,
    pub(crate) previous_end: u64,
    pub(crate) previous_chain: u32,
}

impl SegmentHeader {
    /// The header of a segment that continues the stream at `cursor`.
    pub(crate) fn new(disk_id: DiskId, segment: u64, previous_end: u64, cursor: Cursor) -> Self {
        let Cursor { next_sequence: first_sequence, chain: previous_chain, .. } = cursor;
        let first_group = cursor.last_group + 1;
        Self { disk_id, segment, first_sequence, first_group, previous_end, previous_chain }
    }

    pub(crate) fn encode(&self) -> [u8; HEAD_BYTES] {
        let mut bytes = [0; HEAD_BYTES];
        put_preamble(&mut bytes, MAGIC, VERSION);
        put(&mut bytes, 16, &self.disk_id.0);
        put(&mut bytes, 32, &self.segment.to_le_bytes());
        put(&mut bytes, 40, &self.first_sequence.to_le_bytes());
        put(&mut bytes, 48, &self.first_group.to_le_bytes());
        put(&mut bytes, 56, &self.previous_end.to_le_bytes());
        put(&mut bytes, 64, &self.previous_chain.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[..68]);
        put(&mut bytes, 68, &checksum.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(file: &str, bytes: &[u8]) -> Result<Self, OpenError> {
        let is_intact = has_preamble(file, bytes, MAGIC, VERSION)?
            && bytes.len() as u64 >= DATA_START
            && crc32c::crc32c(&bytes[..68]) == u32_at(bytes, 68);
        if !is_intact {
            return Err(Damage::new(file, 0, DamageKind::HeaderUnreadable).into());
        }
        Ok(Self {
            disk_id: DiskId(array_at(bytes, 16)),
            segment: u64_at(bytes, 32),
            first_sequence: u64_at(bytes, 40),
            first_group: u64_at(bytes, 48),
            previous_end: u64_at(bytes, 56),
            previous_chain: u32_at(bytes, 64),
        })
    }
}

/// One of the two blocks that hold sync markers. They are written alternately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MarkerBlock(u64);

impl MarkerBlock {
    pub(crate) const FIRST: Self = Self(1);
    const ALL: [Self; 2] = [Self::FIRST, Self(2)];

    pub(crate) fn offset(self) -> u64 {
        self.0 * BLOCK
    }

    pub(crate) fn other(self) -> Self {
        Self(3 - self.0)
    }
}

pub(crate) fn encode_marker(salt: Salt, block: MarkerBlock, synced: u64) -> [u8; MARKER_BYTES] {
    let mut bytes = [0; MARKER_BYTES];
    put(&mut bytes, 0, &MARKER_MAGIC);
    put(&mut bytes, 8, &synced.to_le_bytes());
    let checksum = salt.checksum(block.offset(), &bytes[..20]);
    put(&mut bytes, 20, &checksum.to_le_bytes());
    bytes
}

/// The newest intact marker: its block, and the last record group that it marks as synced. Panics
/// if the segment is too short for markers, so check the header first.
pub(crate) fn newest_marker(segment: &[u8], salt: Salt) -> Option<(MarkerBlock, u64)> {
    let read = |block: MarkerBlock| {
        let at = block.offset() as usize;
        let bytes = &segment[at..at + MARKER_BYTES];
        let intact = bytes[..4] == MARKER_MAGIC
            && salt.checksum(block.offset(), &bytes[..20]) == u32_at(bytes, 20);
        intact.then(|| (block, u64_at(bytes, 8)))
    };
    MarkerBlock::ALL.into_iter().filter_map(read).max_by_key(|(_, synced)| *synced)
}
