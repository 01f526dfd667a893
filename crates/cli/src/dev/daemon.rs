//! Runs a daemon as a child process that cannot outlive this one. The daemon's standard input is a
//! pipe from this process, and the daemon stops when the pipe is closed. The kernel closes the pipe
//! even if this process is killed.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, ChildStdin, Command};

use super::layout::{config_file, log_file};
use crate::process::own_program;

/// How long a daemon may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A daemon that was started. It may have ended since.
#[derive(Debug)]
pub(crate) struct Daemon {
    name: String,
    pid: Pid,
    child: Child,
    /// The pipe to the daemon's standard input. The daemon stops when this field is dropped.
    _lifeline: Option<ChildStdin>,
}

impl Daemon {
    /// Starts `leasehold VERB` with the config `NAME.toml` in `folder`. Its output goes to
    /// `NAME.log` there.
    pub(crate) fn start(folder: &Path, verb: &str, name: &str) -> io::Result<Self> {
        let log = OpenOptions::new().create(true).append(true).open(log_file(folder, name))?;
        let mut child = Command::from(own_program()?)
            .arg(verb)
            .arg("--config")
            .arg(config_file(folder, name))
            .arg("--stop-with-stdin")
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            // The daemon gets its own process group, so that Ctrl-C does not reach it. This process
            // stops it instead.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let pid = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::other("the child has no valid process id"))?;
        let _lifeline = child.stdin.take();
        Ok(Self { name: name.to_owned(), pid, child, _lifeline })
    }

    /// The name of the daemon: `store`, or for example `node-1`.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn pid(&self) -> Pid {
        self.pid
    }

    /// Waits until the daemon has ended. Cancel safe.
    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// The exit status if the daemon has ended. Does not wait.
    pub(crate) fn has_ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Sends SIGKILL, and waits until the daemon has ended.
    pub(crate) async fn kill(&mut self) -> io::Result<()> {
        self.child.kill().await
    }

    /// Sends SIGTERM, and kills the daemon if it has not ended after [`STOP_TIMEOUT`].
    pub(crate) async fn stop(&mut self) -> io::Result<()> {
        if self.child.try_wait()?.is_some() {
            return Ok(());
        }
        // The child is not reaped yet, so no other process has its id. A suspended process acts on
        // TERM only after CONT.
        kill_process(self.pid, Signal::TERM)?;
        kill_process(self.pid, Signal::CONT)?;
        match tokio::time::timeout(STOP_TIMEOUT, self.child.wait()).await {
            Ok(ended) => ended.map(drop),
            Err(_) => self.child.kill().await,
        }
    }
}
