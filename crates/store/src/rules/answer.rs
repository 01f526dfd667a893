//! The stored answer to the last write of each resource, so that a retry of this write gets the
//! same answer.
//!
//! A refusal that depends on the data (a version mismatch, a value that would grow too long) is
//! stored too. Otherwise a retry could succeed after the data has changed, although the client has
//! already received the refusal.
//!
//! Encoding: one byte for the kind of answer, then numbers in little-endian order, then a text. The
//! number of a kind never changes, because it is stored on disks.

use leasehold_types::StoreRefusal;

/// The stored answer to the write that set the resource's mark, the highest (token, sequence) seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredAnswer {
    /// No answer is stored: the mark was set by a read, or by a write without a sequence.
    Nothing,
    Written {
        /// The store's revision after the write.
        revision: u64,
    },
    /// The write was refused, but it raised the mark.
    Refused(DataRefusal),
}

/// A refusal that depends on the stored data. The write still raises the mark, because its token is
/// valid.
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
                Self::ValueTooLarge { key, bytes, limit }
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
        match self {
            Self::Nothing => vec![NOTHING],
            Self::Written { revision } => encode(WRITTEN, &[*revision], ""),
            Self::Refused(DataRefusal::VersionMismatch {
                mutation,
                key,
                expected_version,
                actual_version,
            }) => encode(VERSION_MISMATCH, &[*mutation, *expected_version, *actual_version], key),
            Self::Refused(DataRefusal::ValueTooLarge { key, bytes, limit }) => {
                encode(VALUE_TOO_LARGE, &[*bytes, *limit], key)
            }
        }
    }

    /// Decodes the bytes of [`Self::to_bytes`]. `None` if they are damaged.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&kind, rest) = bytes.split_first()?;
        match kind {
            NOTHING => rest.is_empty().then_some(Self::Nothing),
            WRITTEN => {
                let ([revision], rest) = numbers(rest)?;
                rest.is_empty().then_some(Self::Written { revision })
            }
            VERSION_MISMATCH => {
                let ([mutation, expected_version, actual_version], rest) = numbers(rest)?;
                let key = text(rest)?;
                let refusal = DataRefusal::VersionMismatch {
                    mutation,
                    key,
                    expected_version,
                    actual_version,
                };
                Some(Self::Refused(refusal))
            }
            VALUE_TOO_LARGE => {
                let ([bytes, limit], rest) = numbers(rest)?;
                Some(Self::Refused(DataRefusal::ValueTooLarge { key: text(rest)?, bytes, limit }))
            }
            _ => None,
        }
    }
}

fn encode(kind: u8, numbers: &[u64], text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + 8 * numbers.len() + text.len());
    bytes.push(kind);
    for number in numbers {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(text.as_bytes());
    bytes
}

fn numbers<const N: usize>(mut bytes: &[u8]) -> Option<([u64; N], &[u8])> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        let (head, rest) = bytes.split_first_chunk::<8>()?;
        *number = u64::from_le_bytes(*head);
        bytes = rest;
    }
    Some((numbers, bytes))
}

fn text(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok()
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
            (StoredAnswer::Written { revision: 258 }, vec![1, 2, 1, 0, 0, 0, 0, 0, 0]),
            (StoredAnswer::Refused(mismatch), vec![
                2, 2, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, b'k',
            ]),
            (StoredAnswer::Refused(large), vec![
                3, 9, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, b'k', b'e', b'y',
            ]),
        ]
    }

    #[test]
    fn the_bytes_of_format_1_stay_what_they_are() {
        for (answer, bytes) in golden() {
            assert_eq!(answer.to_bytes(), bytes, "{answer:?}");
            assert_eq!(StoredAnswer::from_bytes(&bytes), Some(answer));
        }
    }

    #[test]
    fn bytes_that_no_answer_makes_are_refused() {
        assert_eq!(StoredAnswer::from_bytes(&[]), None);
        for kind in VALUE_TOO_LARGE + 1..=u8::MAX {
            assert_eq!(StoredAnswer::from_bytes(&[kind]), None, "{kind}");
        }
        for (answer, bytes) in golden() {
            let cut = &bytes[..bytes.len() - 1];
            assert_ne!(StoredAnswer::from_bytes(cut), Some(answer), "cut short");
        }
        assert_eq!(StoredAnswer::from_bytes(&[NOTHING, 0]), None, "too long");
        let mut not_utf8 = encode(VALUE_TOO_LARGE, &[1, 2], "");
        not_utf8.push(0xff);
        assert_eq!(StoredAnswer::from_bytes(&not_utf8), None);
    }
}
