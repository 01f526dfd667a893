//! Writes a backup to a file, to stdout, or into a directory that keeps the last few backups.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leasehold_admin::{Backup, Error, START_BYTES};
use leasehold_clock::{Clock, MachineClock};
use tokio::sync::{mpsc, oneshot};

use super::{CHUNK_BYTES, PAUSE_TIMEOUTS, report};
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{
    Format, Show, format_duration, private_stdout, rfc3339, say, say_if_interactive,
};
use crate::signals;

const KEEP_DEFAULT: usize = 7;
/// The start of the name of a file that is being written.
const UNFINISHED: &str = ".unfinished-backup-";
/// How many characters of its source a file's name has. The last ones are random.
const SOURCE_CHARS_MAX: usize = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct TargetArgs {
    /// A file, an existing directory, or "-" for stdout
    ///
    /// If the file holds an earlier backup of the same cluster or store, it is replaced once the
    /// new one is complete and verified. No other file is overwritten. In a directory, the new
    /// file's name has the time and the cluster id. With "-", the summary goes to stderr (as text,
    /// only to a terminal), and the backup fails if stdout blocks for 30 times --timeout.
    target: PathBuf,
    /// Number of backups of this cluster or store to keep in the directory. Older ones are deleted
    /// once the new one is verified. Those of other or lost clusters and stores stay [default: 7]
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
}

impl TargetArgs {
    /// Saves the backup that `write` produces, and prints its summary. `write` also gets the unix
    /// time in milliseconds. Runs `record` if the backup is complete.
    pub(crate) async fn save<B: Backup + Show>(
        &self,
        common: &Common,
        write: impl AsyncFnOnce(&mut Output, u64) -> Result<B, Failure>,
        record: impl Future<Output = Result<(), Error>>,
    ) -> Result<Exit, Failure> {
        // The signals are caught, so that an interrupted backup deletes its unfinished file.
        let mut signals = signals::catch_termination()?;
        let time_ms = MachineClock.wall_clock_ms();
        let write = async |output: &mut Output| write(output, time_ms).await;
        let save = async {
            match self.target.to_str() {
                Some("-" | "/dev/stdout") if self.keep.is_none() => {
                    save_to_stdout(common, write).await?
                }
                _ if self.target.is_dir() => self.save_to_directory(common, time_ms, write).await?,
                _ => self.save_to_file(common, write).await?,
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

    async fn save_to_file<B: Backup + Show>(
        &self,
        common: &Common,
        write: impl AsyncFnOnce(&mut Output) -> Result<B, Failure>,
    ) -> Result<(), Failure> {
        if self.keep.is_some() || self.target.to_string_lossy().ends_with('/') {
            return Err(Failure::usage(format!(
                "{} is not a directory; create it, or specify a file without --keep",
                self.target.display()
            )));
        }
        source_of_replaced::<B>(&self.target)?;
        // For a symlink, replace its target.
        let path = self.target.canonicalize().unwrap_or_else(|_| self.target.clone());
        let new = NewFile::write(directory_of(&path), &self.target, common, write).await?;
        common.output.show(&new.rename(&path)?)
    }

    async fn save_to_directory<B: Backup + Show>(
        &self,
        common: &Common,
        time_ms: u64,
        write: impl AsyncFnOnce(&mut Output) -> Result<B, Failure>,
    ) -> Result<(), Failure> {
        let new = NewFile::write(&self.target, &self.target, common, write).await?;
        let source = new.backup.source().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let end = format!("Z-{}.backup", &source[source.len().saturating_sub(SOURCE_CHARS_MAX)..]);
        let time = rfc3339(time_ms)[..19].replace(['-', ':'], "");
        let path = self.target.join(format!("{}-{time}{end}", B::KIND));
        let backup = new.rename(&path)?;
        say_if_interactive(&format!("leasehold: wrote {}", path.display()));
        self.delete_old::<B>(&path, &end).map_err(|error| {
            Failure::other(format!(
                "the backup is complete, but older ones cannot be deleted: {error}"
            ))
        })?;
        common.output.show(&backup)
    }

    /// Deletes the oldest backups beyond `--keep`. Considers only files whose names equal `new`
    /// apart from the time, which `end` follows. `new` itself is never deleted, because the clock
    /// may have been set back.
    fn delete_old<B: Backup>(&self, new: &Path, end: &str) -> io::Result<()> {
        let shape = |path: &Path| {
            Some(
                path.to_string_lossy()
                    .strip_suffix(end)?
                    .replace(|c: char| c.is_ascii_digit(), "0"),
            )
        };
        let mut old = Vec::new();
        for entry in fs::read_dir(&self.target)? {
            let path = entry?.path();
            let is_backup = || start_of(&path).is_ok_and(|start| B::is_backup(&start));
            if path != new && shape(&path) == shape(new) && path.is_file() && is_backup() {
                old.push(path);
            }
        }
        old.sort();
        let keep = self.keep.map_or(KEEP_DEFAULT, NonZeroUsize::get);
        old.iter().rev().skip(keep - 1).try_for_each(|path| remove(path))
    }
}

async fn save_to_stdout<B: Backup + Show>(
    common: &Common,
    write: impl AsyncFnOnce(&mut Output) -> Result<B, Failure>,
) -> Result<(), Failure> {
    let (name, file) = (Path::new("stdout"), private_stdout()?);
    if B::IS_BINARY && file.is_terminal() {
        return Err(Failure::usage(
            "stdout is a terminal, which would damage the backup; add `> FILE`, and run a \
             container without -t",
        ));
    }
    let summary = write(&mut Output::new(name, file.try_clone()?, common.timeout)?).await?;
    if file.metadata()?.is_file() {
        file.sync_all().map_err(|error| write_failure(name, &error))?;
    }
    match common.output {
        Format::Text | Format::Csv => say_if_interactive(&summary.text()),
        Format::Json => say(&serde_json::to_string(&summary).map_err(Failure::from_error)?),
    }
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

/// A verified backup in a temporary file, which is deleted unless it is renamed.
struct NewFile<B> {
    file: tempfile::NamedTempFile,
    backup: B,
}

impl<B: Backup> NewFile<B> {
    /// Writes a backup into `directory`, syncs it, and reads it back. Errors show `name`.
    async fn write(
        directory: &Path,
        name: &Path,
        common: &Common,
        write: impl AsyncFnOnce(&mut Output) -> Result<B, Failure>,
    ) -> Result<Self, Failure> {
        let at_name = |error: io::Error| write_failure(name, &error);
        let file =
            tempfile::NamedTempFile::with_prefix_in(UNFINISHED, directory).map_err(at_name)?;
        // Without locks, the file of a killed backup cannot be told from that of a running one.
        if file.as_file().try_lock().is_ok()
            && let Err(error) = delete_abandoned(directory, file.path())
        {
            say(&format!("leasehold: the files of killed backups cannot be deleted: {error}"));
        }
        write(&mut Output::new(name, file.as_file().try_clone()?, common.timeout)?).await?;
        let (mut written, (sender, verified)) = (file.as_file().try_clone()?, oneshot::channel());
        std::thread::Builder::new().spawn(move || {
            let synced = written.sync_all().and_then(|()| written.rewind());
            let _interrupted = sender.send(synced.map(|()| B::verify(written, report)));
        })?;
        let verified = verified.await.map_err(Failure::from_error)?.map_err(at_name)?;
        let backup = verified.map_err(|why| {
            Failure::other(format!(
                "the new backup for {} fails its verification: {why}",
                name.display()
            ))
        })?;
        Ok(Self { file, backup })
    }

    fn rename(self, path: &Path) -> Result<B, Failure> {
        let (Self { file, backup }, replaces) = (self, path.exists());
        if let Some(other) = source_of_replaced::<B>(path)?.filter(|it| *it != backup.source()) {
            return Err(Failure::usage(format!(
                "{} is a backup of another or a lost {} ({other}, not {}); choose another name, or \
                 move it away first",
                path.display(),
                B::KIND,
                backup.source()
            )));
        }
        let renamed = file.persist(path).map_err(io::Error::from);
        let done = renamed.and_then(|_| File::open(directory_of(path))?.sync_all());
        done.map_err(|error| write_failure(path, &error))?;
        if replaces {
            say_if_interactive(&format!("leasehold: replaced {}", path.display()));
        }
        Ok(backup)
    }
}

/// Deletes the unfinished files of killed backups, because they would fill the disk. A running
/// backup locks its file before it writes the first byte.
fn delete_abandoned(directory: &Path, own: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(UNFINISHED)
            && Some(&*name) != own.file_name()
            && entry.metadata().is_ok_and(|it| it.is_file() && it.len() > 0)
            && File::options().write(true).open(entry.path()).is_ok_and(|it| it.try_lock().is_ok())
        {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Deletes a file, unless a concurrent backup has deleted it.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::other(format!("{}: {error}", path.display())))
        }
        _ => Ok(()),
    }
}

/// The source of the backup at `path`, if there is one. Refuses to replace anything but an empty
/// file or a backup of the same kind.
fn source_of_replaced<B: Backup>(path: &Path) -> Result<Option<String>, Failure> {
    let at_path = |error: io::Error| write_failure(path, &error);
    if !path.try_exists().map_err(at_path)? {
        return Ok(None);
    }
    match path.is_file().then(|| start_of(path)).transpose().map_err(at_path)? {
        Some(start) if start.is_empty() || B::is_backup(&start) => {
            Ok(B::source_of(File::open(path).map_err(at_path)?, report))
        }
        _ => Err(Failure::usage(format!(
            "{} exists, and is not an earlier backup of this kind; choose another name, or delete \
             it first",
            path.display()
        ))),
    }
}

fn start_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    File::open(path)?.take(START_BYTES).read_to_end(&mut start)?;
    Ok(start)
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::other(format!("{} cannot be written: {error}", path.display()))
}
