//! Parses the durations that people type in flags, settings and config files.

use std::time::Duration;

use humantime::DurationError;

/// Parses a duration such as `30s`, `1m 30s`, `1.5h` or `250ms`. Only `0` needs no unit.
///
/// # Errors
/// A message with the cause and the allowed forms. It does not quote the text, because a misplaced
/// value can be a secret.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let cause = match humantime::parse_duration(text.trim()) {
        // humantime reads `30M` as 30 months.
        _ if text.contains(|it: char| it.is_ascii_uppercase()) => {
            "units are in lower case, and minutes are m or min"
        }
        // humantime reads `1 30m` as 130 minutes.
        _ if has_space_in_number(text) => "a number has a space in it, or lacks its unit",
        Ok(duration) => return Ok(duration),
        Err(_) if text.contains(',') => "a comma is not allowed, and a fraction needs a point",
        Err(DurationError::UnknownUnit { unit, .. }) if unit.is_empty() => {
            "each number needs a unit"
        }
        Err(DurationError::UnknownUnit { .. }) => "the unit is not one of ms, s, m, h and d",
        Err(DurationError::NumberOverflow) => "the number is too large or too precise",
        Err(DurationError::Empty) => "the value is empty",
        Err(_) => "the value is not a number without a sign, followed by a unit",
    };
    Err(format!("{cause}; use a duration such as 30s, 250ms or 1m30s"))
}

fn has_space_in_number(text: &str) -> bool {
    let is_numeric = |it: char| it.is_ascii_digit() || it == '.';
    let mut neighbours = text.split_whitespace().zip(text.split_whitespace().skip(1));
    neighbours.any(|(left, right)| left.ends_with(is_numeric) && right.starts_with(is_numeric))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_may_have_fractions_several_units_and_surrounding_white_space() {
        for (text, ms) in [
            ("30m", 1_800_000),
            ("30 min", 1_800_000),
            ("1.5h", 5_400_000),
            ("1m30s", 90_000),
            ("1m 30s", 90_000),
            (" 250ms\r\n", 250),
            ("0\r", 0),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text:?}");
        }
    }

    #[test]
    fn an_ambiguous_duration_is_refused_with_its_cause() {
        for (text, cause) in [
            ("30M", "m or min"),
            ("1h30M", "m or min"),
            ("1.5 M", "m or min"),
            ("30 S", "lower case"),
            ("PT30M", "lower case"),
            ("1 30m", "a space"),
            ("1. 5s", "a space"),
            ("1,5s", "a comma"),
            ("30", "needs a unit"),
            ("1m30", "needs a unit"),
            ("3mo", "the unit"),
            ("1:30", "followed by a unit"),
            ("-1s", "without a sign"),
            ("99999999999999999999s", "too large"),
            (" ", "empty"),
        ] {
            let message = parse_duration(text).expect_err(text);
            assert!(message.contains(cause), "{text:?}: {message}");
        }
    }
}
