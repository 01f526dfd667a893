//! Creates a new store from a backup.

use std::io::Read;
use std::path::{Path, PathBuf};

use leasehold_api::pb::store::v1 as pb;
use leasehold_types::{ClusterId, FencingToken};
use redb::{Database, ReadableTable};

use super::directory;
use super::open::{Options, begin_database, finish_database, lock_directory};
use super::open_error::OpenError;
use super::storage::{checkpoint, publish};
use super::tables::{Tables, number};
use super::verify::verify_directory;
use crate::backup_file::{BackupReader, BadBackup};
use crate::engine::AnyError;
use crate::engine::group::Value;
use crate::fault::StorageFault;
use crate::rules::answer::StoredAnswer;
use crate::rules::mutations::ValueStat;

/// A restore advances the revision by this much, so that the store never reuses a version that a
/// client read after the backup. At a million writes a second, this is enough for twelve days.
const REVISIONS_SKIPPED: u64 = 1 << 40;
/// A restore also skips a random number of revisions below this limit, because two restores of one
/// backup must not give the same versions to different values. `raise_floor` in PostgreSQL does the
/// same.
const REVISIONS_SKIPPED_AT_RANDOM: u64 = 1 << 44;

/// Why a backup was not restored. Unless the disk has failed, the data directory is as before.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant explains it")]
pub enum RestoreError {
    #[error("the backup cannot be restored")]
    Backup { source: AnyError },
    #[error(
        "{path} already contains a store; to replace it, move the files out of its data directory \
         first"
    )]
    NotEmpty { path: PathBuf },
    /// `highest` is the largest token that the store had seen, or refused because of its floor.
    #[error(
        "floor: {floor} is not allowed; it must be above every token issued so far, and {highest} \
         is in the backup. If the cluster was lost or rolled back, run `leasehold cluster restore` \
         with `--above {highest}` first. If no cluster has issued {highest}, pass --mistyped"
    )]
    Floor { floor: FencingToken, highest: u64 },
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// How to restore a backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions<'a> {
    /// The store refuses all smaller tokens. It must be above every token issued so far.
    pub floor: FencingToken,
    /// The cluster that the store belongs to. `None`: the cluster of the backup.
    pub cluster_id: Option<&'a ClusterId>,
    /// The operator has confirmed that tokens and floors above `floor` are mistakes. They are
    /// lowered, instead of failing the restore.
    pub lowers_mistyped: bool,
}

/// See [`crate::restore()`].
pub(crate) fn restore_directory(
    dir: &Path,
    options: &Options,
    backup: &mut dyn Read,
    RestoreOptions { floor, cluster_id, lowers_mistyped }: RestoreOptions<'_>,
) -> Result<u64, RestoreError> {
    let bad = |why: BadBackup| RestoreError::Backup { source: why.into() };
    let mut parts = BackupReader::new(backup).map_err(bad)?;
    let (path, unfinished) = (directory::database(dir), directory::unfinished(dir));
    let (at_directory, at_path) = (OpenError::directory(dir), OpenError::database(&unfinished));
    let (mut marker, _) = lock_directory(dir)?;
    // A supervisor may already have started a store on the empty volume. That store is unbound and
    // empty.
    let has_store = path.try_exists().map_err(at_directory)?;
    if has_store && !verify_directory(dir).is_ok_and(|found| found.cluster_id.is_none()) {
        return Err(RestoreError::NotEmpty { path });
    }
    options.check_cluster(&path, cluster_id.cloned())?;
    let store_id = getrandom::u64().map_err(StorageFault::Random).map_err(at_path)?;
    let _cleanup = Cleanup(dir);
    let (database, mut keys) = (begin_database(dir)?, 0);
    // No value may have the token 0.
    let token_max = (floor.get() - 1).max(1);
    let end = loop {
        let pb::BackupResponse { entries, end } = parts.next().map_err(bad)?;
        if let Some(end) = end {
            break end;
        }
        keys += entries.len() as u64;
        store_entries(&database, entries, token_max).map_err(at_path)?;
    };
    if keys != end.keys {
        return Err(bad(BadBackup::KeyCount { found: keys, expected: end.keys }));
    }
    let highest = end.highest_token.max(end.floor.max(end.highest_prefix_floor).saturating_sub(1));
    if floor.get() <= highest && !lowers_mistyped {
        return Err(RestoreError::Floor { floor, highest });
    }
    let of_backup = ClusterId::new(&end.cluster_id).map_err(|_| bad(BadBackup::Foreign));
    let cluster_id = cluster_id.cloned().map_or(of_backup, Ok)?;
    let skipped = REVISIONS_SKIPPED + store_id % REVISIONS_SKIPPED_AT_RANDOM;
    let first_revision = end.revision.saturating_add(skipped);
    let numbers = [
        (number::STORE_ID, store_id),
        (number::COMMITS, 1),
        (number::REVISION, first_revision),
        (number::FIRST_REVISION, first_revision),
        (number::HIGHEST_TOKEN, end.highest_token.min(token_max)),
        (number::FLOOR, floor.get()),
    ];
    let committed = database.begin_write().map_err(StorageFault::from).and_then(|txn| {
        Tables::open(&txn)?.set(&numbers, Some(&cluster_id))?;
        checkpoint(txn)
    });
    committed.map_err(at_path)?;
    if has_store {
        std::fs::remove_file(&path).map_err(at_directory)?;
    }
    // Overwrites the commit marker, which may be left over from the lost database.
    marker.record_durably(store_id, 1).and_then(|()| directory::sync(dir)).map_err(at_directory)?;
    finish_database(dir, database)?;
    Ok(keys)
}

/// Deletes the unfinished database of a failed restore when it is dropped.
struct Cleanup<'a>(&'a Path);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        if let Err(error) = directory::discard_unfinished(self.0) {
            tracing::warn!(%error, "the unfinished database cannot be deleted");
        }
    }
}

/// Stores the values, and sets each resource's high-water mark from its newest value. The last
/// transaction makes them durable. Tokens above `token_max` are lowered.
fn store_entries(
    database: &Database,
    entries: Vec<pb::BackupEntry>,
    token_max: u64,
) -> Result<(), StorageFault> {
    let txn = database.begin_write()?;
    let (mut tables, answer) = (Tables::open(&txn)?, StoredAnswer::Nothing.to_bytes());
    for pb::BackupEntry { resource, entry, creator } in entries {
        let pb::Entry { key, value, version, token } = entry.unwrap_or_default();
        let token = token.min(token_max);
        let known = tables.marks.get(&*resource)?.map(|row| (row.value().0, row.value().2));
        let (highest, revision) = known.unwrap_or_default();
        tables.marks.insert(
            &*resource,
            (token.max(highest), 0, version.max(revision), creator, &*answer),
        )?;
        let stat = Some(ValueStat { version, bytes: value.len() as u64 });
        tables.write_value((&resource, &key), Value { stat, token, tail: value.into() })?;
    }
    drop(tables);
    publish(txn)
}
