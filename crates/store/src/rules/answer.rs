//! The stored response to the last write of each resource, so that a retry of this write gets the
//! same response.
//!
//! A refusal that depends on the data (a version mismatch, a value that would grow too long) is
//! stored too. Otherwise a retry could succeed after the data has changed, although the client has
//! already received the refusal.
//!
//! The response has the checksum of its write, so that the store never mistakes a different write
//! for a retry. Two writes can have the same token and sequence if the cluster was rolled back to a
//! snapshot.
//!
//! Encoding: one byte for the kind of response, then the checksum and other numbers in
//! little-endian order, then a text. The kind tags must never change, because they are persisted.

use bytes::Buf;
use leasehold_limits::table::{STORE_VALUE_BYTES, STORE_WRITTEN_BYTES};
use leasehold_types::{CheckedMutation, MutationKind, StoreRefusal};
use ring::digest::{Context, SHA256};

/// The stored response to the write that set the resource's high-water mark.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum StoredAnswer {
    /// No response is stored: the high-water mark was set by a read, or by a write without a
    /// sequence.
    #[default]
    Nothing,
    /// The write was applied, with this revision.
    Written { checksum: u64, revision: u64 },
    /// The write was refused. It still raised the high-water mark, because its token is valid.
    Refused { checksum: u64, refusal: DataRefusal },
}

/// The first 64 bits of the SHA-256 of the mutations of a write, with their expected versions.
///
/// A CRC is not enough, because equal-length values that end in their own CRC all collide. Many
/// file formats have such records.
pub(crate) fn checksum(mutations: &[CheckedMutation]) -> u64 {
    let mut hash = Context::new(&SHA256);
    for CheckedMutation { key, expected_version, kind } in mutations {
        let (kind, value) = match kind {
            MutationKind::Put(value) => (0, &value[..]),
            MutationKind::Append(value) => (1, &value[..]),
            MutationKind::Delete => (2, &[][..]),
        };
        let (is_expected, version) = expected_version.map_or((0, 0), |version| (1, version));
        let head = [kind, is_expected, version, key.len() as u64, value.len() as u64];
        let head = head.map(u64::to_le_bytes);
        [head.as_flattened(), key.as_bytes(), value].into_iter().for_each(|it| hash.update(it));
    }
    hash.finish().as_ref().get_u64_le()
}

/// A refusal that depends on the stored data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DataRefusal {
    VersionMismatch { mutation: u64, key: String, expected_version: u64, actual_version: u64 },
    ValueTooLarge { key: String, bytes: u64, limit: u64 },
}

impl From<DataRefusal> for StoreRefusal {
    fn from(refusal: DataRefusal) -> Self {
        match refusal {
            DataRefusal::VersionMismatch { mutation, key, expected_version, actual_version } => {
                Self::VersionMismatch { mutation, key, expected_version, actual_version }
            }
            DataRefusal::ValueTooLarge { key, bytes, limit } => {
                // Only the limit's value is stored. The value identifies the limit, because the two
                // possible limits have different, constant values.
                let is_of_one_value = limit == STORE_VALUE_BYTES.value as u64;
                let limit = if is_of_one_value { STORE_VALUE_BYTES } else { STORE_WRITTEN_BYTES };
                Self::ValueTooLarge { key, bytes, reached: limit.reached() }
            }
        }
    }
}

const NOTHING: u8 = 0;
const WRITTEN: u8 = 1;
const VERSION_MISMATCH: u8 = 2;
const VALUE_TOO_LARGE: u8 = 3;

impl StoredAnswer {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        use DataRefusal::{ValueTooLarge, VersionMismatch};
        match self {
            Self::Nothing => vec![NOTHING],
            Self::Written { checksum, revision } => encode(WRITTEN, *checksum, &[*revision], ""),
            Self::Refused { checksum, refusal } => match refusal {
                VersionMismatch { mutation, key, expected_version, actual_version } => {
                    let numbers = [*mutation, *expected_version, *actual_version];
                    encode(VERSION_MISMATCH, *checksum, &numbers, key)
                }
                ValueTooLarge { key, bytes, limit } => {
                    encode(VALUE_TOO_LARGE, *checksum, &[*bytes, *limit], key)
                }
            },
        }
    }

    /// Decodes the bytes of [`Self::to_bytes`]. `None` if they are damaged.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if bytes == [NOTHING] {
            return Some(Self::Nothing);
        }
        let (&kind, mut rest) = bytes.split_first()?;
        let checksum = rest.try_get_u64_le().ok()?;
        let number = |rest: &mut &[u8]| rest.try_get_u64_le().ok();
        let text = |rest: &mut &[u8]| String::from_utf8(std::mem::take(rest).to_vec()).ok();
        let refused = |refusal| Self::Refused { checksum, refusal };
        let answer = match kind {
            WRITTEN => Self::Written { checksum, revision: number(&mut rest)? },
            VERSION_MISMATCH => refused(DataRefusal::VersionMismatch {
                mutation: number(&mut rest)?,
                expected_version: number(&mut rest)?,
                actual_version: number(&mut rest)?,
                key: text(&mut rest)?,
            }),
            VALUE_TOO_LARGE => refused(DataRefusal::ValueTooLarge {
                bytes: number(&mut rest)?,
                limit: number(&mut rest)?,
                key: text(&mut rest)?,
            }),
            _ => return None,
        };
        rest.is_empty().then_some(answer)
    }
}

fn encode(kind: u8, checksum: u64, numbers: &[u64], text: &str) -> Vec<u8> {
    let numbers = numbers.iter().flat_map(|number| number.to_le_bytes());
    [kind].into_iter().chain(checksum.to_le_bytes()).chain(numbers).chain(text.bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[rustfmt::skip]
    fn golden() -> Vec<(StoredAnswer, Vec<u8>)> {
        let mismatch = DataRefusal::VersionMismatch {
            mutation: 2, key: "k".into(), expected_version: 7, actual_version: 0x0102,
        };
        let large = DataRefusal::ValueTooLarge { key: "key".into(), bytes: 9, limit: 8 };
        vec![
            (StoredAnswer::Nothing, vec![0]),
            (StoredAnswer::Written { checksum: 5, revision: 258 }, vec![
                1, 5, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0,
            ]),
            (StoredAnswer::Refused { checksum: 5, refusal: mismatch }, vec![
                2, 5, 0, 0, 0, 0, 0, 0, 0,
                2, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, b'k',
            ]),
            (StoredAnswer::Refused { checksum: 5, refusal: large }, vec![
                3, 5, 0, 0, 0, 0, 0, 0, 0,
                9, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, b'k', b'e', b'y',
            ]),
        ]
    }

    #[test]
    fn the_stored_encoding_is_stable() {
        for (answer, bytes) in golden() {
            assert_eq!(answer.to_bytes(), bytes, "{answer:?}");
            assert_eq!(StoredAnswer::from_bytes(&bytes), Some(answer));
        }
    }

    #[test]
    fn invalid_encodings_are_refused() {
        assert_eq!(StoredAnswer::from_bytes(&[]), None);
        for kind in VALUE_TOO_LARGE + 1..=u8::MAX {
            assert_eq!(StoredAnswer::from_bytes(&[kind]), None, "{kind}");
        }
        for (answer, bytes) in golden() {
            let cut = &bytes[..bytes.len() - 1];
            assert_ne!(StoredAnswer::from_bytes(cut), Some(answer), "cut short");
        }
        assert_eq!(StoredAnswer::from_bytes(&[NOTHING, 0]), None, "too long");
        let mut not_utf8 = encode(VALUE_TOO_LARGE, 0, &[1, 2], "");
        not_utf8.push(0xff);
        assert_eq!(StoredAnswer::from_bytes(&not_utf8), None);
    }
}
