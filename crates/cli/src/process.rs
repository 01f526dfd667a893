//! This process and its children: the log, the runtime, helper processes and exit statuses.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use leasehold_host::{LogConfig, StartLogError};
use tokio::runtime::{Builder, Runtime};

use crate::exit::{COMMAND_NOT_FOUND, COMMAND_NOT_RUNNABLE, Exit, Failure};
use crate::output::say;

/// Starts the log. `filter`, the value of `--log`, replaces the filter in `config`.
pub(crate) fn start_log(filter: Option<&str>, mut config: LogConfig) -> Result<(), Failure> {
    if let Some(filter) = filter {
        filter.clone_into(&mut config.filter);
    }
    leasehold_host::start_log(&config).map_err(|error| match error {
        // The malformed filter comes from `--log`, because the filter in the config was checked
        // when the config was read.
        StartLogError::Filter(bad) => Failure::usage(format!("--log: {bad}")),
        error => Failure::because(error),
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
///
/// An upgrade may replace or delete the file of this program while it runs. On Linux, a helper
/// therefore starts from `/proc/self/exe`, which is always the running program. So both processes
/// have the same version. Other systems start the file that is now at the program's path.
pub(crate) fn own_program() -> io::Result<Command> {
    let mut command = match cfg!(target_os = "linux") {
        true => Command::new("/proc/self/exe"),
        false => Command::new(std::env::current_exe()?),
    };
    command.arg0(std::env::args_os().next().unwrap_or_else(|| "leasehold".into()));
    Ok(command)
}

/// Gives a helper process the name `leasehold`, because Linux names it after its file: `exe`.
pub(crate) fn restore_name() {
    #[cfg(target_os = "linux")]
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe")
        && let Err(error) = rustix::thread::set_name(c"leasehold")
    {
        say(&format!("leasehold: cannot set the name of this process: {error}"));
    }
}

/// On Linux, asks for SIGKILL at the death of the parent. The request stays in force after an exec.
pub(crate) fn die_with_parent() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(())
}

/// The status of an ended process as a shell reports it: its exit code, or 128 + N after signal N.
pub(crate) fn shell_status(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Prints why a program cannot be started, and returns the status that a shell has for that.
pub(crate) fn cannot_run(program: &OsStr, error: &io::Error) -> Exit {
    say(&format!("leasehold: cannot run {}: {error}", program.display()));
    Exit::Command(match error.kind() {
        io::ErrorKind::NotFound => COMMAND_NOT_FOUND,
        _ => COMMAND_NOT_RUNNABLE,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_reported_as_a_shell_reports_it() {
        let (killed, exited) = (ExitStatus::from_raw(9), ExitStatus::from_raw(7 << 8));
        assert_eq!([killed, exited].map(shell_status), [137, 7]);
    }
}
