//! Reads a [`History`] from text.

use std::io::{self, BufRead};

use super::record::{ClaimState, Outcome, Record};
use super::{History, Line};

/// An error from parsing a history. No checks run after it, because a partial history is
/// unreliable.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The file cannot be opened.
    #[error("cannot be opened: {0}")]
    Open(#[source] io::Error),
    /// The file cannot be read.
    #[error("line {line}: cannot be read: {source}")]
    Read {
        /// The line number, from 1.
        line: usize,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The line is not a JSON object of a known kind with exactly its fields.
    #[error("line {line}: {source}")]
    Malformed {
        /// The line number, from 1.
        line: usize,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The fields of a line contradict each other.
    #[error("line {line}: {problem}")]
    Contradiction {
        /// The line number, from 1.
        line: usize,
        /// Names the conflicting fields and the rule that they violate.
        problem: &'static str,
    },
}

impl History {
    /// Reads one JSON object from each line. Ignores empty lines.
    ///
    /// # Errors
    /// [`HistoryError`] with the number of the first line that violates `tests/support/history/README.md`.
    pub fn read(text: impl BufRead) -> Result<Self, HistoryError> {
        let mut lines = Vec::new();
        for (line, text) in (1..).zip(text.lines()) {
            let text = text.map_err(|source| HistoryError::Read { line, source })?;
            if text.trim().is_empty() {
                continue;
            }
            let record = serde_json::from_str(&text)
                .map_err(|source| HistoryError::Malformed { line, source })?;
            if let Some(problem) = contradiction(&record) {
                return Err(HistoryError::Contradiction { line, problem });
            }
            lines.push(Line { number: line, record });
        }
        Ok(Self { lines })
    }
}

/// Validates the fields of a line against each other. A response that precedes its call is left to
/// the checks, which report it as a violation.
fn contradiction(record: &Record) -> Option<&'static str> {
    match record {
        Record::Acquire(call) => invalid_claim(&call.outcome),
        Record::Renew(call) if call.token.is_none() && call.request_id.is_none() => {
            Some("renew needs token or request_id")
        }
        Record::Renew(call) => invalid_claim(&call.outcome),
        Record::Event(event) => {
            use super::record::EventKind::{Granted, NoteSet, Queued, Revoked};
            match (event.event, event.token) {
                (Granted, None) => Some("a granted event needs token"),
                (NoteSet, Some(_)) => Some("a note_set event has no token"),
                (Revoked, Some(_)) => Some("a revoked event has no token"),
                (Queued, Some(_)) => Some("a queued event has no token"),
                _ => None,
            }
        }
        Record::Belief(belief) if belief.until_ns < belief.from_ns => {
            Some("until_ns must not be smaller than from_ns")
        }
        Record::Watched(watched) if watched.through_revision < watched.after_revision => {
            Some("through_revision must not be smaller than after_revision")
        }
        _ => None,
    }
    .or_else(|| missing_response(record))
}

fn invalid_claim(outcome: &Outcome<ClaimState>) -> Option<&'static str> {
    let standing = outcome.ok()?;
    let one_of_both = standing.token.is_some() != standing.place.is_some();
    (!one_of_both).then_some("an ok claim has either token (held) or place (waiting)")
}

fn missing_response(record: &Record) -> Option<&'static str> {
    use super::record::OutcomeKind;
    let answered = matches!(record.outcome_kind()?, OutcomeKind::Ok | OutcomeKind::Refused);
    let without_time = record.span()?.answered_ns == u64::MAX;
    (answered && without_time).then_some("an ok or refused call needs answered_ns")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(text: &str) -> String {
        History::read(text.as_bytes()).expect_err("malformed").to_string()
    }

    const GOOD: &str = concat!(
        r#"{"kind":"release","client":"c","resource":"r","token":7,"invoked_ns":1,"#,
        r#""answered_ns":2,"outcome":{"ok":{"was_held":true}}}"#
    );

    #[test]
    fn empty_lines_are_skipped() {
        let history = History::read(format!("\n{GOOD}\n\n{GOOD}\n").as_bytes()).expect("good");
        let numbers: Vec<usize> = history.lines.iter().map(|line| line.number).collect();
        assert_eq!(numbers, [2, 4]);
    }

    #[test]
    fn an_unknown_field_is_reported_with_its_line() {
        let text = format!("{GOOD}\n{}", GOOD.replace("\"token\"", "\"tokn\""));
        let parse_error = parse_error(&text);
        assert!(parse_error.starts_with("line 2: unknown field `tokn`"), "{parse_error}");
    }

    #[test]
    fn token_zero_is_rejected() {
        let parse_error = parse_error(&GOOD.replace(":7", ":0"));
        assert!(parse_error.contains("expected a nonzero u64"), "{parse_error}");
    }

    #[test]
    fn the_error_for_an_unknown_kind_lists_the_valid_kinds() {
        let parse_error = parse_error(&GOOD.replace("release", "lock"));
        assert!(parse_error.contains("unknown variant `lock`"), "{parse_error}");
        assert!(parse_error.contains("`acquire`"), "{parse_error}");
    }

    #[test]
    fn a_response_without_a_timestamp_is_rejected() {
        let parse_error = parse_error(&GOOD.replace("\"answered_ns\":2,", ""));
        assert_eq!(parse_error, "line 1: an ok or refused call needs answered_ns");
    }

    #[test]
    fn a_claim_that_is_neither_held_nor_waiting_is_rejected() {
        let text = concat!(
            r#"{"kind":"acquire","client":"c","request_id":"q","resource":"r","#,
            r#""invoked_ns":1,"answered_ns":2,"outcome":{"ok":{"revision":3}}}"#
        );
        assert!(parse_error(text).starts_with("line 1: an ok claim has either token"));
    }
}
