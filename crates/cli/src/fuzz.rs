//! Entry points for `tests/search/fuzz/`: parse a command line without starting a process. Compiled only
//! with the `fuzz` feature.
#![allow(missing_docs, reason = "used only by tests/search/fuzz, which explains each")]

use std::ffi::OsString;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches};

use crate::commands::Cli;
use crate::common;
use crate::exit::USAGE;
use crate::token::parse_token;

/// A command line that was parsed.
#[derive(Debug)]
pub struct ParsedArgs {
    /// All parsed arguments, in debug format.
    pub all: String,
    pub endpoints: Vec<String>,
    pub timeout: Duration,
    /// Number of words at the end that form the command to run (`lock`, `dev`).
    pub command_words: usize,
}

/// A command line that is wrong or asks for help: the exit code, and the text that is printed.
#[derive(Debug)]
pub struct ParseError {
    pub code: i32,
    pub text: String,
}

pub fn parse(words: &[OsString]) -> Result<ParsedArgs, ParseError> {
    let parsed = Cli::command().try_get_matches_from(words).and_then(|matches| {
        let subcommand = matches.subcommand().map(|(_, it)| it);
        let command = subcommand.and_then(|it| it.try_get_raw("command").ok().flatten());
        Ok((Cli::from_arg_matches(&matches)?, command.map_or(0, Iterator::count)))
    });
    match parsed {
        Ok((cli, command_words)) => Ok(ParsedArgs {
            all: format!("{cli:?}"),
            endpoints: cli.common.endpoints,
            timeout: cli.common.timeout,
            command_words,
        }),
        Err(error) => Err(ParseError { code: error.exit_code(), text: error.to_string() }),
    }
}

pub fn duration(text: &str) -> Result<Duration, String> {
    common::duration(text)
}

/// Checks a token as the commands do. The error is the exit code.
pub fn token(value: u64) -> Result<u64, u8> {
    parse_token(&value.to_string()).map(|token| token.get()).map_err(|_| USAGE)
}

/// The exit code for a usage error.
pub const USAGE_CODE: u8 = USAGE;

/// The names of all commands.
pub fn commands() -> Vec<String> {
    let command = Cli::command();
    command.get_subcommands().map(|it| it.get_name().to_owned()).collect()
}
