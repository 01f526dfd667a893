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

use std::io::ErrorKind;

use crate::bytes_le::{has_preamble, put, put_preamble, u32_at, u64_at};
use crate::damage::{Damage, OpenError};
use crate::disk::Disk;
use crate::error::{DiskFault, could_not};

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
    let mut header = [0; HEADER_BYTES];
    put_preamble(&mut header, MAGIC, VERSION);
    put(&mut header, 16, &(payload.len() as u64).to_le_bytes());
    put(&mut header, 24, &crc32c::crc32c(payload).to_le_bytes());
    let checksum = header_checksum(name, &header);
    put(&mut header, 28, &checksum.to_le_bytes());
    create_atomically(disk, name, 0, &[(HEADER_BYTES as u64, payload), (0, &header)])
}

/// Creates a file of at least `len` bytes, with each of the `pieces` at its offset. The file gets
/// its name only when all of it is durable.
pub(crate) fn create_atomically(
    disk: &dyn Disk,
    name: &str,
    len: u64,
    pieces: &[(u64, &[u8])],
) -> Result<(), DiskFault> {
    let temporary = format!("{name}{TEMPORARY_SUFFIX}");
    let mut file = disk.create(&temporary, len).map_err(could_not("create", &temporary))?;
    for (offset, bytes) in pieces {
        file.write_at(*offset, bytes).map_err(could_not("write", &temporary))?;
    }
    file.sync().map_err(could_not("sync", &temporary))?;
    disk.rename(&temporary, name).map_err(could_not("rename", &temporary))?;
    disk.sync_directory().map_err(could_not("sync the directory of", name))
}

/// Reads and checks the payload that [`replace_atomically`] wrote. `None` if there is no such file.
pub fn read_checked(disk: &dyn Disk, name: &str) -> Result<Option<Vec<u8>>, OpenError> {
    let mut bytes = match disk.read(name) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(could_not("read", name)(error).into()),
    };
    check(name, &bytes)?;
    bytes.drain(..HEADER_BYTES);
    Ok(Some(bytes))
}

fn check(name: &str, bytes: &[u8]) -> Result<(), OpenError> {
    let damaged = |what| Err(Damage::whole_file(name, what).into());
    if !has_preamble(name, bytes, MAGIC, VERSION)? {
        return damaged("it does not start like a file of this program");
    }
    if bytes.len() < HEADER_BYTES || u32_at(bytes, 28) != header_checksum(name, bytes) {
        return damaged("its header is wrong, or it is a copy of another file");
    }
    let payload = &bytes[HEADER_BYTES..];
    if payload.len() as u64 != u64_at(bytes, 16) {
        return damaged("its length is wrong");
    }
    if crc32c::crc32c(payload) != u32_at(bytes, 24) {
        return damaged("its checksum is wrong");
    }
    Ok(())
}

fn header_checksum(name: &str, header: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), &header[..28])
}

/// Removes the temporary files of interrupted replacements. Call it at the start, before anything
/// is written.
pub fn remove_temporaries(disk: &dyn Disk) -> Result<(), DiskFault> {
    let names = disk.list().map_err(could_not("list", "the directory"))?;
    remove_durably(disk, names.into_iter().filter(|name| name.ends_with(TEMPORARY_SUFFIX)))
}

/// Removes files, and syncs the directory if there were any.
pub(crate) fn remove_durably(
    disk: &dyn Disk,
    names: impl Iterator<Item = String>,
) -> Result<(), DiskFault> {
    let mut last = None;
    for name in names {
        disk.remove(&name).map_err(could_not("remove", &name))?;
        last = Some(name);
    }
    let Some(last) = last else { return Ok(()) };
    disk.sync_directory().map_err(could_not("sync the directory of", &last))
}
