//! Formats an error together with its causes.

use alloc::string::{String, ToString};
use core::error::Error;

/// An error and its causes in one line: `outer: cause: cause of that`.
///
/// Errors of this workspace report their cause either as `source` or in their own text, never in
/// both. So no part appears twice.
pub fn with_causes(error: &dyn Error) -> String {
    let mut line = error.to_string().trim_end().to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        // Some libraries print the source of an error as its own text.
        let text = [": ", error.to_string().trim_end()].concat();
        if !line.ends_with(&text) {
            line.push_str(&text);
        }
        cause = error.source();
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the log cannot be written")]
    struct Outer(#[source] Inner);

    #[derive(Debug, thiserror::Error)]
    #[error("no space\n")]
    struct Inner;

    #[test]
    fn causes_are_printed_after_the_error() {
        assert_eq!(with_causes(&Outer(Inner)), "the log cannot be written: no space");
    }

    #[test]
    fn a_cause_that_its_error_quotes_is_printed_once() {
        #[derive(Debug, thiserror::Error)]
        #[error("no connection: no space")]
        struct Quoting(#[source] Inner);
        assert_eq!(with_causes(&Quoting(Inner)), "no connection: no space");
    }
}
