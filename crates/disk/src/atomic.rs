//! Files that are always replaced as a whole, and checked when they are read.
//!
//! A file is written under a temporary name, synced, and renamed over the old one; then the
//! directory is synced. So after a crash the file has the old payload or the new one, never a
//! mixture. The checksum includes the file's name, so a file that was copied over another is
//! detected.
//!
//! ```text
//!  0  magic "lhwhole\0"   8  version u32   12  CRC-32C of these 12 bytes
//! 16  payload length u64  24 CRC-32C of the payload  28 CRC-32C of name and bytes 0..28
//! 32  payload
//! ```

use std::io::{self, ErrorKind};
use std::iter;

use crate::buffered_reader::{BufferedReader, PIECE_BYTES};
use crate::bytes_le::{has_preamble, put, put_preamble, u32_at, u64_at};
use crate::damage::{Damage, OpenError};
use crate::disk::{Disk, DiskFile};
use crate::error::{DiskFault, io_context};

const MAGIC: &[u8; 8] = b"lhwhole\0";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 32;
/// Suffix that a file's name has until the file is complete.
pub(crate) const TEMPORARY_SUFFIX: &str = ".new";

/// Replaces the contents of the file `name` by `payload`, durably. After a crash at any moment, the
/// file has the old payload or the new one.
///
/// # Errors
/// [`DiskFault`]. It is then unknown whether the file has the old payload or the new one.
pub fn replace_atomically(disk: &dyn Disk, name: &str, payload: &[u8]) -> Result<(), DiskFault> {
    replace_pieces(disk, name, iter::once(payload))
}

/// Like [`replace_atomically`], but streams a large list. Each item is prefixed with its length as
/// a `u32`.
pub fn replace_items(
    disk: &dyn Disk,
    name: &str,
    items: impl Iterator<Item = Vec<u8>>,
) -> Result<(), DiskFault> {
    let mut items = items.fuse();
    let next_piece = || {
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES
            && let Some(item) = items.next()
        {
            piece.extend(u32::try_from(item.len()).expect("an item is small").to_le_bytes());
            piece.extend(item);
        }
        (!piece.is_empty()).then_some(piece)
    };
    replace_pieces(disk, name, iter::from_fn(next_piece))
}

fn replace_pieces(
    disk: &dyn Disk,
    name: &str,
    pieces: impl Iterator<Item: AsRef<[u8]>>,
) -> Result<(), DiskFault> {
    create_atomically(disk, name, 0, |file| {
        let mut digest = Digest::default();
        for piece in pieces {
            file.write_at(HEADER_BYTES as u64 + digest.len, piece.as_ref())?;
            digest = digest.with(piece.as_ref());
        }
        let mut header = [0; HEADER_BYTES];
        put_preamble(&mut header, MAGIC, VERSION);
        put(&mut header, 16, &digest.len.to_le_bytes());
        put(&mut header, 24, &digest.checksum.to_le_bytes());
        let checksum = header_checksum(name, &header);
        put(&mut header, 28, &checksum.to_le_bytes());
        file.write_at(0, &header)
    })
}

/// The length and the checksum of a payload.
#[derive(Clone, Copy, Default)]
struct Digest {
    len: u64,
    checksum: u32,
}

impl Digest {
    fn with(self, piece: &[u8]) -> Self {
        let checksum = crc32c::crc32c_append(self.checksum, piece);
        Self { len: self.len + piece.len() as u64, checksum }
    }
}

/// Creates a file of at least `len` bytes, which `write` fills. The file is renamed to its final
/// name only after the fsync.
pub(crate) fn create_atomically(
    disk: &dyn Disk,
    name: &str,
    len: u64,
    write: impl FnOnce(&mut dyn DiskFile) -> io::Result<()>,
) -> Result<(), DiskFault> {
    let temporary = format!("{name}{TEMPORARY_SUFFIX}");
    let mut file = disk.create(&temporary, len).map_err(io_context("create", &temporary))?;
    write(&mut *file).map_err(io_context("write", &temporary))?;
    file.sync().map_err(io_context("sync", &temporary))?;
    disk.rename(&temporary, name).map_err(io_context("rename", &temporary))?;
    disk.sync_directory().map_err(io_context("sync the directory of", name))
}

/// Reads and checks the payload that [`replace_atomically`] wrote. `None` if there is no such file.
pub fn read_checked(disk: &dyn Disk, name: &str) -> Result<Option<Vec<u8>>, OpenError> {
    let Some(mut bytes) = read_start(disk, name, usize::MAX)? else { return Ok(None) };
    check(name, &bytes, Digest::default().with(bytes.get(HEADER_BYTES..).unwrap_or_default()))?;
    bytes.drain(..HEADER_BYTES);
    Ok(Some(bytes))
}

/// Checks the file that [`replace_items`] wrote, and then reads its items one by one. A missing
/// file has no items.
pub fn read_items<'a>(
    disk: &'a dyn Disk,
    name: &'a str,
) -> Result<impl Iterator<Item = Result<Vec<u8>, DiskFault>>, OpenError> {
    let (mut window, mut digest) = (BufferedReader::new(disk, name), Digest::default());
    let mut offset = HEADER_BYTES as u64;
    if let Some(header) = read_start(disk, name, HEADER_BYTES)? {
        window.scan(offset, |_, piece| digest = digest.with(piece))?;
        check(name, &header, digest)?;
    }
    let mut next_item = move || {
        let Some(&len) = window.read(offset, 4)?.first_chunk() else { return Ok(None) };
        let item = window.read(offset + 4, u32::from_le_bytes(len) as usize)?.to_vec();
        offset += 4 + item.len() as u64;
        Ok(Some(item))
    };
    Ok(iter::from_fn(move || if digest.len == 0 { None } else { next_item().transpose() }))
}

fn read_start(disk: &dyn Disk, name: &str, len: usize) -> Result<Option<Vec<u8>>, DiskFault> {
    match disk.read_at(name, 0, len) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(io_context("read", name)),
    }
}

/// Checks the header at the start of `bytes` against the payload's length and checksum.
fn check(name: &str, bytes: &[u8], payload: Digest) -> Result<(), OpenError> {
    let damaged = |what| Err(Damage::whole_file(name, what).into());
    if !has_preamble(name, bytes, MAGIC, VERSION)? {
        return damaged("it does not start with a valid leasehold header");
    }
    if bytes.len() < HEADER_BYTES || u32_at(bytes, 28) != header_checksum(name, bytes) {
        return damaged("its header is corrupt, or it is a copy of another file");
    }
    if payload.len != u64_at(bytes, 16) {
        return damaged("its length is wrong");
    }
    if payload.checksum != u32_at(bytes, 24) {
        return damaged("its checksum does not match");
    }
    Ok(())
}

fn header_checksum(name: &str, header: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), &header[..28])
}

/// Removes the temporary files of interrupted replacements. Call it at startup, before anything is
/// written.
pub fn remove_temporaries(disk: &dyn Disk) -> Result<(), DiskFault> {
    let names = disk.list().map_err(io_context("list", "the directory"))?;
    remove_durably(disk, names.into_iter().filter(|name| name.ends_with(TEMPORARY_SUFFIX)))
}

/// Removes files, and syncs the directory if there were any.
pub(crate) fn remove_durably(
    disk: &dyn Disk,
    names: impl Iterator<Item = String>,
) -> Result<(), DiskFault> {
    let mut last = None;
    for name in names {
        disk.remove(&name).map_err(io_context("remove", &name))?;
        last = Some(name);
    }
    let Some(last) = last else { return Ok(()) };
    disk.sync_directory().map_err(io_context("sync the directory of", &last))
}
