//! The record stream: a write-ahead log in segment files.
//!
//! Raft's votes, entries, truncations and purges share one stream, because Raft breaks if a vote
//! and an entry become durable in the wrong order. Records are appended in groups. A group is one
//! write and one fsync, and it is written only after everything before it is synced. Recovery
//! relies on this (see the module `recovery`).
//!
//! After a failed write or fsync, nothing more is written, and every later call returns the same
//! fault. Writing can continue only after a restart, which recovers the stream from the disk.

use std::fmt;
use std::sync::Arc;

use crate::atomic::remove_durably;
use crate::damage::OpenError;
use crate::disk::Disk;
use crate::error::DiskFault;
use crate::ids::DiskId;
use crate::manifest::Manifest;
use crate::record::{
    Cursor, GroupPosition, OwnedRecord, Record, RecordRef, SEAL, encode_group, group_bytes,
};
use crate::recovery::{RecoveryScan, TornTail, inspect};
use crate::segment::{SegmentHeader, file_name};
use crate::segment_file::SegmentFile;

/// Largest buffer that is kept for encoding the next record group. A larger one is freed after use.
const BUFFER_BYTES_KEPT: usize = 4 << 20;

/// The options of a stream. The sizes may be changed between starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamOptions {
    /// The disk that the stream belongs to. The id is part of every checksum, so that a segment or
    /// record of another disk is never accepted, and no payload can imitate a record.
    pub disk_id: DiskId,
    /// Largest size of a segment. Default 64 MiB. A record group that is larger gets its own
    /// segment.
    pub segment_bytes: u64,
    /// A segment grows by this many bytes at a time, which are filled with zeros. Default 8 MiB; at
    /// least one block of 4 KiB.
    pub step_bytes: u64,
}

impl StreamOptions {
    /// The default options.
    pub const fn new(disk_id: DiskId) -> Self {
        Self { disk_id, segment_bytes: 64 << 20, step_bytes: 8 << 20 }
    }
}

/// A summary of the recovery done by [`RecordStream::open`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Number of segments in use.
    pub segments: u64,
    /// Number of records read back.
    pub records: u64,
    /// The incomplete record group that was removed, if a crash had interrupted its write.
    pub torn: Option<TornTail>,
}

/// Why a record group was not appended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AppendError {
    /// A record or group is too large. Nothing was written.
    #[error("record {field} is {value}, but the largest allowed is {limit}")]
    OutOfBounds {
        /// `kind`, `payload length` or `count` (the number of records in the group).
        field: &'static str,
        /// The value that exceeds the limit.
        value: u64,
        /// The largest value allowed.
        limit: u64,
    },
    /// The disk failed, now or earlier. Nothing more can be appended; whether this record group is
    /// durable is unknown.
    #[error(transparent)]
    Fault(#[from] DiskFault),
}

/// A write-ahead log, open for appending. Every call blocks until the disk is done. After a
/// [`DiskFault`], every later call fails as well.
pub struct RecordStream {
    disk: Arc<dyn Disk>,
    options: StreamOptions,
    oldest: u64,
    segment: SegmentFile,
    cursor: Cursor,
    buffer: Vec<u8>,
    fault: Option<DiskFault>,
}

impl fmt::Debug for RecordStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordStream")
            .field("next_position", &self.segment.position())
            .field("last_group", &self.cursor.last_group)
            .field("fault", &self.fault)
            .finish_non_exhaustive()
    }
}

impl RecordStream {
    /// The largest record kind that can be appended. Larger values are reserved for internal
    /// records.
    pub const KIND_MAX: u8 = 239;
    /// Largest payload of one record.
    pub const PAYLOAD_BYTES_MAX: usize = 256 << 20;
    /// Maximum number of records in one group, including the segment summary (`carry`).
    pub const GROUP_RECORDS_MAX: usize = 1 << 24;

    /// Like [`Self::replay`], but returns the records.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: StreamOptions,
    ) -> Result<(Self, Vec<Record>, OpenReport), OpenError> {
        let mut records = Vec::new();
        let (stream, report) = Self::replay(disk, options, &mut |record| records.push(record))?;
        Ok((stream, records, report))
    }

    /// Passes all records to `visit` in order, and removes a torn tail. On an empty disk it creates
    /// the first segment. The records are durable only when this has returned `Ok`.
    pub fn replay(
        disk: Arc<dyn Disk>,
        options: StreamOptions,
        visit: &mut dyn FnMut(Record),
    ) -> Result<(Self, OpenReport), OpenError> {
        let mut records = 0;
        let mut count = |record| {
            records += 1;
            visit(record);
        };
        let RecoveryScan { segments, leftovers, tail, torn } =
            inspect(&*disk, options.disk_id, &mut count)?;
        let oldest = segments.first().copied().unwrap_or(1);
        let (cursor, segment) = match tail {
            Some(tail) => (tail.cursor, SegmentFile::reopen(&*disk, tail)?),
            None => {
                let head = SegmentHeader::new(options.disk_id, 1, 0, Cursor::FIRST);
                (Cursor::FIRST, SegmentFile::create(&*disk, &head, options.step_bytes)?)
            }
        };
        remove_durably(&*disk, leftovers.into_iter().map(file_name))?;
        let stream =
            Self { disk, options, oldest, segment, cursor, buffer: Vec::new(), fault: None };
        // The node relies on the records from here on, so the manifest must say that they are
        // durable.
        stream.replace_manifest()?;
        Ok((stream, OpenReport { segments: segments.len().max(1) as u64, records, torn }))
    }

    /// Reads all records as [`Self::replay`] does, but changes nothing on the disk.
    pub fn read(
        disk: &dyn Disk,
        disk_id: DiskId,
        visit: &mut dyn FnMut(Record),
    ) -> Result<(), OpenError> {
        inspect(disk, disk_id, visit).map(drop)
    }

    /// The number of the newest record group. This group and all groups before it are synced. The
    /// numbering continues through all segments and restarts, and a restart never loses a synced
    /// group.
    pub const fn synced_group(&self) -> u64 {
        self.cursor.last_group
    }

    /// Appends `records` as one group. All of them are durable when this returns `Ok`. After a
    /// crash before that, the stream has either all of them or none.
    ///
    /// If the record group is the first of a segment, the records of `carry` come before it. They
    /// are a summary of everything appended before (vote, purge point, commit index), so that older
    /// segments can be removed. [`RecordStream::open`] returns them like ordinary records, so
    /// replaying them must be idempotent.
    ///
    /// With `seal`, an empty record follows in a record group of its own, with its own fsync. It
    /// proves that the records before it were synced. So recovery never treats damage to them as an
    /// interrupted write. A seal can also be written without `records`, but not into an empty
    /// stream.
    ///
    /// Returns where the record group starts.
    pub fn append_group(
        &mut self,
        records: &[RecordRef<'_>],
        carry: impl FnOnce() -> Vec<OwnedRecord>,
        seal: bool,
    ) -> Result<GroupPosition, AppendError> {
        records.iter().copied().try_for_each(check_bounds)?;
        if !records.is_empty() {
            self.write_or_latch(|stream| stream.roll_if_full(records))?;
        }
        let carried = match self.segment.is_empty() && (seal || !records.is_empty()) {
            true => carry(),
            false => Vec::new(),
        };
        let carried = carried.iter().map(|own| RecordRef { kind: own.kind, payload: &own.payload });
        carried.clone().try_for_each(check_bounds)?;
        let group: Vec<RecordRef<'_>> = carried.chain(records.iter().copied()).collect();
        check_limit("count", group.len() as u64, Self::GROUP_RECORDS_MAX as u64)?;
        let position = self.segment.position();
        self.write_or_latch(|stream| {
            if !group.is_empty() {
                stream.write_group(&group)?;
            }
            if seal && !stream.segment.is_empty() {
                stream.write_group(&[RecordRef { kind: SEAL, payload: &[] }])?;
            }
            Ok(())
        })?;
        Ok(position)
    }

    /// Durably removes every segment before the one that contains `position`. The newest segment
    /// that holds a record group is never removed. Returns the number of removed segments.
    pub fn remove_segments_before(&mut self, position: GroupPosition) -> Result<u64, DiskFault> {
        // An empty segment has no summary yet, so the one before it is still needed.
        let newest_needed = self.segment.number - u64::from(self.segment.is_empty());
        let oldest = position.segment.min(newest_needed);
        if oldest <= self.oldest {
            return self.write_or_latch(|_| Ok(0));
        }
        let removed = self.oldest..oldest;
        self.write_or_latch(|stream| {
            stream.oldest = oldest;
            // The manifest must stop listing the segments before they are removed.
            stream.replace_manifest()?;
            remove_durably(&*stream.disk, removed.clone().map(file_name))
        })?;
        Ok(removed.end - removed.start)
    }

    /// Preallocates space if little is left, so that a later append does not have to do it. Call
    /// this when the stream is idle.
    pub fn extend_ahead(&mut self) -> Result<(), DiskFault> {
        self.write_or_latch(|stream| {
            let options = stream.options;
            let ahead = stream.segment.end + options.step_bytes / 2;
            stream.segment.extend(ahead.min(options.segment_bytes), options.step_bytes)
        })
    }

    /// Runs `write`. Once a write has failed, every later call returns the same fault without
    /// running `write`.
    fn write_or_latch<T>(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<T, DiskFault>,
    ) -> Result<T, DiskFault> {
        if let Some(fault) = &self.fault {
            return Err(fault.latched());
        }
        write(self).inspect_err(|fault| self.fault = Some(fault.clone()))
    }

    fn roll_if_full(&mut self, records: &[RecordRef<'_>]) -> Result<(), DiskFault> {
        let bytes = group_bytes(records.iter().map(|record| record.payload.len()));
        if self.segment.is_empty() || self.segment.end + bytes <= self.options.segment_bytes {
            return Ok(());
        }
        let next = self.segment.number + 1;
        let head = SegmentHeader::new(self.options.disk_id, next, self.segment.end, self.cursor);
        self.segment = SegmentFile::create(&*self.disk, &head, self.options.step_bytes)?;
        self.replace_manifest()
    }

    fn write_group(&mut self, records: &[RecordRef<'_>]) -> Result<(), DiskFault> {
        let SegmentFile { salt, end, .. } = self.segment;
        let cursor = encode_group(&mut self.buffer, salt, end, self.cursor, records);
        self.segment.append(&self.buffer, self.options.step_bytes)?;
        self.cursor = cursor;
        if self.buffer.capacity() > BUFFER_BYTES_KEPT {
            self.buffer = Vec::new();
        }
        self.segment.write_marker(self.cursor.last_group)
    }

    fn replace_manifest(&self) -> Result<(), DiskFault> {
        let manifest = Manifest {
            disk_id: self.options.disk_id,
            oldest: self.oldest,
            newest: self.segment.number,
            synced: self.cursor.last_group,
            open_count: self.cursor.open_count,
        };
        manifest.replace(&*self.disk)
    }
}

fn check_limit(field: &'static str, value: u64, limit: u64) -> Result<(), AppendError> {
    match value <= limit {
        true => Ok(()),
        false => Err(AppendError::OutOfBounds { field, value, limit }),
    }
}

fn check_bounds(record: RecordRef<'_>) -> Result<(), AppendError> {
    check_limit("kind", record.kind.into(), RecordStream::KIND_MAX.into())?;
    check_limit(
        "payload length",
        record.payload.len() as u64,
        RecordStream::PAYLOAD_BYTES_MAX as u64,
    )
}
