//! Logs that cannot be written.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, PipeReader};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Stdio;

use leasehold_testkit::{Process, fill};
use parking_lot::Mutex;
use rustix::fs::OFlags;

/// The log destination of a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stderr {
    /// Logs to an ordinary file.
    File,
    /// Logs to a small disk. [`Logs::break_log`] fills the disk.
    FullDisk,
    /// Logs to a pipe. [`Logs::break_log`] closes the reading end.
    ClosedPipe,
    /// Logs to a pipe that is never read. [`Logs::break_log`] fills the pipe.
    UnreadPipe,
}

/// The logs of all daemons of a cluster.
#[derive(Debug)]
pub(super) struct Logs {
    stderr: Stderr,
    state: Mutex<State>,
}

/// Both fields are keyed by daemon name.
#[derive(Debug, Default)]
struct State {
    broken: HashSet<String>,
    /// The reading ends of pipes. Nothing reads from them.
    readers: HashMap<String, PipeReader>,
}

impl Logs {
    pub(super) fn new(stderr: Stderr) -> Self {
        Self { stderr, state: Mutex::default() }
    }

    /// Opens the stderr for a start of this process. An unwritable log stays unwritable after a
    /// restart.
    pub(super) fn open(&self, process: &Process) -> io::Result<Stdio> {
        let mut state = self.state.lock();
        let stderr = match self.stderr {
            Stderr::File | Stderr::FullDisk => {
                File::options().create(true).append(true).open(&process.log_file)?.into()
            }
            Stderr::ClosedPipe | Stderr::UnreadPipe => {
                let (reader, writer) = io::pipe()?;
                state.readers.insert(process.name.clone(), reader);
                writer.into()
            }
        };
        if state.broken.contains(&process.name) {
            drop(state);
            self.break_log(process)?;
        }
        Ok(stderr)
    }

    pub(super) fn break_log(&self, process: &Process) -> io::Result<()> {
        let mut state = self.state.lock();
        state.broken.insert(process.name.clone());
        match self.stderr {
            Stderr::File => {}
            Stderr::FullDisk => fill(File::options().append(true).open(&process.log_file)?),
            Stderr::ClosedPipe => drop(state.readers.remove(&process.name)),
            Stderr::UnreadPipe => {
                // Opens the pipe a second time, because the daemon's own descriptor must stay in
                // blocking mode.
                let path = format!("/proc/self/fd/{}", state.readers[&process.name].as_raw_fd());
                let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
                fill(File::options().write(true).custom_flags(nonblocking).open(path)?);
            }
        }
        Ok(())
    }
}
