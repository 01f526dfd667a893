//! A child process that a test starts, pauses and kills.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use crate::os::process_state;

const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);
const TAIL_LINES: usize = 15;

/// A named process with a log. It can be started repeatedly, and is killed when this value is
/// dropped.
#[derive(Debug)]
pub struct Process {
    /// The name used in messages and for the log file.
    pub name: String,
    /// The log file. Restarts append to it.
    pub log_file: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    child: Option<Child>,
    is_paused: bool,
}

impl Process {
    /// A process that is not started yet, with its log in `logs`.
    pub fn new(name: &str, logs: &Path) -> Self {
        let log_file = logs.join(format!("{name}.log"));
        Self { name: name.to_owned(), log_file, state: Mutex::default() }
    }

    /// Starts the command. Its output goes to the log, unless `stderr` redirects it.
    ///
    /// # Panics
    /// If the process is up.
    pub fn spawn(&self, command: &mut Command, stderr: Option<Stdio>) -> io::Result<()> {
        assert!(!self.is_up(), "{} is already running", self.name);
        let log = File::options().create(true).append(true).open(&self.log_file)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(stderr.unwrap_or(log.into()));
        *self.state.lock() = State { child: Some(command.spawn()?), is_paused: false };
        Ok(())
    }

    /// The process id, if the process is up.
    pub fn pid(&self) -> Option<Pid> {
        self.state.lock().child.as_ref().map(Pid::from_child)
    }

    /// Whether the process was started and has not been reaped yet.
    pub fn is_up(&self) -> bool {
        self.pid().is_some()
    }

    /// Returns the exit status if the process has exited without [`Self::kill`]. The status is
    /// returned only once.
    pub fn ended(&self) -> io::Result<Option<ExitStatus>> {
        let mut state = self.state.lock();
        let status = state.child.as_mut().map(Child::try_wait).transpose()?.flatten();
        if status.is_some() {
            *state = State::default();
        }
        Ok(status)
    }

    /// Sends SIGKILL and reaps the process. Returns false if it had already exited.
    pub fn kill(&self) -> io::Result<bool> {
        let Some(mut child) = std::mem::take(&mut *self.state.lock()).child else {
            return Ok(false);
        };
        child.kill()?;
        Ok(child.wait()?.signal() == Some(Signal::KILL.as_raw()))
    }

    /// Sends a signal if the process is up.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // This cannot fail, because the process is a child that was not reaped yet.
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends SIGSTOP and waits until the process has stopped. Returns false if it has exited.
    pub fn pause(&self) -> bool {
        let is_paused = self.pid().is_some_and(pause);
        self.state.lock().is_paused = is_paused;
        is_paused
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.state.lock().is_paused = false;
        self.signal(Signal::CONT);
    }

    /// Whether [`Self::pause`] has stopped the process.
    pub fn is_paused(&self) -> bool {
        self.state.lock().is_paused
    }

    /// Whether the process is stopped, by [`Self::pause`] or by itself.
    pub fn is_stopped(&self) -> bool {
        self.pid().and_then(process_state) == Some('T')
    }

    /// The whole log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log_file).unwrap_or_default()).into_owned()
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.trim_end().lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails only if the process has already exited.
        let _ = self.kill();
    }
}

/// Sends SIGSTOP to a process and waits until it has stopped. Returns false if it has exited.
pub fn pause(pid: Pid) -> bool {
    let deadline = Instant::now() + PAUSE_TIMEOUT;
    let is_sent = kill_process(pid, Signal::STOP).is_ok();
    while is_sent && Instant::now() < deadline {
        match process_state(pid) {
            Some('T' | 't') => return true,
            None | Some('Z' | 'X') => break,
            Some(_) => std::thread::sleep(Duration::from_millis(1)),
        }
    }
    false
}
