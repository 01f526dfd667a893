//! A child process that runs this program, and cannot outlive this process. Its standard input is a
//! pipe from this process, and it stops when the pipe is closed. The kernel closes the pipe even if
//! this process is killed.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{ChildStdin, Command};

use crate::process::current_exe_command;

/// How long a child may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A child process, which may have exited. It is killed on drop.
#[derive(Debug)]
pub(super) struct Child {
    pub(super) name: String,
    pub(super) pid: Pid,
    pub(super) process: tokio::process::Child,
    /// Kept apart from `process`, because waiting for the process would close the pipe.
    pub(super) stdin: ChildStdin,
}

impl Child {
    pub(super) fn start(
        name: &str,
        configure: impl FnOnce(&mut Command) -> &mut Command,
    ) -> io::Result<Self> {
        let mut command = Command::from(current_exe_command()?);
        // The child gets its own process group, so that Ctrl-C does not reach it. This process
        // stops it instead.
        command.stdin(Stdio::piped()).process_group(0).kill_on_drop(true);
        let mut process = configure(&mut command).spawn()?;
        let pid = pid_of(&process).expect("a new child is not reaped");
        let stdin = process.stdin.take().expect("the input is a pipe");
        Ok(Self { name: name.to_owned(), pid, process, stdin })
    }

    /// Sends a signal, unless the child has been reaped.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(pid_of(&self.process).map_or(Ok(()), |pid| kill_process(pid, signal))?)
    }

    /// Sends SIGTERM, and kills the child if it has not ended after [`STOP_TIMEOUT`].
    pub(super) async fn stop(&mut self) -> io::Result<()> {
        // A suspended process acts on TERM only after CONT.
        self.signal(Signal::TERM)?;
        self.signal(Signal::CONT)?;
        match tokio::time::timeout(STOP_TIMEOUT, self.process.wait()).await {
            Ok(ended) => ended.map(drop),
            Err(_) => self.process.kill().await,
        }
    }
}

/// The child's pid. `None` after it has been reaped, because the pid may be reused.
pub(crate) fn pid_of(child: &tokio::process::Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.cast_signed())
}
