//! Reads a backup from a file or from stdin.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use leasehold_admin::{Backup, ClusterBackup};
use leasehold_server::offline_backup;

use super::{CHUNK_BYTES, PAUSE_TIMEOUTS, report};
use crate::exit::Failure;
use crate::output::format_duration;

/// A reader for a backup. A read fails if the input has stalled.
pub(crate) struct Input {
    pieces: Receiver<io::Result<Vec<u8>>>,
    rest: VecDeque<u8>,
    pause_max: Duration,
}

impl Input {
    /// Opens the input, and waits for its first bytes.
    pub(crate) fn open(path: &Path, timeout: Duration) -> Result<Self, Failure> {
        // Opening /dev/stdin fails for a socket, and for the pipe of another user.
        let (name, file) = match path.to_str() {
            Some("-" | "/dev/stdin") => {
                (Path::new("stdin"), io::stdin().as_fd().try_clone_to_owned().map(File::from))
            }
            _ => (path, File::open(path)),
        };
        let bad = |why: &str| Failure::usage(format!("{} {why}", name.display()));
        let unreadable = |error: io::Error| bad(&format!("cannot be read: {error}"));
        let mut file = file.map_err(unreadable)?;
        if file.is_terminal() {
            return Err(bad("is a terminal; add `< FILE`, and run a container without -t"));
        }
        let (sender, pieces) = sync_channel(1);
        std::thread::Builder::new().spawn(move || {
            let mut piece = vec![0; CHUNK_BYTES];
            while let read @ (Ok(1..) | Err(_)) = file.read(&mut piece)
                && sender.send(read.map(|length| piece[..length].to_vec())).is_ok()
            {}
        })?;
        let mut input = Self { pieces, rest: VecDeque::new(), pause_max: timeout * PAUSE_TIMEOUTS };
        if input.fill().map_err(unreadable)?.is_empty() {
            return Err(bad("is empty; check the backup. A container gets stdin only with -i"));
        }
        Ok(input)
    }

    /// Returns the buffered bytes, reading more if needed. Empty at EOF.
    fn fill(&mut self) -> io::Result<&mut VecDeque<u8>> {
        if self.rest.is_empty() {
            match self.pieces.recv_timeout(self.pause_max) {
                Ok(piece) => self.rest = piece?.into(),
                Err(RecvTimeoutError::Disconnected) => {}
                Err(RecvTimeoutError::Timeout) => {
                    let pause = format_duration(self.pause_max);
                    let why = format!("no data arrived for {pause}; retry, or raise --timeout");
                    return Err(io::Error::other(why));
                }
            }
        }
        Ok(&mut self.rest)
    }
}

impl Read for Input {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.fill()?.read(bytes)
    }
}

/// Reads a file of `cluster backup`, or the data directory of a stopped node.
pub(crate) fn read_cluster_backup(
    path: &Path,
    timeout: Duration,
) -> Result<ClusterBackup, Failure> {
    if path != Path::new("-") && path.is_dir() {
        let read = offline_backup(path).map_err(Failure::from_error)?;
        let nothing =
            || Failure::usage(format!("{} does not belong to a cluster yet", path.display()));
        return read.map(ClusterBackup::from).ok_or_else(nothing);
    }
    ClusterBackup::verify(Input::open(path, timeout)?, report)
        .map_err(|why| Failure::usage(format!("cannot restore from {}: {why}", path.display())))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_missing_backup_is_reported() {
        let directory = tempfile::tempdir().expect("a directory for the test");
        let read = super::read_cluster_backup(&directory.path().join("none"), Default::default());
        assert!(read.expect_err("not there").message.contains("No such file"));
    }
}
