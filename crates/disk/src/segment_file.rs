//! The newest segment, open for appending.

use crate::atomic::create_atomically;
use crate::disk::{Disk, DiskFile};
use crate::error::{DiskFault, io_context};
use crate::record::{BLOCK, GroupPosition, Salt};
use crate::recovery::Tail;
use crate::segment::{DATA_START, MarkerBlock, SegmentHeader, encode_marker, file_name};

pub(crate) struct SegmentFile {
    pub(crate) number: u64,
    pub(crate) salt: Salt,
    name: String,
    file: Box<dyn DiskFile>,
    /// Offset at which the next record group is written.
    pub(crate) end: u64,
    allocated: u64,
    next_marker: MarkerBlock,
}

impl SegmentFile {
    /// Creates a segment. After a crash it either has a durable header or does not exist.
    pub(crate) fn create(
        disk: &dyn Disk,
        head: &SegmentHeader,
        step_bytes: u64,
    ) -> Result<Self, DiskFault> {
        let name = file_name(head.segment);
        let allocated = DATA_START + step_bytes.max(BLOCK);
        create_atomically(disk, &name, allocated, |file| file.write_at(0, &head.encode()))?;
        let file = disk.open(&name).map_err(io_context("open", &name))?;
        let salt = Salt::new(head.disk_id, head.segment);
        let (number, end) = (head.segment, DATA_START);
        Ok(Self { number, salt, name, file, end, allocated, next_marker: MarkerBlock::FIRST })
    }

    /// Opens the newest segment, and durably writes the repaired tail.
    pub(crate) fn reopen(disk: &dyn Disk, tail: Tail) -> Result<Self, DiskFault> {
        let name = file_name(tail.head.segment);
        let file = disk.open(&name).map_err(io_context("open", &name))?;
        let mut segment = Self {
            number: tail.head.segment,
            salt: Salt::new(tail.head.disk_id, tail.head.segment),
            name,
            file,
            end: tail.end,
            allocated: 0,
            next_marker: tail.next_marker,
        };
        segment.write(tail.repair_offset, &tail.repair)?;
        segment.sync()?;
        segment.allocated = segment.file.len().map_err(io_context("read", &segment.name))?;
        // An earlier process may have renamed this segment and died before it synced the directory.
        // The name must be durable before the manifest mentions it.
        disk.sync_directory().map_err(io_context("sync the directory of", &segment.name))?;
        Ok(segment)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.end == DATA_START
    }

    pub(crate) fn position(&self) -> GroupPosition {
        GroupPosition { segment: self.number, offset: self.end }
    }

    /// Appends a record group with one write and one fsync.
    pub(crate) fn append(&mut self, group: &[u8], step_bytes: u64) -> Result<(), DiskFault> {
        let end = self.end + group.len() as u64;
        self.reserve(end, step_bytes)?;
        self.write(self.end, group)?;
        self.sync()?;
        self.end = end;
        Ok(())
    }

    /// Allocates space for a record group before it is written, so that a full disk is noticed
    /// before any byte of the group is written. The fsync of the group also makes the allocation
    /// durable.
    fn reserve(&mut self, end: u64, step_bytes: u64) -> Result<(), DiskFault> {
        if end <= self.allocated {
            return Ok(());
        }
        let allocated = DATA_START + (end - DATA_START).next_multiple_of(step_bytes.max(BLOCK));
        self.file.allocate(allocated).map_err(io_context("allocate space for", &self.name))?;
        self.allocated = allocated;
        Ok(())
    }

    /// Like [`Self::reserve`], but syncs the new size immediately. The fsync of a later record
    /// group is then faster, because the file size stays the same.
    pub(crate) fn extend(&mut self, end: u64, step_bytes: u64) -> Result<(), DiskFault> {
        if end > self.allocated {
            self.reserve(end, step_bytes)?;
            self.sync()?;
        }
        Ok(())
    }

    /// Writes a sync marker, which says that all record groups up to `synced` are durable. Does not
    /// sync the marker. The next fsync includes it, and the operating system writes it back within
    /// seconds.
    pub(crate) fn write_marker(&mut self, synced: u64) -> Result<(), DiskFault> {
        let block = self.next_marker;
        self.write(block.offset(), &encode_marker(self.salt, block, synced))?;
        self.next_marker = block.other();
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskFault> {
        self.file.write_at(offset, bytes).map_err(io_context("write", &self.name))
    }

    fn sync(&mut self) -> Result<(), DiskFault> {
        self.file.sync().map_err(io_context("sync", &self.name))
    }
}
