//! Splits the input of the targets, and generates values from it.

use std::iter;
use std::sync::LazyLock;

use arbitrary::{Arbitrary, Unstructured};
use regex::Regex;

/// Generates a value from bytes. Returns `None` if there are too few.
pub(crate) fn value<'a, T: Arbitrary<'a>>(bytes: &'a [u8]) -> Option<T> {
    T::arbitrary_take_rest(Unstructured::new(bytes)).ok()
}

/// Splits bytes into pieces. Each piece has its length in front, as two bytes in little endian. The
/// last piece can be cut short.
pub(crate) fn pieces(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let (len, rest) = bytes.split_first_chunk::<2>()?;
        let len = usize::from(u16::from_le_bytes(*len)).min(rest.len());
        let (piece, rest) = rest.split_at(len);
        bytes = rest;
        Some(piece)
    })
}

/// Whether a text follows the rule for names, holders and keys, with this minimum and maximum
/// length.
pub(crate) fn is_text(text: &str, least: usize, most: usize) -> bool {
    /// The Unicode properties of control and invisible characters. A visible space is allowed.
    static HIDDEN: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"[\p{Cc}\p{DI}\p{White_Space}\x{FFF9}-\x{FFFB}--\x20]").expect("a pattern")
    });
    text.len() >= least && text.len() <= most && !HIDDEN.is_match(text)
}

pub(crate) fn is_request_id(raw: &[u8]) -> bool {
    raw.len() == 16 && raw != [0; 16]
}
