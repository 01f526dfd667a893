//! Exit codes are part of the interface: scripts branch on them, so they never change meaning.
//!
//! [`HELP`] lists them.
//! 69 to 78 are taken from BSD's `sysexits.h`.

use std::fmt;
use std::process::ExitCode;

use leasehold_client::Error;
pub(crate) use leasehold_types::exit_code::*;
use leasehold_types::{AccessRefusal, BadField, Fault, Refusal, StoreRefusal, with_causes};

/// The code for a command that has reached `--max-run`. `timeout` uses the same one.
pub(crate) const TIMED_OUT: u8 = 124;
/// The shell's code for a command that was found but cannot be run.
pub(crate) const COMMAND_NOT_RUNNABLE: u8 = 126;
/// The shell's code for a command that was not found.
pub(crate) const COMMAND_NOT_FOUND: u8 = 127;

/// The table of exit codes for `--help`.
pub(crate) const HELP: &str = "\
Exit codes:
  0    done
  CMD  lock, once, elect, dev: the command's own status; 128 + N if signal N ended it; 126 or 127
       if it cannot run
  1    any other failure
  2    wrong usage: an unknown flag, or a value that is not allowed
  69   no answer from a majority, or the outcome is unknown: the request may have taken effect;
       or a restored cluster grants nothing yet
  71   the cluster's limit of claims is reached: release some, or wait until some end
  73   the store refused the token as stale: nothing was written
  75   not acquired in time
  76   the lease is lost: stop acting under its token
  77   not authenticated, or permission denied
  78   bad config: the message names the key
  124  lock, once, elect: the command was stopped after --max-run";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Done,
    /// The exit status of the command that `lock` or `dev` ran.
    Command(u8),
}

impl Exit {
    /// The exit status for a command that signal `number` has ended: 128 + `number`, as in a shell.
    pub(crate) fn signalled(number: i32) -> Self {
        Self::Command(128_u8.saturating_add(u8::try_from(number).unwrap_or(127)))
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        match exit {
            Exit::Done => Self::SUCCESS,
            Exit::Command(status) => Self::from(status),
        }
    }
}

/// The exit code and the error message of a subcommand that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    /// The reason as in gRPC errors, such as `STALE_TOKEN`.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// Whether a request failed with an unknown outcome.
    pub(crate) may_have_applied: bool,
    /// Whether the user expects this failure, so that only the exit code reports it.
    pub(crate) is_silent: bool,
}

impl Failure {
    pub(crate) fn new(code: u8, reason: &'static str, message: impl fmt::Display) -> Self {
        let message = message.to_string();
        Self { code, reason, message, may_have_applied: false, is_silent: false }
    }

    /// A failure with exit code 1.
    pub(crate) fn other(message: impl fmt::Display) -> Self {
        Self::new(OTHER, "FAILED", message)
    }

    /// A failure with exit code 1. Its message has all causes of `error`.
    pub(crate) fn from_error(error: impl std::error::Error) -> Self {
        Self::other(with_causes(&error))
    }

    /// Converts a file error to a failure with exit code 1. The message includes the path.
    pub(crate) fn at<E: fmt::Display>(path: &std::path::Path) -> impl FnOnce(E) -> Self {
        move |error| Self::other(format!("{}: {error}", path.display()))
    }

    /// A failure with exit code 2.
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(USAGE, "USAGE", message)
    }

    /// A failure with exit code 78.
    pub(crate) fn config(message: impl fmt::Display) -> Self {
        Self::new(CONFIG, "BAD_CONFIG", message)
    }

    /// A failure with exit code 76.
    pub(crate) fn lease_lost(message: impl fmt::Display) -> Self {
        Self::new(LEASE_LOST, "LEASE_LOST", message)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::from_error(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let may_have_applied = error.may_have_applied();
        Self { may_have_applied, ..Self::new(error.exit_code(), error.reason(), error) }
    }
}

impl From<leasehold_admin::Error> for Failure {
    fn from(error: leasehold_admin::Error) -> Self {
        let (reason, code) = error.reason_and_exit_code();
        match error {
            leasehold_admin::Error::Request(error) => error.into(),
            _ => Self::new(code, reason, error),
        }
    }
}

macro_rules! from_problems {
    ($($kind:ty),*) => {
        $(impl From<$kind> for Failure {
            fn from(kind: $kind) -> Self {
                Error::from(kind).into()
            }
        })*
    };
}

from_problems!(AccessRefusal, BadField, Refusal, StoreRefusal, Fault);

/// Appends `advice` to the message, if the error has this exit code.
pub(crate) fn with_advice(error: impl Into<Failure>, code: u8, advice: &str) -> Failure {
    let mut failure = error.into();
    if failure.code == code {
        failure.message += advice;
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_servers_refusal_may_have_taken_effect_unless_it_denies_this() {
        for (metadata, expected) in [(Some(("applied", "no")), false), (None, true)] {
            let refusal = leasehold_api::Failure {
                code: tonic::Code::FailedPrecondition,
                reason: "NOVA".into(),
                message: String::new(),
                metadata: metadata
                    .map(|(key, value)| (key.into(), value.into()))
                    .into_iter()
                    .collect(),
                retry_after: None,
            };
            assert_eq!(
                Failure::from(Error::from(refusal.into_status())).may_have_applied,
                expected
            );
        }
    }
}
