//! Opens a store: prepares the directory, checks the database, and stores the configured floor.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use leasehold_disk::{make_directory, open_private};
use leasehold_fence::Floor;
use leasehold_types::ClusterId;
use parking_lot::RwLock;
use redb::backends::FileBackend;
use redb::{Database, DatabaseError, ReadableDatabase};
use tracing::warn;

use super::backups::Backups;
use super::commit_marker::{CommitMarker, LastCommit};
use super::creators::Creators;
use super::database_file::DatabaseFile;
use super::directory;
use super::open_error::OpenError;
use super::reserve::Reserve;
use super::storage::{Storage, checkpoint};
use super::tables::{FLOORS, OWNERS, Tables, number, read_number};
use super::verify::{builder, check_last_commit, open_file, recover};
use super::wal::Wal;
use crate::fault::StorageFault;
use crate::rules::skip_revisions;

/// The settings of [`crate::Config`] that only this engine uses.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) floor: Floor,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) resources_max: usize,
    pub(crate) resources_per_client_max: usize,
    pub(crate) verify: bool,
}

impl Options {
    /// Refuses a database that belongs to a cluster other than the configured one.
    fn check_cluster(&self, path: &Path, pinned: Option<ClusterId>) -> Result<(), OpenError> {
        match (self.cluster_id.clone(), pinned) {
            (Some(configured), Some(pinned)) if configured != pinned => {
                Err(OpenError::WrongCluster { path: path.to_owned(), configured, pinned })
            }
            _ => Ok(()),
        }
    }
}

/// Opens the store in a directory. Creates both if they are missing.
pub(crate) fn open_directory(dir: &Path, options: &Options) -> Result<Storage, OpenError> {
    let (path, at_directory) = (directory::database(dir), OpenError::directory(dir));
    let (marker, last) = lock_directory(dir)?;
    let reserve = Arc::new(Reserve::open(dir).map_err(at_directory)?);
    if !path.try_exists().map_err(at_directory)? {
        check_last_commit(&path, None, 0, last)?;
        create_database(dir)?;
    }
    let mut storage = prepare(open_file(&path, reserve)?, &path, options, last)?;
    // Reserves disk space now, so that the first write need not wait for it. On a full disk the
    // store still opens, and refuses writes.
    let _has_room = storage.reserve.hold(0);
    storage.marker = Some(marker);
    // Without the fsync of the directory, a power cut could remove the new files from the
    // directory.
    storage.sync_marker().and_then(|()| directory::sync(dir)).map_err(at_directory)?;
    Ok(storage)
}

/// Opens a store on any redb backend, without a commit marker and a reserve.
pub(crate) fn open_backend(
    backend: impl redb::StorageBackend,
    options: &Options,
    last: LastCommit,
) -> Result<Storage, OpenError> {
    let path = Path::new("(a backend)");
    let file = DatabaseFile::on(backend, Arc::default()).map_err(OpenError::directory(path))?;
    prepare(file, path, options, last)
}

/// Creates the directory if it is missing, and opens the commit marker. The marker's lock excludes
/// other processes.
fn lock_directory(dir: &Path) -> Result<(CommitMarker, LastCommit), OpenError> {
    let opened =
        make_directory(dir).and_then(|()| CommitMarker::open(&directory::commit_marker(dir)));
    opened.map_err(|source| match source.kind() {
        ErrorKind::WouldBlock => OpenError::InUse { path: directory::database(dir) },
        _ => OpenError::Directory { path: dir.to_owned(), source },
    })
}

/// Creates an empty database under a temporary name, and then renames it. Under the final name, a
/// power cut could leave a partial file, which redb cannot open.
fn create_database(dir: &Path) -> Result<(), OpenError> {
    let unfinished = directory::unfinished(dir);
    let file = directory::discard_unfinished(dir).and_then(|()| open_private(&unfinished));
    let file = FileBackend::new(file.map_err(OpenError::directory(dir))?);
    let database = DatabaseFile::on(file, Arc::default())
        .map_err(DatabaseError::from)
        .and_then(|file| builder(false).create_with_backend(file))
        .map_err(OpenError::database(&unfinished))?;
    database.close().map_err(OpenError::database(&unfinished))?;
    let renamed = fs::rename(&unfinished, directory::database(dir));
    renamed.and_then(|()| directory::sync(dir)).map_err(OpenError::directory(dir))
}

/// All checks come before the first transaction, so that a failed startup does not modify the
/// database.
fn prepare(
    file: DatabaseFile,
    path: &Path,
    options: &Options,
    last: LastCommit,
) -> Result<Storage, OpenError> {
    let at_path = OpenError::database(path);
    let database = builder(options.verify).create_with_backend(file.clone());
    let database = database.map_err(OpenError::database(path))?;
    let (store_id, commits) = if is_empty(&database).map_err(at_path)? {
        check_last_commit(path, None, 0, last)?;
        (getrandom::u64().map_err(StorageFault::Random).map_err(at_path)?, 1)
    } else {
        let counters = recover(&database, &file, path, last, options.verify)?;
        options.check_cluster(path, counters.cluster_id)?;
        (counters.store_id, counters.commits.saturating_add(1))
    };
    let salt = getrandom::u32().map_err(StorageFault::Random).map_err(at_path)?;
    let numbers =
        [(number::STORE_ID, store_id), (number::COMMITS, commits), (number::WAL_SALT, salt.into())];
    let creators = first_transaction(&database, options, &numbers).map_err(at_path)?;
    Ok(Storage {
        database: Arc::new(RwLock::new(database)),
        wal: Wal::new(&file, salt),
        location: file.location,
        may_shrink: true,
        backups: Arc::new(Backups::new(file.reserve.clone())),
        store_id,
        commits,
        reserve: file.reserve,
        activity: Arc::default(),
        creators,
        marker: None,
    })
}

fn is_empty(database: &Database) -> Result<bool, StorageFault> {
    Ok(database.begin_read()?.list_tables()?.next().is_none())
}

fn first_transaction(
    database: &Database,
    options: &Options,
    numbers: &[(&str, u64)],
) -> Result<Creators, StorageFault> {
    let txn = database.begin_write()?;
    let mut tables = Tables::open(&txn)?;
    tables.set(numbers)?;
    txn.open_table(FLOORS)?;
    raise_floor(tables, options.floor)?;
    txn.delete_table(OWNERS)?;
    let creators = Creators::open(&txn, options.resources_max, options.resources_per_client_max)?;
    checkpoint(txn).map(|()| creators)
}

/// Raises the stored floor. A smaller setting does not lower it.
fn raise_floor(
    Tables { mut numbers, .. }: Tables<'_>,
    configured: Floor,
) -> Result<(), StorageFault> {
    let stored = Floor::new(read_number(&numbers, number::FLOOR)?);
    if configured < stored && configured != Floor::NONE {
        warn!(
            %configured, %stored,
            "the setting `floor` is ignored, because the stored floor is higher; if that one was \
             mistyped, run `leasehold data lower-floor`"
        );
    }
    let revision = read_number(&numbers, number::REVISION)?;
    if configured > stored && revision > 0 {
        // An operator raises the floor after the database has lost writes.
        let skipped = skip_revisions(revision, getrandom::u64().map_err(StorageFault::Random)?);
        numbers.insert(number::FIRST_REVISION, skipped)?;
        numbers.insert(number::REVISION, skipped)?;
    }
    numbers.insert(number::FLOOR, stored.raised_to(configured).get())?;
    Ok(())
}
