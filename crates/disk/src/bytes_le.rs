//! Little-endian fields at fixed offsets, and the preamble of every file.

use crate::damage::OpenError;

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

/// Panics if `bytes` is too short, so check the length first.
pub(crate) fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(&bytes[at..at + N]);
    array
}

pub(crate) fn put(bytes: &mut [u8], at: usize, field: &[u8]) {
    bytes[at..at + field.len()].copy_from_slice(field);
}

/// Length of the preamble: magic, version, and a checksum of these two. It is the same in all
/// versions of a format, so that a file of another version is not reported as damaged.
const PREAMBLE_BYTES: usize = 16;

pub(crate) fn put_preamble(bytes: &mut [u8], magic: &[u8; 8], version: u32) {
    put(bytes, 0, magic);
    put(bytes, 8, &version.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..12]);
    put(bytes, 12, &checksum.to_le_bytes());
}

/// Whether the bytes of `file` start with an intact preamble. Fails if the version is unsupported.
pub(crate) fn has_preamble(
    file: &str,
    bytes: &[u8],
    magic: &[u8; 8],
    supported: u32,
) -> Result<bool, OpenError> {
    let is_intact = bytes.len() >= PREAMBLE_BYTES
        && bytes[..8] == magic[..]
        && crc32c::crc32c(&bytes[..12]) == u32_at(bytes, 12);
    match is_intact.then(|| u32_at(bytes, 8)) {
        Some(found) if found != supported => {
            Err(OpenError::UnsupportedVersion { file: file.to_owned(), found, supported })
        }
        _ => Ok(is_intact),
    }
}
