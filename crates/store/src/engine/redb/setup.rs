//! The first transaction of every start. It checks the format and the cluster id, and raises the
//! floor.

use std::path::Path;

use leasehold_fence::Floor;
use leasehold_types::ClusterId;
use redb::{Database, ReadableTable, Table, WriteTransaction};
use tracing::warn;

use crate::config::Config;
use crate::engine::redb::commit_marker::LastCommit;
use crate::engine::redb::directory;
use crate::engine::redb::open_error::OpenError;
use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::storage::commit;
use crate::engine::redb::tables::{
    FORMAT, MARKS, MarkRow, NAMES, NUMBERS, VALUES, ValueRow, name, number,
};
use crate::engine::redb::transaction::{read_cluster_id, read_number};
use crate::engine::redb::usage::Usage;
use crate::fault::StorageFault;

#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) floor: Floor,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) resources_max: u64,
    pub(crate) bytes_per_client_max: Option<u64>,
    pub(crate) verify: bool,
}

impl From<&Config> for Options {
    fn from(config: &Config) -> Self {
        Self {
            floor: config.floor,
            cluster_id: config.cluster_id.clone(),
            resources_max: config.resources_max,
            bytes_per_client_max: config.bytes_per_client_max,
            verify: config.verify_on_open,
        }
    }
}

/// Creates the tables, checks the format, stores the cluster id and raises the floor, all before
/// the first request. Returns who owns how much.
pub(crate) fn first_transaction(
    database: &Database,
    path: &Path,
    options: &Options,
    last_commit: LastCommit,
) -> Result<Usage, OpenError> {
    let at_path = |source| OpenError::storage(source, path);
    let txn = database.begin_write().map_err(|error| at_path(error.into()))?;
    let fresh = is_empty(&txn).map_err(at_path)?;
    let new_id = getrandom::u64().map_err(|error| at_path(StorageFault::Random(error)))?;
    let setup = (|| -> Result<_, StorageFault> {
        let (mut numbers, mut names) = (txn.open_table(NUMBERS)?, txn.open_table(NAMES)?);
        if fresh {
            numbers.insert(number::FORMAT, FORMAT)?;
            numbers.insert(number::STORE_ID, new_id)?;
        }
        let format = read_number(&numbers, number::FORMAT)?;
        if format != FORMAT {
            return Ok(Err(format));
        }
        let (mut marks, values) = (txn.open_table(MARKS)?, txn.open_table(VALUES)?);
        let pinned = pin_configured_cluster(&mut names, options.cluster_id.as_ref())?;
        raise_floor(&mut numbers, &mut marks, &values, options.floor)?;
        let store_id = read_number(&numbers, number::STORE_ID)?;
        let commits = read_number(&numbers, number::COMMITS)?;
        numbers.insert(number::COMMITS, commits.saturating_add(1))?;
        let usage = Usage::open(&txn, options.bytes_per_client_max)?;
        Ok(Ok((pinned, store_id, commits, usage)))
    })();
    // These checks come before the commit, so that a refused start changes nothing.
    let (pinned, store_id, commits, usage) =
        setup.map_err(at_path)?.map_err(|format| other_format(format, path))?;
    refuse_if_behind(path, (!fresh).then_some(store_id), commits, last_commit)?;
    refuse_other_cluster(options.cluster_id.as_ref(), pinned, path)?;
    commit(txn).map_err(at_path)?;
    Ok(usage)
}

fn is_empty(txn: &WriteTransaction) -> Result<bool, StorageFault> {
    Ok(txn.list_tables()?.next().is_none())
}

/// Refuses a database of a later format, or of another program.
pub(crate) fn check_format(database: &Database, path: &Path) -> Result<(), OpenError> {
    let found = match Snapshot::take(database).and_then(|snapshot| snapshot.format()) {
        Ok(found) => found,
        Err(StorageFault::Database(error)) if is_about_tables(&error) => 0,
        Err(source) => return Err(OpenError::storage(source, path)),
    };
    if found == FORMAT { Ok(()) } else { Err(other_format(found, path)) }
}

fn is_about_tables(error: &redb::Error) -> bool {
    use redb::Error::{TableDoesNotExist, TableIsMultimap, TableTypeMismatch};
    matches!(error, TableDoesNotExist(_) | TableIsMultimap(_) | TableTypeMismatch { .. })
}

fn other_format(found: u64, path: &Path) -> OpenError {
    let path = path.to_owned();
    match found {
        0 => OpenError::NotAStore { path },
        found => OpenError::Format { path, found },
    }
}

/// Stores the configured cluster id if the store has none yet. Returns the id that is stored
/// afterwards.
fn pin_configured_cluster(
    names: &mut Table<'_, &'static str, &'static str>,
    configured: Option<&ClusterId>,
) -> Result<Option<ClusterId>, StorageFault> {
    let pinned = read_cluster_id(names)?;
    if let (None, Some(configured)) = (&pinned, configured) {
        names.insert(name::CLUSTER_ID, configured.as_str())?;
        return Ok(Some(configured.clone()));
    }
    Ok(pinned)
}

fn refuse_other_cluster(
    configured: Option<&ClusterId>,
    pinned: Option<ClusterId>,
    path: &Path,
) -> Result<(), OpenError> {
    match (configured, pinned) {
        (Some(configured), Some(pinned)) if *configured != pinned => Err(OpenError::WrongCluster {
            path: path.to_owned(),
            configured: configured.clone(),
            pinned,
        }),
        _ => Ok(()),
    }
}

/// Raises the stored floor, the smallest token that the store accepts. A smaller setting does not
/// lower it.
///
/// Marks below the floor are deleted, because the floor refuses every token that they would refuse.
/// A resource with keys keeps its mark, because the store counts resources by their marks.
fn raise_floor(
    numbers: &mut Table<'_, &'static str, u64>,
    marks: &mut Table<'_, &'static str, MarkRow>,
    values: &Table<'_, (&'static str, &'static str), ValueRow>,
    configured: Floor,
) -> Result<(), StorageFault> {
    let stored = Floor::new(read_number(numbers, number::FLOOR)?);
    if configured < stored && configured != Floor::NONE {
        warn!(%configured, %stored, "the setting `floor` is ignored, because the stored floor is higher");
    }
    let floor = stored.raised_to(configured);
    if floor == Floor::new(read_number(numbers, number::TIDIED_FLOOR)?) {
        return Ok(());
    }
    numbers.insert(number::FLOOR, floor.get())?;
    numbers.insert(number::TIDIED_FLOOR, floor.get())?;
    let mut failed = None;
    // So that no version comes back of a resource whose mark is deleted.
    let mut first_revision = read_number(numbers, number::FIRST_REVISION)?;
    marks.retain(|resource, (token, _, revision, _)| {
        if token >= floor.get() {
            return true;
        }
        let stays = has_keys(values, resource).unwrap_or_else(|fault| {
            failed = Some(fault);
            true
        });
        if !stays {
            first_revision = first_revision.max(revision);
        }
        stays
    })?;
    numbers.insert(number::FIRST_REVISION, first_revision)?;
    failed.map_or(Ok(()), Err)
}

fn has_keys(
    values: &impl ReadableTable<(&'static str, &'static str), ValueRow>,
    resource: &str,
) -> Result<bool, StorageFault> {
    match values.range((resource, "")..)?.next() {
        Some(row) => Ok(row?.0.value().0 == resource),
        None => Ok(false),
    }
}

/// Refuses a database that has fewer commits than its commit marker records, or that belongs to
/// another store than this file. `store_id` is `None` for a new database, because there is no id to
/// compare.
pub(crate) fn refuse_if_behind(
    path: &Path,
    store_id: Option<u64>,
    found: u64,
    last_commit: LastCommit,
) -> Result<(), OpenError> {
    let marker = path.with_file_name(directory::COMMIT_MARKER);
    match last_commit {
        LastCommit::At { store, .. } if store_id.is_some_and(|id| id != store) => {
            Err(OpenError::OtherStore { path: path.to_owned(), marker })
        }
        LastCommit::At { commits: answered, .. } if answered > found => {
            Err(OpenError::Behind { path: path.to_owned(), marker, found, answered })
        }
        LastCommit::At { .. } => Ok(()),
        LastCommit::None if found == 0 => Ok(()),
        LastCommit::None | LastCommit::Unreadable => {
            warn!(
                "store.commit-marker is missing or unreadable, so an old copy of the database would not be noticed"
            );
            Ok(())
        }
    }
}
