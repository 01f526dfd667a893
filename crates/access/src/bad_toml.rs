//! Reads TOML files that can contain secrets. Errors from the `toml` crate are redacted, because
//! they quote the input.

use serde::de::DeserializeOwned;

/// A TOML error: bad syntax, a wrong key or a wrong type. The error includes the position and the
/// key, but never a value.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadToml(String);

/// Parses a TOML file.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, BadToml> {
    toml::from_str(text).map_err(|error| {
        let message = redact_value(error.message());
        let Some(before) = error.span().and_then(|span| text.get(..span.start)) else {
            return BadToml(message);
        };
        let start = before.rsplit('\n').next().unwrap_or_default();
        let (line, column) = (before.split('\n').count(), start.chars().count() + 1);
        let key = start.split_once('=').map(|(key, _)| key.trim()).filter(|key| is_name(key));
        let key = key.map(|key| format!(", in `{key}`")).unwrap_or_default();
        BadToml(format!("line {line}, column {column}{key}: {message}"))
    })
}

/// Deserializes a table that was not parsed from a file, so errors have no line numbers.
pub fn from_table<T: DeserializeOwned>(table: toml::Table) -> Result<T, BadToml> {
    table.try_into().map_err(|error: toml::de::Error| BadToml(redact_value(error.message())))
}

/// Removes the quoted value from a serde error message, such as
/// `invalid type: string "x", expected a table`. Keeps misspelt keys, and replaces Rust type names
/// with plain descriptions.
fn redact_value(message: &str) -> String {
    let (got, expected) = message.split_at(message.rfind(", expected ").unwrap_or(message.len()));
    let expected = match expected.trim_start_matches(", expected ") {
        "usize" | "u64" => ", expected a whole number, 0 or more",
        "a boolean" => ", expected true or false",
        "a duration" => ", expected a duration with its unit, such as 250ms",
        "a sequence" => ", expected a list",
        _ => expected,
    };
    let Some((kind, value)) = got.split_once(['`', '"']) else { return format!("{got}{expected}") };
    let names_it = kind.ends_with("field ") || kind.ends_with("variant ");
    match names_it && is_name(value.trim_end_matches('`')) {
        true => message.to_owned(),
        false => format!("{}{expected}", kind.trim_end()),
    }
}

/// Whether `text` looks like the name of a setting, and not like a URL or a random key.
fn is_name(text: &str) -> bool {
    text.len() < 32
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'.'))
}
