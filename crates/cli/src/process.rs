//! This process and its children: logging, the runtime, helper processes and exit statuses.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus};

use leasehold_host::{LogConfig, StartLogError};
use leasehold_types::shell_word;
use tokio::runtime::{Builder, Runtime};

use crate::exit::{COMMAND_NOT_FOUND, COMMAND_NOT_RUNNABLE, Exit, Failure};
use crate::os;
use crate::output::say;

/// Sets up logging. `filter`, the value of `--log`, replaces the filter in `config`.
pub(crate) fn start_log(filter: Option<&str>, mut config: LogConfig) -> Result<(), Failure> {
    if let Some(filter) = filter {
        filter.clone_into(&mut config.filter);
    }
    leasehold_host::start_log(&config).map_err(|error| match error {
        // The malformed filter comes from `--log`, because the filter in the config was checked
        // when the config was read.
        StartLogError::Filter(bad) => Failure::usage(format!("--log: {bad}")),
        error => Failure::from_error(error),
    })
}

/// Creates a runtime. With one thread, everything runs on the calling thread.
pub(crate) fn runtime(threads: usize) -> io::Result<Runtime> {
    let mut builder = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.worker_threads(threads).enable_all().build()
}

/// Runs this program again, for the helper processes of `lock`, `dev`, `demo` and `bench`.
pub(crate) fn current_exe_command() -> io::Result<Command> {
    let mut command = Command::new(os::own_path()?);
    command.arg0(std::env::args_os().next().unwrap_or_else(|| "leasehold".into()));
    Ok(command)
}

/// The status of an ended process as a shell reports it: its exit code, or 128 + N after signal N.
pub(crate) fn shell_status(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Prints why a program cannot be started, and returns the matching shell status: 126 or 127.
pub(crate) fn report_spawn_error(program: &OsStr, error: &io::Error) -> Exit {
    let is_shell_code =
        |text: &&str| text.contains([' ', '\t', '\n', ';', '&', '|', '<', '>', '$']);
    let script = program.to_str().filter(is_shell_code).filter(|it| !Path::new(it).exists());
    let hint = script.map_or_else(String::new, |script| {
        format!(
            "; no shell reads the command, so for shell syntax use `sh -c {}`",
            shell_word(script)
        )
    });
    say(&format!("leasehold: cannot run {}: {error}{hint}", program.display()));
    Exit::Command(match error.kind() {
        io::ErrorKind::NotFound => COMMAND_NOT_FOUND,
        _ => COMMAND_NOT_RUNNABLE,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_follow_the_shell_convention() {
        let (killed, exited) = (ExitStatus::from_raw(9), ExitStatus::from_raw(7 << 8));
        assert_eq!([killed, exited].map(shell_status), [137, 7]);
    }
}
