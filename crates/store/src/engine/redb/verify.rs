//! The offline check of a store's whole database.

use redb::Database;

use crate::config::Config;
use crate::engine::redb::commit_marker::CommitMarker;
use crate::engine::redb::contents::broken_invariants;
use crate::engine::redb::directory;
use crate::engine::redb::open::builder;
use crate::engine::redb::open_error::{OpenError, from_database_error};
use crate::engine::redb::setup::{check_format, refuse_if_behind};
use crate::engine::redb::snapshot::{Counters, Snapshot};
use crate::fault::StorageFault;

/// The result of a successful check. Damage is reported as an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifyReport {
    /// Statistics of the store.
    pub counters: Counters,
}

/// Reads and checks the whole database of a stopped store: the checksum of every page, every row,
/// and the invariants between rows. Changes no data. After a crash it also completes the repair
/// that the next start would do.
///
/// # Errors
/// [`OpenError::InUse`] if the store is running, [`OpenError::Missing`] if there is none, and other
/// errors for damage.
pub fn verify(config: &Config) -> Result<VerifyReport, OpenError> {
    OpenError::unless_embedded(config)?;
    let path = directory::database(&config.data_dir);
    if !path.exists() {
        return Err(OpenError::Missing { path });
    }
    let at_path = |source: StorageFault| OpenError::storage(source, &path);
    let database = builder(true).open(&path).map_err(|error| from_database_error(error, &path))?;
    check_format(&database, &path)?;
    let counters = check(&database, config)?;
    database.close().map_err(|error| at_path(error.into()))?;
    Ok(VerifyReport { counters })
}

fn check(database: &Database, config: &Config) -> Result<Counters, OpenError> {
    let path = directory::database(&config.data_dir);
    let at_path = |source: StorageFault| OpenError::storage(source, &path);
    let snapshot = Snapshot::take(database).map_err(at_path)?;
    let counters = snapshot.counters().map_err(at_path)?;
    let last_commit = CommitMarker::read(&directory::commit_marker(&config.data_dir))
        .map_err(|error| at_path(error.into()))?;
    refuse_if_behind(&path, Some(counters.store_id), counters.commits, last_commit)?;
    let broken = broken_invariants(&snapshot).map_err(at_path)?;
    if !broken.is_empty() {
        return Err(OpenError::Damaged { path, broken });
    }
    Ok(counters)
}
