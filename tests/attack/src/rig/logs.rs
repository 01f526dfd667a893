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

/// Where a daemon writes its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stderr {
    /// To a file, as usual.
    File,
    /// To a small disk. [`Logs::break_log`] fills the disk.
    FullDisk,
    /// To a pipe. [`Logs::break_log`] closes the reading end.
    ClosedPipe,
    /// To a pipe that is never read. [`Logs::break_log`] fills the pipe.
    UnreadPipe,
}

/// The logs of all daemons of a cluster.
#[derive(Debug)]
pub(super) struct Logs {
    stderr: Stderr,
    state: Mutex<State>,
}

/// Both fields go by the names of the daemons.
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

    /// Opens the stderr for a start of this process. A log that was broken is broken again.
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
                // Opens the pipe a second time, because the daemon's own end must still block.
                let path = format!("/proc/self/fd/{}", state.readers[&process.name].as_raw_fd());
                let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
                fill(File::options().write(true).custom_flags(nonblocking).open(path)?);
            }
        }
        Ok(())
    }
}
