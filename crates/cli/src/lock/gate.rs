//! The process that becomes the command. It suspends itself with SIGSTOP, and calls exec when it is
//! resumed. So the command's process id is known before the command runs.
//!
//! If the watchdog dies, the kernel ends this process. On Linux, this process asks for SIGKILL at
//! the death of its parent, and the request stays in force after the exec. On other systems, the
//! kernel ends only a process that is still suspended: POSIX requires a SIGHUP for a stopped
//! process group that has lost its parent.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, getppid, kill_process, waitid};

use crate::exit::{Exit, Failure};
use crate::process::{cannot_run, die_with_parent, own_program};

#[derive(Debug, clap::Args)]
pub(crate) struct GateArgs {
    /// Process id of the watchdog. If another process is the parent now, the watchdog has died.
    #[arg(long)]
    parent: i32,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Starts the gate in its own process group, and waits until it has suspended itself. The command
/// will read from `stdin`, and write to the stdout and stderr of this process.
pub(crate) fn spawn(command: &[OsString], stdin: Stdio) -> io::Result<Pid> {
    let child = own_program()?
        .args(["gate", "--parent", &getpid().to_string(), "--"])
        .args(command)
        .stdin(stdin)
        .process_group(0)
        .spawn()?;
    let leader = Pid::from_child(&child);
    let events = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    match waitid(WaitId::Pid(leader), events)? {
        Some(status) if status.stopped() => {
            // Consume the stop event, which the wait above has only peeked at (NOWAIT).
            waitid(WaitId::Pid(leader), WaitIdOptions::STOPPED | WaitIdOptions::NOHANG)?;
            Ok(leader)
        }
        _ => Err(io::Error::other("the process ended before the command could start")),
    }
}

pub(crate) fn run(args: &GateArgs) -> Result<Exit, Failure> {
    die_with_parent().map_err(|error| {
        Failure::other(format!(
            "cannot arrange that the command is killed when its watchdog dies: {error}"
        ))
    })?;
    if getppid().map(|pid| pid.as_raw_nonzero().get()) != Some(args.parent) {
        return Err(Failure::other("the watchdog process has died"));
    }
    kill_process(getpid(), Signal::STOP)
        .map_err(|error| Failure::other(format!("cannot suspend this process: {error}")))?;
    let (program, arguments) = args.command.split_first().expect("clap requires one");
    Ok(cannot_run(program, &Command::new(program).args(arguments).exec()))
}
