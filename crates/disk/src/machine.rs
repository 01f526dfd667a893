//! A [`Disk`] backed by a directory that is locked by one process.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{
    DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown,
};
use std::path::{Path, PathBuf};

use crate::disk::{Disk, DiskFile};

/// The lock file. It stays open and locked as long as the directory is in use. [`Disk::list`]
/// leaves it out.
const LOCK_FILE: &str = ".lock";
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A directory of the file system, locked for this process as long as this value lives.
///
/// Files are created with mode 0600, and a new directory with mode 0700.
#[derive(Debug)]
pub struct MachineDisk {
    location: Location,
    directory: File,
    _lock: File,
}

/// The path of an open file or directory, with its device and inode.
///
/// Writes to an open file still succeed after the file was deleted or its volume was unmounted, but
/// the data is gone after a restart. So a daemon checks the location before it acknowledges a
/// write.
#[derive(Clone, Debug)]
pub struct Location {
    path: PathBuf,
    inode: (u64, u64),
}

impl Location {
    /// The location of `file`, which was opened at `path` and must stay open.
    pub fn of(file: &File, path: &Path) -> io::Result<Self> {
        let opened = file.metadata()?;
        Ok(Self { path: std::path::absolute(path)?, inode: (opened.dev(), opened.ino()) })
    }

    /// Fails unless the path still leads to the open file.
    pub fn check(&self) -> io::Result<()> {
        let why = match fs::metadata(&self.path) {
            Ok(found) if (found.dev(), found.ino()) == self.inode => return Ok(()),
            Ok(_) => "it was replaced".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(io::Error::other(format!(
            "{} is no longer the file that this process has opened ({why}), so the next start \
             would miss its data; mount the volume or put the files back, and start again",
            self.path.display()
        )))
    }
}

/// A file of a [`MachineDisk`]. Each fsync also checks its location.
#[derive(Debug)]
struct LocatedFile(File, Location);

impl LocatedFile {
    fn boxed(file: File, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let location = Location::of(&file, path)?;
        Ok(Box::new(Self(file, location)))
    }
}

/// Why a data directory could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenDiskError {
    /// Another process uses the directory.
    #[error("data directory {path} is in use by another process; stop that process first")]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// An operation of the file system failed.
    #[error("could not {action} {path}")]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl MachineDisk {
    /// Opens and locks a data directory. Creates it if it does not exist.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, OpenDiskError> {
        let path = path.as_ref().to_path_buf();
        let failed = |action| {
            let path = path.clone();
            move |source| OpenDiskError::Io { action, path, source }
        };
        make_directory(&path).map_err(failed("create data directory"))?;
        let directory = File::open(&path).map_err(failed("open data directory"))?;
        let location = Location::of(&directory, &path).map_err(failed("open data directory"))?;
        let lock = open_private(&path.join(LOCK_FILE))
            .map_err(failed("open the lock file in data directory"))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { location, directory, _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(OpenDiskError::InUse { path }),
            Err(TryLockError::Error(source)) => Err(failed("lock data directory")(source)),
        }
    }

    fn path_of(&self, name: &str) -> io::Result<PathBuf> {
        check_name(name)?;
        // Without this check, a new file could be created under the mount point of an unmounted
        // volume.
        self.location.check()?;
        Ok(self.location.path.join(name))
    }
}

/// Refuses a name that could point outside the directory, or to a hidden file.
fn check_name(name: &str) -> io::Result<()> {
    let allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_');
    if (1..=255).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(allowed) {
        return Ok(());
    }
    let reason = format!(
        "file name {name:?} must be 1..=255 bytes of a-z 0-9 . - _ and not start with a dot"
    );
    Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
}

/// Creates a directory and its missing parents, and makes the names durable by syncing the parents.
/// The parent of an existing directory is synced too, because an earlier start may have been killed
/// before this fsync. An existing directory keeps its mode, because it may be a volume that belongs
/// to root.
pub fn make_directory(path: &Path) -> io::Result<()> {
    let parent = match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => return Ok(()),
    };
    let was_there = path.is_dir();
    if !was_there {
        make_directory(parent)?;
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => {}
            made => made?,
        }
        // Change the directory's owner to that of its parent, as `open_private` does for files.
        // Only root can do this, and some file systems forbid it, so errors are ignored.
        let owner = fs::metadata(parent)?;
        if owner.uid() != 0 {
            let _forbidden = lchown(path, Some(owner.uid()), Some(owner.gid()));
        }
    }
    match File::open(parent).and_then(|parent| parent.sync_all()) {
        // Ignore the error if the directory existed before. Some parents cannot be synced, because
        // this process lacks the permission or the file system does not support it.
        Err(error) if was_there && is_sync_unsupported(&error) => Ok(()),
        synced => synced,
    }
}

fn is_sync_unsupported(error: &io::Error) -> bool {
    use ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    // The root directory of macOS is read-only.
    matches!(error.kind(), PermissionDenied | InvalidInput | ReadOnlyFilesystem)
}

/// Opens a file of a data directory to read and write. Creates it with mode 0600 if it is missing.
///
/// When run as root, changes the owner of a new file to that of the directory. So the daemon can
/// still open the file after root has restored a backup or run the daemon by hand. If root owns a
/// group-writable directory, the file becomes group-writable too.
pub fn open_private(path: &Path) -> io::Result<File> {
    // `create_new` does not follow symlinks, so root never changes the owner of an existing file.
    let file = match owner_only_options(OpenOptions::new().create_new(true)).open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            return open_existing(path);
        }
        created => created?,
    };
    if file.metadata()?.uid() == 0 {
        let directory = fs::metadata(path.with_file_name("."))?;
        let is_shared = directory.uid() == 0 && directory.mode() & 0o020 != 0;
        let mode = Permissions::from_mode(if is_shared { 0o660 } else { 0o600 });
        // Some containers and file systems forbid changing the owner. The file then stays owned by
        // root.
        let _forbidden = file
            .set_permissions(mode)
            .and_then(|()| fchown(&file, Some(directory.uid()), Some(directory.gid())));
    }
    Ok(file)
}

/// Refuses a symlink to another user's file, because the daemon's user could otherwise make root
/// overwrite any file.
fn open_existing(path: &Path) -> io::Result<File> {
    let file = owner_only_options(&mut OpenOptions::new()).open(path)?;
    let (entry, opened) = (fs::symlink_metadata(path)?, file.metadata()?);
    let is_direct = (entry.dev(), entry.ino()) == (opened.dev(), opened.ino());
    if is_direct || entry.uid() == 0 || entry.uid() == opened.uid() {
        return Ok(file);
    }
    let why = format!("{} is a link to a file of another user; delete the link", path.display());
    Err(io::Error::new(ErrorKind::PermissionDenied, why))
}

fn owner_only_options(options: &mut OpenOptions) -> &mut OpenOptions {
    options.read(true).write(true).mode(0o600)
}

impl Disk for MachineDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.location.path)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            // Skips the lock file and foreign files, such as `lost+found`.
            if check_name(&name).is_ok() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn read_at(&self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let file = File::open(self.path_of(name)?)?;
        let mut bytes = vec![0; file.len()?.saturating_sub(offset).min(len as u64) as usize];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Box<dyn DiskFile>> {
        let path = self.path_of(name)?;
        let mut file = open_private(&path)?;
        file.set_len(0)?;
        DiskFile::allocate(&mut file, len)?;
        LocatedFile::boxed(file, &path)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let path = self.path_of(name)?;
        LocatedFile::boxed(open_existing(&path)?, &path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path_of(from)?, self.path_of(to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path_of(name)?)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.sync_all().and_then(|()| self.location.check())
    }
}

impl DiskFile for LocatedFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        DiskFile::write_at(&mut self.0, offset, bytes)
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync().and_then(|()| self.1.check())
    }

    fn len(&self) -> io::Result<u64> {
        DiskFile::len(&self.0)
    }
}

impl DiskFile for File {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        // Write zeros instead of only reserving space, because this makes later fsyncs faster. A
        // write into reserved space changes the file's extents, and fdatasync must then write this
        // metadata too.
        let mut end = self.len()?;
        while end < len {
            let piece =
                usize::try_from(len - end).map_or(ZEROS.len(), |left| left.min(ZEROS.len()));
            self.write_all_at(&ZEROS[..piece], end)?;
            end += piece as u64;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}
