//! Writes the message and the fields of a line in the text format.
//!
//! Clients choose names and reasons, and errors quote them. This formatter quotes every value that
//! could imitate another field or line, so a call site may log any text in any way.

use std::fmt::{self, Debug};

use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{FormatFields, Writer};

/// Formats fields as `name=value`, separated by spaces.
pub(super) struct QuotedFields;

impl<'writer> FormatFields<'writer> for QuotedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut line = Line { writer, separator: "", result: Ok(()) };
        fields.record(&mut line);
        line.result
    }
}

struct Line<'writer> {
    writer: Writer<'writer>,
    separator: &'static str,
    result: fmt::Result,
}

impl Line<'_> {
    fn write(&mut self, field: &Field, text: &str, is_string: bool) {
        let name = field.name();
        // The bridge from the `log` crate passes the source location in these fields.
        if name.starts_with("log.") {
            return;
        }
        let (out, separator) = (&mut self.writer, std::mem::replace(&mut self.separator, " "));
        self.result = self.result.and_then(|()| match name {
            "message" if is_prose(text) => write!(out, "{separator}{text}"),
            "message" => write!(out, "{separator}{text:?}"),
            _ if is_word(text) && !is_string => write!(out, "{separator}{name}={text}"),
            _ => write!(out, "{separator}{name}={text:?}"),
        });
    }
}

impl Visit for Line<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.write(field, value, true);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.write(field, &format!("{value:?}"), false);
    }
}

/// Whether the text has no `=`, no line break and no invisible character.
fn is_prose(text: &str) -> bool {
    text.chars().all(|it| it != '=' && (it.is_ascii_graphic() || it.escape_debug().len() == 1))
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && is_prose(text) && !text.contains([' ', '"', '\\'])
}

#[cfg(test)]
mod tests {
    use std::io::{Read, pipe};
    use std::sync::Arc;

    use super::*;

    fn logged(log: impl FnOnce()) -> String {
        let ((mut reader, writer), mut text) = (pipe().unwrap(), String::new());
        let lines = tracing_subscriber::fmt().with_ansi(false).without_time().with_level(false);
        let lines = lines.with_target(false).fmt_fields(QuotedFields).with_writer(Arc::new(writer));
        tracing::subscriber::with_default(lines.finish(), log);
        reader.read_to_string(&mut text).unwrap();
        text.trim().to_owned()
    }

    #[test]
    fn a_value_cannot_imitate_another_field_or_line() {
        for (name, written) in [
            ("jobs/zürich#1", "jobs/zürich#1"),
            ("", r#""""#),
            ("a b", r#""a b""#),
            ("token=1", r#""token=1""#),
            (r#""a""#, r#""\"a\"""#),
            ("a\\", r#""a\\""#),
            ("a\r\nINFO", r#""a\r\nINFO""#),
            ("\u{1b}[2K\u{202e}\u{2028}\u{a0}", r#""\u{1b}[2K\u{202e}\u{2028}\u{a0}""#),
        ] {
            let line = logged(|| tracing::info!(resource = %name, token = 7, "refused"));
            assert_eq!(line, format!("refused resource={written} token=7"));
            let line = logged(|| tracing::info!(resource = name));
            assert_eq!(line, format!("resource={name:?}"));
        }
    }

    #[test]
    fn a_message_is_quoted_only_if_it_could_imitate_a_field_or_line() {
        for (message, written) in [
            (r#"run `x 'a'\''b'` for "ü""#, r#"run `x 'a'\''b'` for "ü""#),
            ("lost a token=1", r#""lost a token=1""#),
            ("lost a\nINFO", r#""lost a\nINFO""#),
        ] {
            let line = logged(|| tracing::info!(token = 7, "{message}"));
            assert_eq!(line, format!("{written} token=7"));
        }
    }
}
