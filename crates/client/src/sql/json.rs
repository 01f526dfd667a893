//! The two pieces of JSON that the SQL fence and the test kit need, so that the client needs no JSON
//! library.

use std::fmt::{self, Write};
use std::str::Chars;

/// Displays a text as a JSON string.
pub(crate) struct Quoted<'a>(pub(crate) &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        self.0.chars().try_for_each(|character| match character {
            '"' | '\\' => write!(f, "\\{character}"),
            ..' ' => write!(f, "\\u{:04x}", u32::from(character)),
            _ => f.write_char(character),
        })?;
        f.write_char('"')
    }
}

/// Parses an array of strings as PostgreSQL writes it, which is without surrogate pairs.
pub(crate) fn parse_strings(json: &str) -> Option<Vec<String>> {
    let mut rest = json.trim().strip_prefix('[')?.strip_suffix(']')?.trim();
    let mut strings = Vec::new();
    while !rest.is_empty() {
        if !strings.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start();
        }
        let mut characters = rest.strip_prefix('"')?.chars();
        strings.push(take_string(&mut characters)?);
        rest = characters.as_str().trim_start();
    }
    Some(strings)
}

/// Consumes a string up to its closing quote.
fn take_string(characters: &mut Chars<'_>) -> Option<String> {
    let mut string = String::new();
    loop {
        string.push(match characters.next()? {
            '"' => return Some(string),
            '\\' => take_escape(characters)?,
            other => other,
        });
    }
}

fn take_escape(characters: &mut Chars<'_>) -> Option<char> {
    match characters.next()? {
        literal @ ('"' | '\\' | '/') => Some(literal),
        'b' => Some('\u{8}'),
        'f' => Some('\u{c}'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'u' => {
            let append = |code, _| Some(code * 16 + characters.next()?.to_digit(16)?);
            char::from_u32((0..4).try_fold(0, append)?)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = r#"([\x00-\x20"\\/,\[\]u]|\PC){0,8}"#;

    proptest! {
        #[test]
        fn a_json_library_reads_each_quoted_text_back(text in TEXT) {
            let read = serde_json::from_str::<String>(&Quoted(&text).to_string());
            prop_assert_eq!(read.expect("JSON"), text);
        }

        #[test]
        fn each_array_of_a_json_library_is_parsed(texts in prop::collection::vec(TEXT, 0..4)) {
            for json in [serde_json::to_string(&texts), serde_json::to_string_pretty(&texts)] {
                prop_assert_eq!(parse_strings(&json.expect("JSON")), Some(texts.clone()));
            }
        }
    }

    #[test]
    fn other_text_is_no_array_of_strings() {
        for text in ["", "null", "[1]", r#"["a]"#, r#"["a",]"#, r#"["a" "b"]"#, r#"["\u12"]"#] {
            assert_eq!(parse_strings(text), None, "{text}");
        }
    }
}
