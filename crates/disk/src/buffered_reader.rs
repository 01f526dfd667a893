//! A buffered reader that keeps only one chunk of a file in memory.

use crate::disk::Disk;
use crate::error::{DiskFault, io_context};

/// Large files are read and written in chunks of this size.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

pub(crate) struct BufferedReader<'a> {
    disk: &'a dyn Disk,
    name: &'a str,
    start: u64,
    bytes: Vec<u8>,
}

impl<'a> BufferedReader<'a> {
    pub(crate) fn new(disk: &'a dyn Disk, name: &'a str) -> Self {
        Self { disk, name, start: 0, bytes: Vec::new() }
    }

    /// The `len` bytes at `offset`, or fewer at the end of the file.
    pub(crate) fn read(&mut self, offset: u64, len: usize) -> Result<&[u8], DiskFault> {
        if offset < self.start || offset + len as u64 > self.start + self.bytes.len() as u64 {
            let bytes = self.disk.read_at(self.name, offset, len.max(PIECE_BYTES));
            (self.start, self.bytes) = (offset, bytes.map_err(io_context("read", self.name))?);
        }
        let rest = &self.bytes[(offset - self.start) as usize..];
        Ok(&rest[..len.min(rest.len())])
    }

    /// Calls `visit` with each chunk from `offset` on, and with the offset of that chunk.
    pub(crate) fn scan(
        &mut self,
        mut offset: u64,
        mut visit: impl FnMut(u64, &[u8]),
    ) -> Result<(), DiskFault> {
        while let piece @ [_, ..] = self.read(offset, PIECE_BYTES)? {
            visit(offset, piece);
            offset += piece.len() as u64;
        }
        Ok(())
    }
}
