//! Opens a store: prepares the directory, then checks the database and its marker.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use leasehold_disk::{make_directory, open_private};
use redb::backends::FileBackend;
use redb::{Builder, Database};
use tracing::info;

use crate::engine::redb::commit_marker::{CommitMarker, LastCommit};
use crate::engine::redb::contents::broken_invariants;
use crate::engine::redb::database_file::DatabaseFile;
use crate::engine::redb::directory;
use crate::engine::redb::open_error::{OpenError, from_database_error};
use crate::engine::redb::reserve::Reserve;
use crate::engine::redb::setup::{Options, first_transaction, refuse_if_behind};
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::Storage;
use crate::rules::Rules;

/// Size of the database's page cache. It can be small, because the kernel caches the same pages.
const CACHE_BYTES: usize = 128 << 20;

/// Opens the store in a directory. Creates both if they are missing.
pub(crate) fn open_directory(dir: &Path, options: &Options) -> Result<Storage, OpenError> {
    let at_directory = |source| OpenError::Directory { path: dir.to_owned(), source };
    make_directory(dir).map_err(at_directory)?;
    let path = directory::database(dir);
    let space = Arc::new(Reserve::open(dir).map_err(at_directory)?);
    let (mut marker, last_commit) = open_marker(dir)?;
    if !path.try_exists().map_err(at_directory)? {
        refuse_if_behind(&path, None, 0, last_commit)?;
        make_database(dir)?;
    }
    let database = DatabaseFile::open(&path, space.clone())
        .and_then(|file| builder(options.verify).create_with_backend(file))
        .map_err(|error| from_database_error(error, &path))?;
    let mut storage = prepare(database, &path, options, last_commit, space.clone())?;
    // Reserves disk space now, so that the first write need not wait for it. On a full disk the
    // store still opens, and refuses writes.
    let _full = space.hold(0);
    marker.tells_of(storage.store_id());
    space.write(|| marker.note_durably(storage.commits())).map_err(at_directory)?;
    storage.set_marker(marker);
    // Without this sync, a power cut could remove the new files from the directory.
    directory::sync(dir).map_err(at_directory)?;
    Ok(storage)
}

/// Opens the commit marker. Its lock keeps other processes away from the directory.
pub(crate) fn open_marker(dir: &Path) -> Result<(CommitMarker, LastCommit), OpenError> {
    CommitMarker::open(&directory::commit_marker(dir)).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => OpenError::InUse { path: directory::database(dir) },
        _ => OpenError::Directory { path: dir.to_owned(), source },
    })
}

fn make_database(dir: &Path) -> Result<(), OpenError> {
    finish_database(dir, begin_database(dir)?)
}

/// Creates an empty database under a temporary name, in place of an earlier unfinished one. A power
/// cut would otherwise leave a partial file, which redb cannot open.
pub(crate) fn begin_database(dir: &Path) -> Result<Database, OpenError> {
    let unfinished = directory::unfinished(dir);
    let file = discard_unfinished(dir).and_then(|()| open_private(&unfinished));
    let file = file.map_err(|source| OpenError::Directory { path: dir.to_owned(), source })?;
    FileBackend::new(file)
        .and_then(|file| builder(false).create_with_backend(file))
        .map_err(|error| from_database_error(error, &unfinished))
}

/// Deletes the unfinished database, if there is one.
pub(crate) fn discard_unfinished(dir: &Path) -> io::Result<()> {
    match fs::remove_file(directory::unfinished(dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Gives a complete database its name.
pub(crate) fn finish_database(dir: &Path, database: Database) -> Result<(), OpenError> {
    let unfinished = directory::unfinished(dir);
    database.close().map_err(|error| from_database_error(error, &unfinished))?;
    let renamed = fs::rename(&unfinished, directory::database(dir));
    let at_directory = |source| OpenError::Directory { path: dir.to_owned(), source };
    renamed.and_then(|()| directory::sync(dir)).map_err(at_directory)
}

/// Opens a store on any redb backend, without a commit marker that records its commits.
pub(crate) fn open_backend(
    backend: impl redb::StorageBackend,
    options: &Options,
    last_commit: LastCommit,
) -> Result<Storage, OpenError> {
    let path = Path::new("(a backend)");
    let database = builder(options.verify)
        .create_with_backend(backend)
        .map_err(|error| from_database_error(error, path))?;
    prepare(database, path, options, last_commit, Arc::new(Reserve::unbounded()))
}

pub(crate) fn builder(verify: bool) -> Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(verify);
    builder.set_repair_callback(|session| {
        info!(progress = session.progress(), "reading the whole database to check it");
    });
    builder
}

fn prepare(
    database: Database,
    path: &Path,
    options: &Options,
    last_commit: LastCommit,
    space: Arc<Reserve>,
) -> Result<Storage, OpenError> {
    let usage = first_transaction(&database, path, options, last_commit)?;
    let rules = Rules { resources_max: options.resources_max };
    let at_path = |source| OpenError::storage(source, path);
    let snapshot = Snapshot::take(&database).map_err(at_path)?;
    if options.verify {
        let broken = broken_invariants(&snapshot).map_err(at_path)?;
        if !broken.is_empty() {
            return Err(OpenError::Damaged { path: path.to_owned(), broken });
        }
    }
    let counters = snapshot.counters().map_err(at_path)?;
    drop(snapshot);
    Ok(Storage::new(Arc::new(database), rules, counters.store_id, counters.commits, space, usage))
}
