//! Builds the command lines that messages suggest. An operator pastes them into a shell, and
//! clients choose the names in them.

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// The line `leasehold COMMAND OPERANDS OPTIONS`, for a POSIX shell. Only the operands are quoted.
/// If one looks like an option, they all move behind the options and a `--`.
#[doc(hidden)]
pub fn command_line(command: &str, operands: &[impl AsRef<str>], options: &str) -> String {
    let operands = || operands.iter().map(AsRef::as_ref);
    let words = Vec::from_iter(operands().map(shell_word)).join(" ");
    let parts = match operands().any(|it| it.starts_with('-') && it != "-") {
        true => ["leasehold", command, options, "--", &words],
        false => ["leasehold", command, &words, options, ""],
    };
    Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(" ")
}

/// Quotes a text, unless a POSIX shell already reads it as one literal word.
#[doc(hidden)]
pub fn shell_word(text: &str) -> Cow<'_, str> {
    let is_literal = |it: char| it.is_ascii_alphanumeric() || "/_-.:".contains(it);
    match !text.is_empty() && text.chars().all(is_literal) {
        true => text.into(),
        false => format!("'{}'", text.replace('\'', r"'\''")).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operands_are_quoted_and_never_read_as_options() {
        for (operands, line) in [
            (&["jobs/a"][..], "leasehold x jobs/a --token 7"),
            (&["-", "[::1]:7100"], "leasehold x - '[::1]:7100' --token 7"),
            (&["it's $(id)", ""], r"leasehold x 'it'\''s $(id)' '' --token 7"),
            (&["a", "--help"], "leasehold x --token 7 -- a --help"),
        ] {
            assert_eq!(command_line("x", operands, "--token 7"), line);
        }
        assert_eq!(command_line("get", &["-a b"], ""), "leasehold get -- '-a b'");
    }
}
