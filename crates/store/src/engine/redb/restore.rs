//! Makes a new store from a backup.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use leasehold_api::pb::store::v1 as pb;
use leasehold_disk::make_directory;
use leasehold_types::{ClusterId, FencingToken};
use redb::{Database, Durability, ReadableTable};

use crate::backup_file::{BackupReader, BadBackup};
use crate::config::Config;
use crate::engine::redb::directory;
use crate::engine::redb::open::{begin_database, discard_unfinished, finish_database, open_marker};
use crate::engine::redb::open_error::OpenError;
use crate::engine::redb::storage::commit;
use crate::engine::redb::tables::{FORMAT, MARKS, NAMES, NUMBERS, VALUES, name, number};
use crate::fault::StorageFault;
use crate::rules::answer::StoredAnswer;

/// A restore advances the revision by this much, so that no version of a key comes back that a
/// client has read after the backup. At a million writes a second, this is enough for twelve days.
const REVISIONS_SKIPPED: u64 = 1 << 40;
/// A restore also skips a random number of revisions below this one, because two restores of one
/// backup must not give the same versions to different values. `raise_floor` in PostgreSQL does the
/// same.
const REVISIONS_SKIPPED_AT_RANDOM: u64 = 1 << 44;

/// Why a backup was not restored. The data directory holds no store then, unless it held one
/// before.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The file is not a whole backup.
    #[error("{} cannot be restored", .path.display())]
    Backup {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// There is a store in the data directory.
    #[error("{} is a store already; to replace it, move the files out of its data directory first", .path.display())]
    NotEmpty {
        /// The database file.
        path: PathBuf,
    },
    /// The floor would accept tokens that were issued before the backup.
    #[error(
        "floor: {floor} is not allowed; it must be above every token issued so far, and {highest} is in the backup"
    )]
    Floor {
        /// The floor asked for.
        floor: FencingToken,
        /// The largest token that the store had seen, or refused because of its floor.
        highest: u64,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// Makes a store in the configured data directory, with all values of the backup. The store refuses
/// all tokens below `floor`, which must be above every token issued so far. It belongs to
/// `cluster_id`, or to the first cluster that a request names. Returns the number of keys.
///
/// # Errors
/// [`RestoreError`].
pub fn restore(
    config: &Config,
    backup: &Path,
    floor: FencingToken,
    cluster_id: Option<&ClusterId>,
) -> Result<u64, RestoreError> {
    let bad = |source: BadBackup| bad_backup(backup, source);
    let file = File::open(backup).map_err(|error| bad(BadBackup::Read(error)))?;
    let mut parts = BackupReader::new(BufReader::new(file)).map_err(bad)?;

    OpenError::unless_embedded(config)?;
    let dir = &config.data_dir;
    let at_directory = |source| OpenError::Directory { path: dir.clone(), source };
    make_directory(dir).map_err(at_directory)?;
    let path = directory::database(dir);
    let (mut marker, _) = open_marker(dir)?;
    if path.try_exists().map_err(at_directory)? {
        return Err(RestoreError::NotEmpty { path });
    }
    if let (Some(configured), Some(pinned)) = (config.cluster_id.as_ref(), cluster_id)
        && configured != pinned
    {
        let (configured, pinned) = (configured.clone(), pinned.clone());
        return Err(OpenError::WrongCluster { path, configured, pinned }.into());
    }
    let unfinished = directory::unfinished(dir);
    let at_path = |source: StorageFault| OpenError::storage(source, &unfinished);
    // Until the database is there, this keeps the store from starting with nothing, and without a
    // floor.
    let store_id = getrandom::u64().map_err(|error| at_path(StorageFault::Random(error)))?;
    marker.tells_of(store_id);
    marker.note_durably(1).map_err(at_directory)?;
    directory::sync(dir).map_err(at_directory)?;
    let _unfinished = Unfinished(dir);
    let database = begin_database(dir)?;
    let mut keys = 0;
    let end = loop {
        let pb::BackupResponse { entries, end } = parts.next().map_err(bad)?;
        if let Some(end) = end {
            break end;
        }
        keys += entries.len() as u64;
        store_entries(&database, entries).map_err(at_path)?;
    };
    if keys != end.keys {
        let why = format!("it has {keys} keys, but says that they are {}", end.keys);
        return Err(bad_backup(backup, why));
    }
    let highest = end.highest_token.max(end.floor.saturating_sub(1));
    if floor.get() <= highest {
        return Err(RestoreError::Floor { floor, highest });
    }
    let skipped = REVISIONS_SKIPPED + store_id % REVISIONS_SKIPPED_AT_RANDOM;
    let first_revision = end.revision.saturating_add(skipped);
    let numbers = [
        (number::FORMAT, FORMAT),
        (number::STORE_ID, store_id),
        (number::COMMITS, 1),
        (number::REVISION, first_revision),
        (number::FIRST_REVISION, first_revision),
        (number::HIGHEST_TOKEN, end.highest_token),
        (number::FLOOR, floor.get()),
    ];
    finish(&database, &numbers, cluster_id).map_err(at_path)?;
    finish_database(dir, database)?;
    Ok(keys)
}

/// Deletes the unfinished database of a failed restore when it is dropped.
struct Unfinished<'a>(&'a Path);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if let Err(error) = discard_unfinished(self.0) {
            tracing::warn!(%error, "the unfinished database cannot be deleted");
        }
    }
}

fn bad_backup(
    path: &Path,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> RestoreError {
    RestoreError::Backup { path: path.to_owned(), source: source.into() }
}

/// Stores values, and for each resource the mark of its newest one. The last transaction makes them
/// durable.
fn store_entries(database: &Database, entries: Vec<pb::BackupEntry>) -> Result<(), StorageFault> {
    let mut txn = database.begin_write()?;
    txn.set_durability(Durability::None)
        .map_err(|error| StorageFault::Database(Box::new(error.into())))?;
    {
        let (mut marks, mut values) = (txn.open_table(MARKS)?, txn.open_table(VALUES)?);
        let answer = StoredAnswer::Nothing.to_bytes();
        for pb::BackupEntry { resource, entry } in entries {
            let pb::Entry { key, value, version, token } = entry.unwrap_or_default();
            let known = marks.get(resource.as_str())?.map(|row| (row.value().0, row.value().2));
            let (highest, revision) = known.unwrap_or_default();
            let row = (token.max(highest), 0, version.max(revision), &answer[..]);
            marks.insert(resource.as_str(), row)?;
            values.insert((resource.as_str(), key.as_str()), (version, token, &value[..]))?;
        }
    }
    Ok(txn.commit()?)
}

fn finish(
    database: &Database,
    counters: &[(&str, u64)],
    cluster_id: Option<&ClusterId>,
) -> Result<(), StorageFault> {
    let txn = database.begin_write()?;
    {
        let (mut numbers, mut names) = (txn.open_table(NUMBERS)?, txn.open_table(NAMES)?);
        // An empty backup has made no other table.
        drop((txn.open_table(MARKS)?, txn.open_table(VALUES)?));
        for (name, value) in counters {
            numbers.insert(*name, *value)?;
        }
        if let Some(id) = cluster_id {
            names.insert(name::CLUSTER_ID, id.as_str())?;
        }
    }
    commit(txn)
}
