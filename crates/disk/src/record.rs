//! The encoding of records and groups.
//!
//! A group consists of the records of one append. It starts at a block boundary and is padded with
//! zeros to the next one, so that no write touches a block with acknowledged bytes. Within a group,
//! records start at multiples of eight bytes:
//!
//! ```text
//!  0 magic u32   4 kind u8, three zeros   8 payload length u32   12 CRC-32C of the payload
//! 16 sequence u64: this record's number in the stream, from 1, without gaps
//! 24 group u64: its group's number, from 1, without gaps
//! 32 synced u64: the last group known to be durable when this was written
//! 40 open_count u64: how many times the stream had been opened
//! 48 remaining u32: number of records after this one in its group
//! 52 CRC-32C of disk id, segment number, byte offset, and bytes 0..52
//! 56 payload, padded with zeros to a multiple of eight
//! ```
//!
//! The header's checksum includes the disk id and the record's position. So a record that was
//! copied elsewhere is invalid, and no payload can imitate a record without knowing the disk id.

use bytes::Bytes;

use crate::bytes_le::{put, u32_at, u64_at};
use crate::ids::DiskId;

/// Block size in bytes. This crate assumes that a write changes only the blocks that it covers.
pub(crate) const BLOCK: u64 = 4096;
pub(crate) const HEADER_BYTES: usize = 56;
const MAGIC: [u8; 4] = *b"LhRc";
/// The kind of a seal: an empty record that proves that the group before it was synced.
pub(crate) const SEAL: u8 = 255;

/// One record to append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// The record type, `0..=RecordStream::KIND_MAX`.
    pub kind: u8,
    /// Up to [`RecordStream::PAYLOAD_BYTES_MAX`](crate::RecordStream::PAYLOAD_BYTES_MAX) bytes; may
    /// be empty.
    pub payload: &'a [u8],
}

/// A record that owns its payload. Used for the summary at the start of a segment, see
/// [`RecordStream::append_group`](crate::RecordStream::append_group).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedRecord {
    /// The record type, `0..=RecordStream::KIND_MAX`.
    pub kind: u8,
    /// Up to [`RecordStream::PAYLOAD_BYTES_MAX`](crate::RecordStream::PAYLOAD_BYTES_MAX) bytes; may
    /// be empty.
    pub payload: Bytes,
}

/// One record read back at [`RecordStream::open`](crate::RecordStream::open).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Where the record's group starts. The record is kept until
    /// [`RecordStream::remove_segments_before`](crate::RecordStream::remove_segments_before) is
    /// called with a position in a later segment.
    pub position: GroupPosition,
    /// The kind, as it was appended.
    pub kind: u8,
    /// The payload, as it was appended.
    pub payload: Bytes,
}

/// Where a group of records starts. Later groups have larger positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupPosition {
    /// Number of the segment, from 1.
    pub segment: u64,
    /// Byte offset in the segment.
    pub offset: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: u8,
    pub(crate) payload_len: u32,
    pub(crate) payload_checksum: u32,
    pub(crate) sequence: u64,
    pub(crate) group: u64,
    pub(crate) synced: u64,
    pub(crate) open_count: u64,
    pub(crate) remaining: u32,
    /// The header's own checksum, an input of [`chain`].
    pub(crate) checksum: u32,
}

impl Header {
    /// Size of this record in bytes, including header and padding.
    pub(crate) fn record_bytes(&self) -> u64 {
        record_bytes(self.payload_len as usize)
    }
}

/// The seed of all checksums in one segment, derived from disk id and segment number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Salt(u32);

impl Salt {
    pub(crate) fn new(disk_id: DiskId, segment: u64) -> Self {
        Self(crc32c::crc32c_append(crc32c::crc32c(&disk_id.0), &segment.to_le_bytes()))
    }

    /// Checksum of `bytes` at `offset` of this segment.
    pub(crate) fn checksum(self, offset: u64, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c_append(self.0, &offset.to_le_bytes()), bytes)
    }
}

/// The chained checksum of all record headers of the stream, up to this one. Two streams with
/// different histories have different checksums.
pub(crate) fn chain(before: u32, header_checksum: u32) -> u32 {
    crc32c::crc32c_append(before, &header_checksum.to_le_bytes())
}

pub(crate) fn align_to_block(offset: u64) -> u64 {
    offset.next_multiple_of(BLOCK)
}

fn record_bytes(payload_len: usize) -> u64 {
    (HEADER_BYTES + payload_len).next_multiple_of(8) as u64
}

/// Size of a group in bytes, including padding.
pub(crate) fn group_bytes(payload_lens: impl Iterator<Item = usize>) -> u64 {
    align_to_block(payload_lens.map(record_bytes).sum())
}

/// The counters and the chained checksum of a stream after its newest group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    pub(crate) next_sequence: u64,
    pub(crate) last_group: u64,
    /// How many times the stream has been opened, including this time.
    pub(crate) open_count: u64,
    /// See [`chain`].
    pub(crate) chain: u32,
}

impl Cursor {
    /// The cursor of a new stream.
    pub(crate) const FIRST: Self =
        Self { next_sequence: 1, last_group: 0, open_count: 1, chain: 0 };
}

/// Encodes the group for `offset` of a segment into `buffer`, padded to whole blocks. Returns the
/// cursor after the group.
pub(crate) fn encode_group(
    buffer: &mut Vec<u8>,
    salt: Salt,
    offset: u64,
    mut cursor: Cursor,
    records: &[RecordRef<'_>],
) -> Cursor {
    buffer.clear();
    let count = u32::try_from(records.len()).expect("checked against GROUP_RECORDS_MAX");
    for (record, remaining) in records.iter().zip((0..count).rev()) {
        let len = u32::try_from(record.payload.len()).expect("checked against PAYLOAD_BYTES_MAX");
        let mut header = [0; HEADER_BYTES];
        put(&mut header, 0, &MAGIC);
        header[4] = record.kind;
        put(&mut header, 8, &len.to_le_bytes());
        put(&mut header, 12, &crc32c::crc32c(record.payload).to_le_bytes());
        put(&mut header, 16, &cursor.next_sequence.to_le_bytes());
        put(&mut header, 24, &(cursor.last_group + 1).to_le_bytes());
        // All groups before this one are durable, because a group is written only after the
        // previous one was synced.
        put(&mut header, 32, &cursor.last_group.to_le_bytes());
        put(&mut header, 40, &cursor.open_count.to_le_bytes());
        put(&mut header, 48, &remaining.to_le_bytes());
        let checksum = salt.checksum(offset + buffer.len() as u64, &header[..52]);
        put(&mut header, 52, &checksum.to_le_bytes());
        buffer.extend_from_slice(&header);
        buffer.extend_from_slice(record.payload);
        buffer.resize(buffer.len().next_multiple_of(8), 0);
        cursor.next_sequence += 1;
        cursor.chain = chain(cursor.chain, checksum);
    }
    buffer.resize(buffer.len().next_multiple_of(BLOCK as usize), 0);
    Cursor { last_group: cursor.last_group + 1, ..cursor }
}

/// Decodes the header in `bytes`, if it is intact and belongs at `offset` of this segment.
pub(crate) fn decode_header(bytes: &[u8], salt: Salt, offset: u64) -> Option<Header> {
    let bytes = bytes.get(..HEADER_BYTES)?;
    if bytes[..4] != MAGIC || salt.checksum(offset, &bytes[..52]) != u32_at(bytes, 52) {
        return None;
    }
    Some(Header {
        kind: bytes[4],
        payload_len: u32_at(bytes, 8),
        payload_checksum: u32_at(bytes, 12),
        sequence: u64_at(bytes, 16),
        group: u64_at(bytes, 24),
        synced: u64_at(bytes, 32),
        open_count: u64_at(bytes, 40),
        remaining: u32_at(bytes, 48),
        checksum: u32_at(bytes, 52),
    })
}

/// Whether `payload` is the undamaged payload of an intact header.
pub(crate) fn is_payload_of(header: &Header, payload: &[u8]) -> bool {
    payload.len() == header.payload_len as usize
        && crc32c::crc32c(payload) == header.payload_checksum
}
