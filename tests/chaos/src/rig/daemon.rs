//! A process of the run: a node, a store or a client.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::Outcome;

/// A named process that can be started repeatedly. It is killed when this is dropped.
#[derive(Debug)]
pub(crate) struct Daemon {
    name: String,
    log: PathBuf,
    child: Option<Child>,
    stopped: bool,
}

impl Daemon {
    /// Does not start the process yet.
    pub(crate) fn new(name: &str, directory: &Path) -> Self {
        let log = directory.join(format!("{name}.log"));
        Self { name: name.to_owned(), log, child: None, stopped: false }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Starts the process with this command. Its output is appended to its log.
    pub(crate) fn start(&mut self, mut command: Command) -> Outcome<()> {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        let said = log.try_clone()?;
        let child = command.stdin(Stdio::null()).stdout(said).stderr(log).spawn()?;
        self.child = Some(child);
        self.stopped = false;
        Ok(())
    }

    pub(crate) fn pid(&self) -> Option<Pid> {
        self.child.as_ref().map(Pid::from_child)
    }

    /// Whether the process was started and its end was not noticed yet.
    pub(crate) fn is_up(&self) -> bool {
        self.child.is_some()
    }

    /// Whether this run has stopped the process with [`Self::stop`].
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// The exit status, if the process ended without [`Self::kill`]. After that the process counts as down.
    pub(crate) fn ended_by_itself(&mut self) -> Outcome<Option<ExitStatus>> {
        let Some(child) = &mut self.child else { return Ok(None) };
        let status = child.try_wait()?;
        if status.is_some() {
            self.child = None;
        }
        Ok(status)
    }

    /// Sends SIGKILL and waits for the end. Returns false if the process had ended before.
    pub(crate) fn kill(&mut self) -> Outcome<bool> {
        let Some(mut child) = self.child.take() else { return Ok(false) };
        self.stopped = false;
        child.kill()?;
        let status = child.wait()?;
        Ok(std::os::unix::process::ExitStatusExt::signal(&status) == Some(9))
    }

    /// Sends SIGSTOP and waits until the process is stopped. Returns false if it has ended.
    pub(crate) fn stop(&mut self) -> bool {
        let Some(pid) = self.pid() else { return false };
        if kill_process(pid, Signal::STOP).is_err() {
            return false;
        }
        let deadline = Instant::now() + Duration::from_secs(5);
        while Instant::now() < deadline {
            match state(pid) {
                Some('T' | 't') => {
                    self.stopped = true;
                    return true;
                }
                None | Some('Z' | 'X') => return false,
                Some(_) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
        false
    }

    /// Sends SIGCONT.
    pub(crate) fn go_on(&mut self) {
        self.stopped = false;
        self.signal(Signal::CONT);
    }

    /// Whether the process is stopped, by the run or by itself.
    pub(crate) fn lies_stopped(&self) -> bool {
        self.pid().and_then(state) == Some('T')
    }

    /// Sends a signal if the process runs.
    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // Fails if the process has ended by itself, which the next check reports.
            let _ = kill_process(pid, signal);
        }
    }

    /// The whole log.
    pub(crate) fn said(&self) -> String {
        std::fs::read(&self.log)
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .unwrap_or_default()
    }

    /// The last lines of the log.
    pub(crate) fn last_words(&self) -> String {
        let said = self.said();
        let lines: Vec<&str> = said.lines().collect();
        lines[lines.len().saturating_sub(12)..].join("\n")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// The state of a process, as the letter in `/proc`.
fn state(pid: Pid) -> Option<char> {
    let text = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    text.rsplit(')').next()?.trim_start().chars().next()
}
