//! Reads a stream back, and distinguishes interrupted writes from damage. Modifies nothing.
//!
//! An unreadable record has one of two causes. If the power failed while it was written, it was
//! never acknowledged and can be dropped. If it was durable and was damaged later, it must not be
//! dropped silently, because other nodes rely on it (Alagappan et al., "Protocol-Aware Recovery for
//! Consensus-Based Storage", FAST 2018). The record looks the same in both cases. These rules tell
//! them apart:
//!
//! * A group is written only after all groups before it are durable, and each record contains the
//!   number of the last durable group (`synced`). So the unreadable record is damaged if an intact
//!   later record, or a later segment, marks its group as synced.
//! * The unreadable record is also damaged if the sync marker at the start of the segment, or the
//!   manifest, marks its group as synced.
//! * Otherwise the record belongs to the last group, whose write was interrupted before it was
//!   acknowledged: a torn tail. The whole group is removed, even if its first records are intact,
//!   because a group is valid only as a whole.
//!
//! Known limitation: damage to the very last group looks like an interrupted write until a sync
//! marker that covers the group is on the disk. The marker reaches the disk with the next group, at
//! the next start, or when the operating system writes it back a few seconds later. This delay is
//! unsafe for votes. So each vote is followed by a seal, an empty record that proves that the vote
//! was synced.
//!
//! After a torn tail is removed, the next group gets the number and the position of the removed
//! group. A leftover record of the removed group must never be read as a part of the new one. Two
//! measures prevent this:
//!
//! * Everything after the last intact group is durably overwritten with zeros before a new group is
//!   written. If a crash interrupts this, the next start removes the rest of the same group. It
//!   does not report damage, because the leftover records do not mark their own group as synced.
//! * Each record says how many times the stream had been opened when it was written (`open_count`),
//!   and all records of a group must agree. This helps if the overwriting fails: old records may
//!   then remain on the disk, although reads return zeros.

use bytes::Bytes;

use crate::buffered_reader::BufferedReader;
use crate::damage::{Damage, DamageKind, OpenError, SyncEvidence};
use crate::disk::Disk;
use crate::error::{DiskFault, io_context};
use crate::ids::DiskId;
use crate::manifest::{self, Manifest};
use crate::record::{
    Cursor, GroupPosition, HEADER_BYTES, Header, Record, SEAL, Salt, align_to_block, chain,
    decode_header, is_payload_of,
};
use crate::segment::{self, DATA_START, MarkerBlock, SegmentHeader, file_name, newest_marker};

/// The result of reading a stream.
pub(crate) struct RecoveryScan {
    pub(crate) segments: Vec<u64>,
    /// Segments whose removal was interrupted.
    pub(crate) leftovers: Vec<u64>,
    /// The newest segment; `None` if the stream does not exist yet.
    pub(crate) tail: Option<Tail>,
    pub(crate) torn: Option<TornTail>,
}

/// A group that was being written when the power failed; it was never acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file.
    pub file: String,
    /// Where the group started; everything from here on was truncated.
    pub offset: u64,
    /// The group's number in the stream; the next append reuses this number.
    pub group: u64,
}

/// The newest segment, and the repair that it needs before it is used.
pub(crate) struct Tail {
    pub(crate) head: SegmentHeader,
    /// Where the records of this segment end.
    pub(crate) end: u64,
    pub(crate) cursor: Cursor,
    pub(crate) next_marker: MarkerBlock,
    pub(crate) repair_offset: u64,
    /// The bytes to write at `repair_offset`: the last group unchanged, then zeros over everything
    /// after it.
    pub(crate) repair: Vec<u8>,
}

/// Passes each record to `visit`. Only one group is in memory at a time.
pub(crate) fn inspect(
    disk: &dyn Disk,
    disk_id: DiskId,
    visit: &mut dyn FnMut(Record),
) -> Result<RecoveryScan, OpenError> {
    let manifest = Manifest::read(disk)?;
    if let Some(Manifest { disk_id: found, .. }) = manifest
        && found != disk_id
    {
        return Err(foreign_disk_error(manifest::FILE, disk_id, found));
    }
    let (leftovers, segments) = segments_to_read(disk, manifest)?;
    let mut found = RecoveryScan { segments, leftovers, tail: None, torn: None };
    let mut previous: Option<SegmentReader> = None;
    for &number in &found.segments {
        let file = file_name(number);
        let mut window = BufferedReader::new(disk, &file);
        let first_blocks = window.read(0, DATA_START as usize)?;
        let head = check_head(&file, first_blocks, disk_id, number)?;
        if let Some(previous) = &previous {
            check_segment_chain(previous, &head)?;
        }
        let mut reader = SegmentReader::start(head, first_blocks);
        while let Some(group) = reader.next_group(&mut window)? {
            reader.take(group, visit);
        }
        if number == *found.segments.last().expect("the loop has a segment") {
            let last_used = reader.last_used(&mut window)?;
            check_tail(find_later_record(&mut window, &reader, last_used)?, &reader, manifest)?;
            found.torn = reader.torn_tail(last_used);
            found.tail = Some(reader.tail(last_used, manifest));
        }
        previous = Some(reader);
    }
    Ok(found)
}

/// Splits the segments on disk into leftovers of an interrupted removal, and segments in use. Fails
/// if a segment in use is missing.
fn segments_to_read(
    disk: &dyn Disk,
    manifest: Option<Manifest>,
) -> Result<(Vec<u64>, Vec<u64>), OpenError> {
    let names = disk.list().map_err(io_context("list", "the directory"))?;
    let mut numbers: Vec<u64> =
        names.iter().filter_map(|name| segment::parse_file_name(name)).collect();
    numbers.sort_unstable();
    let Some(manifest) = manifest else {
        // Without a manifest, only the first segment may exist, because it is created before the
        // manifest.
        return match numbers[..] {
            [] | [1] => Ok((Vec::new(), numbers)),
            _ => Err(Damage::new(manifest::FILE, 0, DamageKind::Missing).into()),
        };
    };
    let counted = numbers.split_off(numbers.partition_point(|number| *number < manifest.oldest));
    let newest = counted.last().map_or(manifest.newest, |last| manifest.newest.max(*last));
    let mut present = counted.iter();
    match (manifest.oldest..=newest).find(|number| present.next() != Some(number)) {
        Some(missing) => Err(Damage::new(file_name(missing), 0, DamageKind::Missing).into()),
        None => Ok((numbers, counted)),
    }
}

fn foreign_disk_error(file: &str, expected: DiskId, found: DiskId) -> OpenError {
    OpenError::ForeignDisk { file: file.to_owned(), expected, found }
}

fn check_head(
    file: &str,
    bytes: &[u8],
    disk_id: DiskId,
    number: u64,
) -> Result<SegmentHeader, OpenError> {
    match SegmentHeader::decode(file, bytes)? {
        head if head.disk_id != disk_id => Err(foreign_disk_error(file, disk_id, head.disk_id)),
        head if head.segment != number => {
            Err(Damage::new(file, 0, DamageKind::WrongSegment { found: head.segment }).into())
        }
        head => Ok(head),
    }
}

/// Checks that the segment header `head` follows `previous`. The header records the durable end of
/// the previous segment.
fn check_segment_chain(previous: &SegmentReader, head: &SegmentHeader) -> Result<(), Damage> {
    if previous.group + 1 < head.first_group {
        return Err(previous.lost_group_error(SyncEvidence::NextSegment));
    }
    let continues = head.first_sequence == previous.next_sequence
        && head.first_group == previous.group + 1
        && head.previous_end == previous.end
        && head.previous_chain == previous.chain;
    if continues {
        return Ok(());
    }
    let kind = DamageKind::BrokenChain { previous: previous.head.segment };
    Err(Damage::new(file_name(head.segment), 0, kind))
}

/// Applies the module's rules to the newest segment: fails if the missing group was durable.
fn check_tail(
    later_record: Option<u64>,
    reader: &SegmentReader,
    manifest: Option<Manifest>,
) -> Result<(), Damage> {
    let missing = reader.group + 1;
    if let Some(offset) = later_record {
        return Err(reader.lost_group_error(SyncEvidence::LaterRecord { offset }));
    }
    if reader.marker.is_some_and(|(_, synced)| synced >= missing) {
        return Err(reader.lost_group_error(SyncEvidence::SyncMarker));
    }
    match manifest {
        Some(manifest) if manifest.synced >= missing => {
            Err(reader.lost_group_error(SyncEvidence::Manifest))
        }
        // A segment is written to only after the manifest lists it, so this manifest is an old
        // copy.
        Some(Manifest { newest, .. }) if reader.head.segment > newest && reader.has_groups() => {
            Err(Damage::new(manifest::FILE, 0, DamageKind::OldManifest { newest }))
        }
        None if reader.has_groups() => Err(Damage::new(manifest::FILE, 0, DamageKind::Missing)),
        _ => Ok(()),
    }
}

/// Searches after the last intact group for a record that marks the missing group as synced.
/// Returns the offset of that record.
fn find_later_record(
    window: &mut BufferedReader<'_>,
    reader: &SegmentReader,
    last_used: u64,
) -> Result<Option<u64>, DiskFault> {
    let names_it = |header: Header| header.synced > reader.group;
    for offset in (reader.end..last_used).step_by(8) {
        if decode_header(window.read(offset, HEADER_BYTES)?, reader.salt, offset)
            .is_some_and(names_it)
        {
            return Ok(Some(offset));
        }
    }
    Ok(None)
}

/// Reads the groups of one segment in order.
struct SegmentReader {
    head: SegmentHeader,
    salt: Salt,
    /// See [`newest_marker`].
    marker: Option<(MarkerBlock, u64)>,
    /// Where the last intact group ends and the next one has to start.
    end: u64,
    next_sequence: u64,
    group: u64,
    group_start: u64,
    /// The verified bytes of the last intact group. They are kept because, after a failed fsync, a
    /// second read could return different bytes.
    last_group: Vec<u8>,
    chain: u32,
    /// Offset of the first record that is missing or unreadable.
    stopped_at: u64,
}

/// A record with intact header and payload.
struct IntactRecord {
    offset: u64,
    header: Header,
    payload: Bytes,
}

impl SegmentReader {
    fn start(head: SegmentHeader, first_blocks: &[u8]) -> Self {
        let salt = Salt::new(head.disk_id, head.segment);
        Self {
            salt,
            marker: newest_marker(first_blocks, salt),
            end: DATA_START,
            next_sequence: head.first_sequence,
            group: head.first_group - 1,
            group_start: DATA_START,
            last_group: Vec::new(),
            chain: head.previous_chain,
            stopped_at: DATA_START,
            head,
        }
    }

    fn take(&mut self, group: Vec<IntactRecord>, visit: &mut dyn FnMut(Record)) {
        let position = GroupPosition { segment: self.head.segment, offset: self.end };
        self.group += 1;
        self.group_start = self.end;
        for IntactRecord { offset, header, payload } in group {
            self.end = align_to_block(offset + header.record_bytes());
            self.next_sequence += 1;
            self.chain = chain(self.chain, header.checksum);
            if header.kind != SEAL {
                visit(Record { position, kind: header.kind, payload });
            }
        }
    }

    /// All records of the next group. `None` if one of them is missing.
    fn next_group(
        &mut self,
        window: &mut BufferedReader<'_>,
    ) -> Result<Option<Vec<IntactRecord>>, DiskFault> {
        let (mut group, mut bytes) = (Vec::new(), Vec::new());
        let mut offset = self.end;
        loop {
            self.stopped_at = offset;
            let encoded = window.read(offset, HEADER_BYTES)?;
            let Some(header) = decode_header(encoded, self.salt, offset) else { return Ok(None) };
            bytes.resize((offset - self.end) as usize, 0);
            bytes.extend_from_slice(encoded);
            let belongs =
                group.last().is_none_or(|IntactRecord { header: before, .. }: &IntactRecord| {
                    header.open_count == before.open_count
                        && header.remaining == before.remaining - 1
                });
            let expected = header.group == self.group + 1
                && header.synced == self.group
                && header.sequence == self.next_sequence + group.len() as u64
                && belongs;
            let payload = window.read(offset + HEADER_BYTES as u64, header.payload_len as usize)?;
            if !expected || !is_payload_of(&header, payload) {
                return Ok(None);
            }
            bytes.extend_from_slice(payload);
            group.push(IntactRecord { offset, header, payload: Bytes::copy_from_slice(payload) });
            if header.remaining == 0 {
                self.last_group = bytes;
                return Ok(Some(group));
            }
            offset += header.record_bytes();
        }
    }

    fn has_groups(&self) -> bool {
        self.end > DATA_START
    }

    /// The error for a group that was durable and is missing.
    fn lost_group_error(&self, evidence: SyncEvidence) -> Damage {
        let kind = DamageKind::RecordLost { group: self.group + 1, evidence };
        Damage::new(file_name(self.head.segment), self.stopped_at, kind)
    }

    fn torn_tail(&self, last_used: u64) -> Option<TornTail> {
        (last_used > self.end).then(|| TornTail {
            file: file_name(self.head.segment),
            offset: self.end,
            group: self.group + 1,
        })
    }

    /// The offset after the last byte that is not zero.
    fn last_used(&self, window: &mut BufferedReader<'_>) -> Result<u64, DiskFault> {
        let mut last_used = self.end;
        window.scan(self.end, |offset, piece| {
            if let Some(last) = piece.iter().rposition(|byte| *byte != 0) {
                last_used = offset + last as u64 + 1;
            }
        })?;
        Ok(last_used)
    }

    fn tail(&self, last_used: u64, manifest: Option<Manifest>) -> Tail {
        // Write the last group again, because its fsync may have failed. Linux then treats the
        // group as written although it is not on the disk. Only a new write makes the next fsync
        // include the group.
        let mut repair = self.last_group.clone();
        let repair_end = align_to_block(last_used);
        repair.resize((repair_end - self.group_start) as usize, 0);
        let next_marker = self.marker.map_or(MarkerBlock::FIRST, |(block, _)| block.other());
        let Self { head, end, next_sequence, group: last_group, chain, .. } = *self;
        let open_count = manifest.map_or(1, |manifest| manifest.open_count + 1);
        let cursor = Cursor { next_sequence, last_group, open_count, chain };
        Tail { head, end, cursor, next_marker, repair_offset: self.group_start, repair }
    }
}
