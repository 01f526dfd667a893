//! Validation of text that people read: names, holders, keys.

use alloc::format;
use core::ops::RangeInclusive;

use crate::bad_field::BadField;

/// Checks that a text has an allowed length, and that it has no control or invisible characters.
///
/// Because of this check, two names that look the same are the same name, and a name cannot change
/// how a terminal shows the text around it. `allowed` describes the allowed text in the error.
pub fn check_text(
    field: &'static str,
    text: &str,
    bytes: RangeInclusive<usize>,
    allowed: &'static str,
) -> Result<(), BadField> {
    if !bytes.contains(&text.len()) {
        return Err(BadField::new(field, format!("{} bytes", text.len()), allowed));
    }
    // Fast path: nearly every name is printable ASCII.
    if is_printable_ascii(text) {
        return Ok(());
    }
    let hidden = text.char_indices().find_map(|(at, c)| Some((at, c, unprintable_category(c)?)));
    hidden.map_or(Ok(()), |(at, c, kind)| {
        let got = format!("{kind} character U+{:04X} at byte {at}", u32::from(c));
        Err(BadField::new(field, got, allowed))
    })
}

/// Removes white space and byte order marks from both ends of a setting, because editors and env
/// files add them. Never use it for the name of a resource.
#[must_use]
pub fn trim_input(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{FEFF}')
}

const ONES: u64 = 0x0101_0101_0101_0101;

/// Whether `test` sets the high bit of any byte. `test` receives 8-byte words, which may overlap or
/// be padded with letters.
fn any_byte(text: &str, test: impl Fn(u64) -> u64) -> bool {
    let bytes = text.as_bytes();
    let last = match bytes.last_chunk() {
        Some(last) => u64::from_ne_bytes(*last),
        None => {
            bytes.iter().fold(ONES * u64::from(b'a'), |word, byte| word << 8 | u64::from(*byte))
        }
    };
    let finds = |word| test(word) & (ONES << 7) != 0;
    finds(last) || bytes.as_chunks().0.iter().any(|word| finds(u64::from_ne_bytes(*word)))
}

/// The subtraction finds bytes below the space, and the addition finds DEL.
fn is_printable_ascii(text: &str) -> bool {
    !any_byte(text, |word| word | word.wrapping_sub(ONES * 0x20) | word.wrapping_add(ONES))
}

/// Whether the text contains this byte. Optimized for short strings.
pub(crate) fn has_byte(text: &str, byte: u8) -> bool {
    any_byte(text, |word| {
        let zero_if_equal = word ^ (ONES * u64::from(byte));
        zero_if_equal.wrapping_sub(ONES) & !zero_if_equal
    })
}

/// `control` or `invisible` for a character that a reader cannot see, otherwise `None`.
fn unprintable_category(c: char) -> Option<&'static str> {
    match c {
        _ if c.is_control() => Some("control"),
        // Other space characters look like an ordinary space.
        _ if c.is_whitespace() && c != ' ' => Some("invisible"),
        // Line and paragraph separators, and Unicode's Default_Ignorable_Code_Point: characters of
        // zero width, changes of direction, variation selectors, fillers.
        '\u{AD}'
        | '\u{34F}'
        | '\u{61C}'
        | '\u{115F}'..='\u{1160}'
        | '\u{17B4}'..='\u{17B5}'
        | '\u{180B}'..='\u{180F}'
        | '\u{200B}'..='\u{200F}'
        | '\u{2028}'..='\u{202E}'
        | '\u{2060}'..='\u{206F}'
        | '\u{3164}'
        | '\u{FE00}'..='\u{FE0F}'
        | '\u{FEFF}'
        | '\u{FFA0}'
        | '\u{FFF0}'..='\u{FFFB}'
        | '\u{1BCA0}'..='\u{1BCA3}'
        | '\u{1D173}'..='\u{1D17A}'
        | '\u{E0000}'..='\u{E0FFF}' => Some("invisible"),
        _ => None,
    }
}

/// Reads exactly `N` bytes from hexadecimal digits.
#[must_use]
pub fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    if text.len() != 2 * N || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).ok()?;
    }
    Some(bytes)
}

/// Implements `Display` and `Debug` by delegating to `as_str`.
macro_rules! show_as_text {
    ($($name:ident),*) => {$(
        impl core::fmt::Display for $name {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl core::fmt::Debug for $name {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                write!(f, "{:?}", self.as_str())
            }
        }
    )*};
}

pub(crate) use show_as_text;

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    fn error_of(text: &str) -> Option<alloc::string::String> {
        check_text("name", text, 1..=20, "visible").err().map(|bad| bad.to_string())
    }

    #[test]
    fn printable_non_ascii_text_is_allowed() {
        for text in ["jobs/nightly", "заказы/7", "日次/集計", "أعمال", "naïve 🦀"]
        {
            assert_eq!(error_of(text), None, "{text}");
        }
    }

    #[test]
    fn ascii_fast_paths_are_correct_for_every_character_and_position() {
        for (before, after) in (0..10).flat_map(|before| (0..10).map(move |after| (before, after)))
        {
            for c in '\0'..='\u{100}' {
                let text = format!("{}{c}{}", " ".repeat(before), "~".repeat(after));
                assert_eq!(is_printable_ascii(&text), matches!(c, ' '..='~'), "{text:?}");
                assert_eq!(has_byte(&text, b'#'), c == '#', "{text:?}");
            }
        }
    }

    #[test]
    fn invisible_and_control_characters_are_refused() {
        for hidden in
            ["\u{202E}", "\u{200B}", "\u{A0}", "\u{2066}", "\u{FEFF}", "\u{2028}", "\u{AD}"]
        {
            let error_of = error_of(&format!("jobs{hidden}/x")).expect("it cannot be seen");
            assert!(error_of.contains("invisible character U+"), "{error_of}");
        }
        assert_eq!(
            error_of("a\u{1b}[31m").as_deref(),
            Some("name: got control character U+001B at byte 1, expected visible")
        );
    }
}
