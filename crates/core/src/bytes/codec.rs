//! The binary format. Logs and snapshots stay on disks for years, so their encoding is written out
//! field by field, and does not change when a type changes.
//!
//! A *document* is an encoded log entry, snapshot, or list of commands or outcomes. It starts with
//! two bytes: its kind and its [`DataVersion`]. Numbers are LEB128. Strings and lists start with
//! their length.
//!
//! Input may be hostile, so reading is strict. Each value has exactly one encoding, a length must
//! not exceed the remaining input, and trailing bytes are an error. There is no checksum here,
//! because the code that stores a document adds its own.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::version::DataVersion;

/// Why bytes are not a valid document.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends in the middle of a value.
    #[error("unexpected end of input in {what}")]
    Truncated {
        /// The value that was being read.
        what: &'static str,
    },
    /// There are bytes after the last value.
    #[error("{bytes} trailing bytes after the last value")]
    Trailing {
        /// The number of trailing bytes.
        bytes: usize,
    },
    /// The wrong kind of document, or a version that this binary does not support.
    #[error(
        "expected {expected}, found document {kind} in version {version}{}",
        hint(*expected, *kind, *version)
    )]
    OtherDocument {
        /// The document that was expected.
        expected: Document,
        /// The kind found.
        kind: u8,
        /// The version found.
        version: u8,
    },
    /// A value that its field does not allow.
    #[error("invalid {what}: {got}")]
    BadValue {
        /// The value that was being read.
        what: &'static str,
        /// The value found.
        got: String,
    },
    /// A snapshot whose state breaks an invariant.
    #[error("the snapshot breaks the invariant \"{name}\"")]
    BrokenInvariant {
        /// The invariant's name.
        name: &'static str,
    },
}

fn hint(expected: Document, kind: u8, version: u8) -> &'static str {
    match kind == expected as u8 && version > DataVersion::NEWEST.number() {
        true => ", which only a newer version of leasehold reads",
        false => "",
    }
}

/// The kinds of documents. The numbers are part of the format: append, never renumber.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Document {
    /// A log entry.
    Batch = 1,
    /// Commands that a node forwards to the leader.
    Commands = 2,
    /// Outcomes that the leader returns for forwarded commands.
    Outcomes = 3,
    /// The whole state.
    Snapshot = 4,
}

impl core::fmt::Display for Document {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let name = match self {
            Self::Batch => "a batch",
            Self::Commands => "commands",
            Self::Outcomes => "outcomes",
            Self::Snapshot => "a snapshot",
        };
        write!(f, "{name} (document {} in version {})", *self as u8, DataVersion::NEWEST)
    }
}

pub(crate) struct Writer {
    bytes: Vec<u8>,
    /// The version in which the document is written.
    pub(crate) version: DataVersion,
}

impl Writer {
    pub(crate) fn new(document: Document, version: DataVersion) -> Self {
        Self::after(Vec::new(), document, version)
    }

    /// Starts a document at the end of `bytes`.
    pub(crate) fn after(mut bytes: Vec<u8>, document: Document, version: DataVersion) -> Self {
        bytes.extend([document as u8, version.number()]);
        Self { bytes, version }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.bytes
    }

    pub(crate) fn byte(&mut self, byte: u8) {
        self.bytes.push(byte);
    }

    pub(crate) fn flag(&mut self, flag: bool) {
        self.byte(u8::from(flag));
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    #[inline(always)]
    pub(crate) fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.bytes.push(number as u8);
    }

    #[inline(always)]
    pub(crate) fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.bytes(text.as_bytes());
    }

    pub(crate) fn list<T>(
        &mut self,
        items: impl ExactSizeIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        self.number(items.len() as u64);
        items.for_each(|item| write(self, item));
    }
}

/// Caps the preallocation for a list, because its encoded length is untrusted.
const RESERVED_ITEMS_MAX: usize = 256;

pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    /// The version in which the document was written.
    pub(crate) version: DataVersion,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(document: Document, bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Self { rest: bytes, version: DataVersion::NEWEST };
        let (kind, version) = (reader.byte("the document's kind")?, reader.byte("the version")?);
        reader.version = DataVersion::shared_with(version.into());
        match (kind, version) == (document as u8, reader.version.number()) {
            true => Ok(reader),
            false => Err(DecodeError::OtherDocument { expected: document, kind, version }),
        }
    }

    pub(crate) fn finish(self) -> Result<(), DecodeError> {
        match self.rest.len() {
            0 => Ok(()),
            bytes => Err(DecodeError::Trailing { bytes }),
        }
    }

    pub(crate) fn byte(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        Ok(self.bytes(what, 1)?[0])
    }

    pub(crate) fn bytes(
        &mut self,
        what: &'static str,
        length: usize,
    ) -> Result<&'a [u8], DecodeError> {
        let (bytes, rest) =
            self.rest.split_at_checked(length).ok_or(DecodeError::Truncated { what })?;
        self.rest = rest;
        Ok(bytes)
    }

    pub(crate) fn flag(&mut self, what: &'static str) -> Result<bool, DecodeError> {
        match self.byte(what)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(bad(what, other)),
        }
    }

    #[inline(always)]
    pub(crate) fn number(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        // Most numbers are lengths or counts, and have one byte.
        if let [byte @ ..0x80, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok((*byte).into());
        }
        self.long_number(what)
    }

    fn long_number(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte(what)?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits || (byte == 0 && shift > 0) {
                return Err(bad(what, "not the shortest encoding of a 64-bit number"));
            }
            number |= bits << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(bad(what, "longer than a 64-bit number"))
    }

    #[inline(always)]
    pub(crate) fn text(&mut self, what: &'static str) -> Result<&'a str, DecodeError> {
        let length = self.length(what, 1)?;
        let bytes = self.bytes(what, length)?;
        core::str::from_utf8(bytes).map_err(|_| bad(what, "not UTF-8"))
    }

    pub(crate) fn list<T>(
        &mut self,
        what: &'static str,
        item_bytes: usize,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let length = self.length(what, item_bytes)?;
        let mut items = Vec::with_capacity(length.min(RESERVED_ITEMS_MAX));
        for _ in 0..length {
            items.push(read(self)?);
        }
        Ok(items)
    }

    /// Reads the number of items in a list. Fails if the remaining bytes are too few for that many
    /// items.
    pub(crate) fn length(
        &mut self,
        what: &'static str,
        item_bytes: usize,
    ) -> Result<usize, DecodeError> {
        let length = self.number(what)?;
        let most = self.rest.len() / item_bytes;
        usize::try_from(length)
            .ok()
            .filter(|length| *length <= most)
            .ok_or(DecodeError::Truncated { what })
    }
}

pub(crate) fn bad(what: &'static str, got: impl core::fmt::Display) -> DecodeError {
    DecodeError::BadValue { what, got: format!("{got}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(bytes: &[u8]) -> Result<u64, DecodeError> {
        let mut reader = Reader { rest: bytes, version: DataVersion::NEWEST };
        let number = reader.number("n")?;
        reader.finish().map(|()| number)
    }

    #[test]
    fn overlong_varints_are_refused() {
        for overlong in [&[0x80, 0][..], &[0xff, 0x80, 0], &[0xff; 10], &[0x80; 11]] {
            assert!(matches!(read(overlong), Err(DecodeError::BadValue { .. })), "{overlong:?}");
        }
        let mut largest = [0xff; 10];
        largest[9] = 1;
        assert_eq!(read(&largest), Ok(u64::MAX));
    }

    #[test]
    fn a_length_prefix_larger_than_the_remaining_input_is_refused() {
        let mut reader =
            Reader { rest: &[0xff, 0xff, 0xff, 0xff, 0x0f, 1, 2, 3], version: DataVersion::NEWEST };
        assert_eq!(reader.length("list", 1), Err(DecodeError::Truncated { what: "list" }));
        let three_of_two_bytes = &[3, 1, 2, 3, 4, 5];
        let mut reader = Reader { rest: three_of_two_bytes, version: DataVersion::NEWEST };
        assert_eq!(reader.length("list", 2), Err(DecodeError::Truncated { what: "list" }));
    }

    proptest! {
        #[test]
        fn numbers_survive_a_round_trip(number: u64, shift in 0_u32..64) {
            let mut writer = Writer { bytes: Vec::new(), version: DataVersion::NEWEST };
            writer.number(number >> shift);
            prop_assert_eq!(read(&writer.finish()), Ok(number >> shift));
        }

        #[test]
        fn a_decoded_number_encodes_to_the_same_bytes(bytes: Vec<u8>) {
            if let Ok(number) = read(&bytes) {
                let mut writer = Writer { bytes: Vec::new(), version: DataVersion::NEWEST };
                writer.number(number);
                prop_assert_eq!(writer.finish(), bytes);
            }
        }
    }
}
