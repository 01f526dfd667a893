//! Output. Results go to stdout: as plain text, or as one JSON object per line.
//! Messages for people go to stderr.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

pub(crate) use leasehold_admin::rfc3339;
use leasehold_host::flush_stderr;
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

impl<T: Show> Show for &T {
    fn text(&self) -> String {
        T::text(self)
    }
}

impl Format {
    pub(crate) fn show(self, shown: &impl Show) -> Result<(), Failure> {
        self.show_lines([shown])
    }

    /// Prints the results with a single write.
    pub(crate) fn show_lines(
        self,
        shown: impl IntoIterator<Item = impl Show>,
    ) -> Result<(), Failure> {
        let mut lines = Vec::new();
        for one in shown {
            let start = lines.len();
            match self {
                Self::Text | Self::Csv => lines.extend_from_slice(one.text().as_bytes()),
                Self::Json => {
                    serde_json::to_writer(&mut lines, &one).map_err(Failure::from_error)?
                }
            }
            lines.extend((lines.len() > start).then_some(b'\n'));
        }
        print_bytes(&lines)
    }

    /// Prints results whose text is tab-separated. On a terminal they form a table under `header`.
    /// A pipe gets only the lines, because scripts read them.
    pub(crate) fn show_table(
        self,
        header: &str,
        shown: impl IntoIterator<Item = impl Show>,
    ) -> Result<(), Failure> {
        if self != Self::Text || !io::stdout().is_terminal() {
            return self.show_lines(shown);
        }
        let texts: Vec<_> = shown.into_iter().map(|one| one.text()).collect();
        let rows = Vec::from_iter(texts.iter().flat_map(|text| text.lines()).map(quote_cells));
        let lines = || rows.iter().map(String::as_str);
        let columns = lines().map(|line| line.split('\t').count()).max().unwrap_or(usize::MAX);
        let header = header.split('\t').take(columns).collect::<Vec<_>>().join("\t");
        print_line(&align_columns([&*header].into_iter().chain(lines())))
    }

    pub(crate) fn print_error(self, failure: &Failure) {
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

/// Quotes each cell whose spaces could be mistaken for the gap between two columns.
fn quote_cells(row: &str) -> String {
    let cells = row.split('\t').map(|cell| match cell.contains("  ") || cell.trim() != cell {
        true => format!("{cell:?}"),
        false => cell.to_owned(),
    });
    Vec::from_iter(cells).join("\t")
}

/// Quotes a name unless it is one word, so that it cannot imitate the sentence around it.
pub(crate) fn as_one_word(name: &str) -> String {
    if name.is_empty() || name.contains([' ', '"']) { format!("{name:?}") } else { name.to_owned() }
}

/// Aligns tab-separated lines into columns.
pub(crate) fn align_columns(lines: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let (lines, mut widths) = (Vec::from_iter(lines), Vec::new());
    for (column, cell) in lines.iter().flat_map(|line| line.as_ref().split('\t').enumerate()) {
        widths.resize(widths.len().max(column + 1), 0);
        widths[column] = cell.chars().count().max(widths[column]);
    }
    let line = |line: &str| {
        let cells = line.split('\t').zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    lines.iter().map(|it| line(it.as_ref())).collect::<Vec<_>>().join("\n")
}

/// Prints a line on stdout and flushes it.
pub(crate) fn print_line(text: &str) -> Result<(), Failure> {
    print_bytes(format!("{text}\n").as_bytes())
}

/// Prints bytes unchanged on stdout, after all earlier messages, and flushes them.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    flush_stderr();
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| Failure {
        // The reader has seen enough, as in `| head`.
        is_silent: error.kind() == io::ErrorKind::BrokenPipe,
        ..Failure::new(crate::exit::OTHER, "OUTPUT_FAILED", format!("stdout: {error}"))
    })
}

/// Returns stdout for keys or data. If it is a regular file, only its owner keeps access, because a
/// shell creates files that everybody can read.
pub(crate) fn private_stdout() -> io::Result<File> {
    let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode();
    // Under `sudo -u`, the file belongs to another user. That must not prevent a backup.
    if metadata.is_file()
        && mode & 0o077 != 0
        && let Err(error) = file.set_permissions(Permissions::from_mode(mode & 0o700))
    {
        say(&format!(
            "leasehold: other users may read the output file, because its mode cannot be changed: \
             {error}; run `chmod 600` on it"
        ));
    }
    Ok(file)
}

/// Prints a line on stderr. Drops the line if the disk is full, or the pipe is closed or blocked.
pub(crate) use leasehold_host::say;

/// Whether a person reads stderr now.
pub(crate) fn is_interactive() -> bool {
    io::stderr().is_terminal()
}

/// Prints progress or a routine notice, but only on a terminal, because cron mails all output.
pub(crate) fn say_if_interactive(line: &str) {
    if is_interactive() {
        say(line);
    }
}

pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a duration for display, rounded down to milliseconds.
pub(crate) fn format_duration(duration: Duration) -> String {
    humantime::format_duration(Duration::from_millis(ms(duration))).to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_cell_cannot_imitate_several_columns() {
        assert_eq!(super::quote_cells("a b\tx  cn:root\t c"), "a b\t\"x  cn:root\"\t\" c\"");
    }

    #[test]
    fn columns_line_up_and_no_line_ends_in_spaces() {
        assert_eq!(super::align_columns(["a\tbb\tc", "aaa\tb\t"]), "a    bb  c\naaa  b");
    }
}
