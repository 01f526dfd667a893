//! Output. Results go to stdout: as plain text without decoration, or as one JSON object per line.
//! Messages for people go to stderr.

use std::io::{self, Write};
use std::time::Duration;

use serde::Serialize;

use crate::exit::Failure;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Plain text
    Text,
    /// One JSON object per line
    Json,
    /// Comma-separated values with a header line (only bench)
    Csv,
}

/// A result that can be printed as text or as JSON. `Serialize` defines the JSON form. Its field
/// names never change, because scripts use them.
pub(crate) trait Show: Serialize {
    /// The text form, without a newline at the end. If it is empty, nothing is printed.
    fn text(&self) -> String;
}

impl Format {
    pub(crate) fn show(self, shown: &impl Show) -> Result<(), Failure> {
        let text = match self {
            Self::Text | Self::Csv => shown.text(),
            Self::Json => serde_json::to_string(shown).map_err(Failure::because)?,
        };
        if text.is_empty() { Ok(()) } else { print_line(&text) }
    }

    pub(crate) fn complain(self, failure: &Failure) {
        let line = match self {
            Self::Text | Self::Csv => format!("leasehold: {failure}"),
            Self::Json => serde_json::json!({
                "error": failure.message,
                "reason": failure.reason,
                "exit": failure.code,
            })
            .to_string(),
        };
        say(&line);
    }
}

/// Prints a line on stdout and flushes it.
pub(crate) fn print_line(text: &str) -> Result<(), Failure> {
    print_bytes(format!("{text}\n").as_bytes())
}

/// Prints bytes unchanged on stdout and flushes them.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| Failure::new(crate::exit::OTHER, "OUTPUT", format!("stdout: {error}")))
}

/// Prints a line on stderr. Drops the line if the disk is full, the pipe closed or its reader
/// stopped.
pub(crate) use leasehold_host::say;

pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a duration for people, rounded down to milliseconds.
pub(crate) fn human(duration: Duration) -> String {
    humantime::format_duration(Duration::from_millis(ms(duration))).to_string()
}
