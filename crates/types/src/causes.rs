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
        line.push_str(": ");
        line.push_str(error.to_string().trim_end());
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
}
