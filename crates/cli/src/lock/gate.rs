//! The process that becomes the command. It waits until the watchdog sends it the command's
//! standard input, and then calls exec. So the command's process id is known before the command
//! runs.
//!
//! If the watchdog dies first, its socket closes, and the command does not start. On Linux, the
//! kernel also kills a running command when the watchdog dies.
//!
//! Under a CPU quota, the command gets the lowest priority. Otherwise its processes could use up
//! the quota in each period, and delay both the renewals and their own KILL.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{Pid, getpid, getppid, setpriority_process};

use super::protocol::{receive_descriptor, send_descriptor};
use crate::exit::{Exit, Failure};
use crate::os::{die_with_parent, has_cpu_quota};
use crate::output::say;
use crate::process::{current_exe_command, report_spawn_error};

/// The nice value of a command under a CPU quota.
const LOWEST_PRIORITY: i32 = 19;

#[derive(Debug, clap::Args)]
pub(crate) struct GateArgs {
    /// Process id of the watchdog. If another process is the parent now, the watchdog has died.
    #[arg(long)]
    parent: i32,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The watchdog's handle to the process that is waiting to exec the command. That process exits
/// when the handle is dropped.
#[derive(Debug)]
pub(super) struct Gate {
    socket: UnixStream,
    stdin: OwnedFd,
}

impl Gate {
    /// Starts the process in its own process group. The command will read from `stdin`, and write
    /// to the stdout and stderr of this process.
    pub(super) fn spawn(command: &[OsString], stdin: OwnedFd) -> io::Result<(Self, Pid)> {
        let (socket, theirs) = UnixStream::pair()?;
        let child = current_exe_command()?
            .args(["gate", "--parent", &getpid().to_string(), "--"])
            .args(command)
            .stdin(OwnedFd::from(theirs))
            .process_group(0)
            .spawn()?;
        Ok((Self { socket, stdin }, Pid::from_child(&child)))
    }

    /// Lets the command start.
    pub(super) fn open(self) -> io::Result<()> {
        send_descriptor(self.socket, self.stdin)
    }
}

pub(crate) fn run(args: &GateArgs) -> Result<Exit, Failure> {
    die_with_parent().map_err(|error| {
        Failure::other(format!("cannot set the command's parent-death signal: {error}"))
    })?;
    if Pid::as_raw(getppid()) != args.parent {
        return Err(Failure::other("the watchdog process has died"));
    }
    let stdin = receive_descriptor(io::stdin()).map_err(|error| {
        Failure::other(format!("the watchdog process did not start the command: {error}"))
    })?;
    if has_cpu_quota()
        && let Err(error) = setpriority_process(None, LOWEST_PRIORITY)
    {
        say(&format!(
            "leasehold: cannot lower the command's priority, so it can delay its own KILL by using \
             up the CPU quota: {error}"
        ));
    }
    let (program, arguments) = args.command.split_first().expect("clap requires one");
    Ok(report_spawn_error(program, &Command::new(program).args(arguments).stdin(stdin).exec()))
}
