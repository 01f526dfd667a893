//! Writes a backup to a file, to stdout, or into a directory that keeps the last few backups.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Write};
use std::num::NonZeroUsize;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use leasehold_admin::Error;
use leasehold_clock::{Clock, MachineClock};
use tokio::sync::mpsc;

use super::{CHUNK_BYTES, PAUSE_TIMEOUTS};
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Format, Show, format_duration, say};
use crate::signals;

/// How much of an existing file is read to recognise a backup. A whole cluster backup fits within
/// this size.
const START_BYTES: u64 = 1 << 20;
const KEEP_DEFAULT: usize = 7;

/// The kind of a backup: cluster or store.
pub(crate) struct BackupKind {
    /// The file name prefix in a backup directory.
    pub(crate) name: &'static str,
    pub(crate) is_binary: bool,
    /// Recognises a backup of this kind by its first bytes.
    pub(crate) is_backup: fn(&[u8]) -> bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TargetArgs {
    /// A file, an existing directory, or "-" for stdout
    ///
    /// If the file holds an earlier backup, it is replaced once the new one is complete. No other
    /// file is overwritten. In a directory, a new file with a timestamp in its name is created.
    /// With "-", the summary goes to stderr, and the backup fails if stdout blocks for 30 times
    /// --timeout.
    target: PathBuf,
    /// Number of backups of this kind to keep in the directory. Older ones are deleted when the new
    /// one is complete [default: 7]
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
}

impl TargetArgs {
    /// Saves the backup that `write` produces, and prints its summary. Runs `record` if the backup
    /// is complete.
    pub(crate) async fn save<S: Show>(
        &self,
        common: &Common,
        kind: &BackupKind,
        write: impl AsyncFnOnce(&mut Output) -> Result<S, Failure>,
        record: impl Future<Output = Result<(), Error>>,
    ) -> Result<Exit, Failure> {
        // The signals are caught, so that an interrupted backup deletes its unfinished file.
        let mut signals = signals::catch_termination()?;
        let save = async {
            match self.target.to_str() {
                Some("-" | "/dev/stdout") if self.keep.is_none() => {
                    save_to_stdout(common, kind, write).await?;
                }
                _ => common.output.show(&self.save_to_file(common, kind, write).await?)?,
            }
            if let Err(error) = record.await {
                say(&format!(
                    "leasehold: the backup is complete, but the backup metric could not be \
                     updated: {error}"
                ));
            }
            Ok(Exit::Done)
        };
        tokio::select! {
            saved = save => saved,
            signal = signals.next() => Ok(Exit::signalled(signal.as_raw())),
        }
    }

    async fn save_to_file<S>(
        &self,
        common: &Common,
        kind: &BackupKind,
        write: impl AsyncFnOnce(&mut Output) -> Result<S, Failure>,
    ) -> Result<S, Failure> {
        let (mut path, is_directory) = (self.target.clone(), self.target.is_dir());
        if is_directory {
            let now = UNIX_EPOCH + Duration::from_millis(MachineClock.wall_clock_ms());
            let time = humantime::format_rfc3339_seconds(now).to_string();
            path.push(format!("{}-{}.backup", kind.name, time.replace(['-', ':'], "")));
        } else if self.keep.is_some() || path.to_string_lossy().ends_with('/') {
            return Err(Failure::usage(format!(
                "{} is not a directory; create it, or specify a file without --keep",
                path.display()
            )));
        }
        let new = NewFile::create(&path, kind.is_backup)?;
        let file = new.file.as_file().try_clone()?;
        let summary = write(&mut Output::new(&path, file, common.timeout)?).await?;
        new.finish()?;
        if is_directory {
            say(&format!("leasehold: wrote {}", path.display()));
            if let Err(error) = self.delete_old(kind, &path) {
                say(&format!("leasehold: the older backups cannot be deleted: {error}"));
            }
        }
        Ok(summary)
    }

    /// Deletes the oldest backups beyond `--keep`. Considers only files whose names equal `new`
    /// apart from the digits. `new` itself is never deleted, because the clock may have been set
    /// back.
    fn delete_old(&self, kind: &BackupKind, new: &Path) -> io::Result<()> {
        let shape = |path: &Path| path.to_string_lossy().replace(|c: char| c.is_ascii_digit(), "0");
        let mut old = Vec::new();
        for entry in fs::read_dir(&self.target)? {
            let path = entry?.path();
            let is_backup = || may_replace(&path, kind.is_backup).unwrap_or(false);
            if path != new && shape(&path) == shape(new) && is_backup() {
                old.push(path);
            }
        }
        old.sort();
        let keep = self.keep.map_or(KEEP_DEFAULT, NonZeroUsize::get);
        old.iter().rev().skip(keep - 1).try_for_each(fs::remove_file)
    }
}

async fn save_to_stdout<S: Show>(
    common: &Common,
    kind: &BackupKind,
    write: impl AsyncFnOnce(&mut Output) -> Result<S, Failure>,
) -> Result<(), Failure> {
    let (name, file) =
        (Path::new("stdout"), File::from(io::stdout().as_fd().try_clone_to_owned()?));
    if kind.is_binary && file.is_terminal() {
        return Err(Failure::usage(
            "stdout is a terminal, which would damage the backup; add `> FILE`, and run a \
             container without -t",
        ));
    }
    let summary = write(&mut Output::new(name, file.try_clone()?, common.timeout)?).await?;
    if file.metadata()?.is_file() {
        file.sync_all().map_err(|error| write_failure(name, &error))?;
    }
    say(&match common.output {
        Format::Text | Format::Csv => summary.text(),
        Format::Json => serde_json::to_string(&summary).map_err(Failure::from_error)?,
    });
    Ok(())
}

/// A writer for a backup. A write fails if the output has stalled.
pub(crate) struct Output {
    name: PathBuf,
    parts: std::sync::mpsc::Sender<Vec<u8>>,
    /// One result for each chunk that the writer thread has written.
    written: mpsc::UnboundedReceiver<io::Result<()>>,
    pause_max: Duration,
}

impl Output {
    fn new(name: &Path, mut file: File, timeout: Duration) -> io::Result<Self> {
        let (parts, to_write) = std::sync::mpsc::channel::<Vec<u8>>();
        let (results, written) = mpsc::unbounded_channel();
        std::thread::Builder::new().spawn(move || {
            let mut write = |piece: &[u8]| results.send(file.write_all(piece));
            to_write.iter().try_for_each(|part| part.chunks(CHUNK_BYTES).try_for_each(&mut write))
        })?;
        Ok(Self { name: name.to_owned(), parts, written, pause_max: timeout * PAUSE_TIMEOUTS })
    }

    pub(crate) async fn write(&mut self, part: Vec<u8>) -> Result<(), Failure> {
        let (pieces, pause) = (part.len().div_ceil(CHUNK_BYTES), format_duration(self.pause_max));
        let stalled = || format!("the write was blocked for {pause}; retry, or raise --timeout");
        self.parts.send(part).map_err(Failure::from_error)?;
        for _ in 0..pieces {
            let result = tokio::time::timeout(self.pause_max, self.written.recv()).await;
            let result = result.ok().flatten().unwrap_or_else(|| Err(io::Error::other(stalled())));
            result.map_err(|error| write_failure(&self.name, &error))?;
        }
        Ok(())
    }
}

/// A temporary file that is renamed into place when complete, and deleted if dropped earlier.
#[derive(Debug)]
struct NewFile {
    path: PathBuf,
    replaces: bool,
    file: tempfile::NamedTempFile,
}

impl NewFile {
    /// Refuses to replace anything but an empty file or an earlier backup of the same kind.
    fn create(path: &Path, is_backup: fn(&[u8]) -> bool) -> Result<Self, Failure> {
        let at_path = |error: io::Error| write_failure(path, &error);
        let replaces = path.try_exists().map_err(at_path)?;
        if replaces && !may_replace(path, is_backup).map_err(at_path)? {
            return Err(Failure::usage(format!(
                "{} exists, and is not an earlier backup of this kind; choose another name, or \
                 delete it first",
                path.display()
            )));
        }
        // For a symlink, replace its target.
        let path = if replaces { path.canonicalize().map_err(at_path)? } else { path.to_owned() };
        let file = tempfile::NamedTempFile::with_prefix_in(".unfinished-", directory_of(&path));
        Ok(Self { path, replaces, file: file.map_err(at_path)? })
    }

    fn finish(self) -> Result<(), Failure> {
        let Self { path, replaces, file } = self;
        let done = file.as_file().sync_all().and_then(|()| {
            file.persist(&path)?;
            File::open(directory_of(&path))?.sync_all()
        });
        done.map_err(|error| write_failure(&path, &error))?;
        if replaces {
            say(&format!("leasehold: replaced {}", path.display()));
        }
        Ok(())
    }
}

fn may_replace(path: &Path, is_backup: fn(&[u8]) -> bool) -> io::Result<bool> {
    if !path.is_file() {
        return Ok(false);
    }
    let mut start = Vec::new();
    File::open(path)?.take(START_BYTES).read_to_end(&mut start)?;
    Ok(start.is_empty() || is_backup(&start))
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::other(format!("{} cannot be written: {error}", path.display()))
}
