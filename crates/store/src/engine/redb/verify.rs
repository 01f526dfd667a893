//! The checks of a database, at each start and for `leasehold store --verify`. They do not modify
//! data.

use std::path::Path;
use std::sync::Arc;

use redb::{Builder, Database, ReadableDatabase, ReadableTable, TableError};
use tracing::{info, warn};

use super::commit_marker::{CommitMarker, LastCommit};
use super::database_file::DatabaseFile;
use super::directory;
use super::open_error::OpenError;
use super::reserve::Reserve;
use super::snapshot::Snapshot;
use super::storage::{publish, tolerate_full_disk};
use super::tables::{FORMAT, NUMBERS, decode_record, number, read_number, read_record};
use super::transaction::replay;
use super::wal::Wal;
use crate::engine::Counters;
use crate::fault::StorageFault;
use crate::rules::Record;

/// Size of the database's page cache. It can be small, because the kernel caches the same pages.
const CACHE_BYTES: usize = 128 << 20;
/// The check of the rows stops after this many errors, because a damaged file can have millions.
const ERRORS_MAX: usize = 20;

/// Opens databases. With `verify`, redb first compares the checksum of every page.
pub(super) fn builder(verify: bool) -> Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(verify);
    builder.set_repair_callback(|session| {
        info!(progress = session.progress(), "reading the whole database to check it");
    });
    builder
}

/// Opens the file of an existing database.
pub(crate) fn open_file(path: &Path, reserve: Arc<Reserve>) -> Result<DatabaseFile, OpenError> {
    DatabaseFile::open(path, reserve).map_err(OpenError::database(path))
}

/// See [`crate::verify()`].
pub(crate) fn verify_directory(dir: &Path) -> Result<Counters, OpenError> {
    let path = directory::database(dir);
    if !path.exists() {
        return Err(OpenError::Missing { path });
    }
    let file = open_file(&path, Arc::default())?;
    let database = builder(true).create_with_backend(file.clone());
    let database = database.map_err(OpenError::database(&path))?;
    let last = CommitMarker::read(&directory::commit_marker(dir));
    let last = last.map_err(OpenError::database(&path))?;
    let counters = recover(&database, &file, &path, last, true)?;
    let closed = database.close().or_else(|error| tolerate_full_disk(error.into()));
    closed.map_err(OpenError::database(&path))?;
    Ok(counters)
}

/// Checks the format, and replays the write-ahead log. Then checks the last commit and, with
/// `all_rows`, the invariants.
pub(super) fn recover(
    database: &Database,
    file: &DatabaseFile,
    path: &Path,
    last: LastCommit,
    all_rows: bool,
) -> Result<Counters, OpenError> {
    let at_path = OpenError::database(path);
    match format(database).map_err(at_path)? {
        FORMAT => {}
        0 => return Err(OpenError::NotAStore { path: path.to_owned() }),
        found => return Err(OpenError::Format { path: path.to_owned(), found }),
    }
    replay_log(database, file).map_err(at_path)?;
    let snapshot = Snapshot::take(database).map_err(at_path)?;
    let counters = snapshot.counters().map_err(at_path)?;
    check_last_commit(path, Some(counters.store_id), counters.commits, last)?;
    let broken = if all_rows { broken_invariants(&snapshot).map_err(at_path)? } else { Vec::new() };
    match broken.is_empty() {
        true => Ok(counters),
        false => Err(OpenError::Damaged { path: path.to_owned(), broken }),
    }
}

fn replay_log(database: &Database, file: &DatabaseFile) -> Result<(), StorageFault> {
    let numbers = database.begin_read()?.open_table(NUMBERS)?;
    let wal = Wal::new(file, read_number(&numbers, number::WAL_SALT)? as u32);
    for rows in wal.read(read_number(&numbers, number::COMMITS)?)? {
        let txn = database.begin_write()?;
        replay(&txn, &rows).and_then(|()| publish(txn))?;
    }
    Ok(())
}

/// The database's format version, or 0 if another program has created the database.
fn format(database: &Database) -> Result<u64, StorageFault> {
    match database.begin_read()?.open_table(NUMBERS) {
        Ok(numbers) => read_number(&numbers, number::FORMAT),
        Err(TableError::Storage(error)) => Err(error.into()),
        Err(_) => Ok(0),
    }
}

/// Refuses a database that has fewer commits than its commit marker records, or that belongs to a
/// different store. `store_id` is `None` for a new database.
pub(super) fn check_last_commit(
    path: &Path,
    store_id: Option<u64>,
    found: u64,
    last: LastCommit,
) -> Result<(), OpenError> {
    let marker = directory::commit_marker(path.parent().unwrap_or(path));
    match last {
        LastCommit::At { store, .. } if store_id.is_some_and(|id| id != store) => {
            return Err(OpenError::OtherStore { path: path.to_owned(), marker });
        }
        LastCommit::At { commits: answered, .. } if answered > found => {
            return Err(OpenError::Behind { path: path.to_owned(), marker, found, answered });
        }
        LastCommit::At { .. } => {}
        LastCommit::None if found == 0 => {}
        LastCommit::None | LastCommit::Unreadable => warn!(
            "{} is missing or unreadable, so an old copy of the database would not be noticed",
            marker.display()
        ),
    }
    Ok(())
}

/// Reads the whole store and describes each violated invariant. Empty if the store is consistent.
pub(crate) fn broken_invariants(snapshot: &Snapshot) -> Result<Vec<String>, StorageFault> {
    let (mut broken, mut highest, known) = (Vec::new(), 0, snapshot.counters()?.highest_token);
    for row in snapshot.marks.iter()? {
        let (resource, row) = row?;
        match decode_record(resource.value(), row.value()) {
            Ok(record) => highest = highest.max(record.mark.to_parts().0),
            Err(fault) => broken.push(fault.to_string()),
        }
        if broken.len() >= ERRORS_MAX {
            return Ok(broken);
        }
    }
    if highest > known {
        broken.push(format!(
            "F1: a resource has token {highest}, but the store's highest token is {known}"
        ));
    }
    let mut last = (String::new(), Record::default());
    for row in snapshot.values.iter()? {
        let row = row?;
        let ((resource, key), (version, token, ..)) = (row.0.value(), row.1.value());
        if last.0 != resource {
            last = (resource.to_owned(), read_record(&snapshot.marks, resource)?);
        }
        let (highest, revision) = (last.1.mark.to_parts().0, last.1.revision);
        if token == 0 || token > highest {
            broken.push(format!(
                "F2: {key:?} of {resource:?} has token {token}, which is not between 1 \
                 and {highest}, the highest token of the resource"
            ));
        }
        if version == 0 || version > revision {
            broken.push(format!(
                "{key:?} of {resource:?} has version {version}, which is not between \
                 1 and {revision}, the revision of the resource"
            ));
        }
        if broken.len() >= ERRORS_MAX {
            break;
        }
    }
    Ok(broken)
}
