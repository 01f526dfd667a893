//! Offline operations on the data directory of a stopped store.

use std::io::Read;
use std::path::Path;

use crate::config::{Config, EngineConfig};
use crate::engine::Counters;
use crate::engine::redb::open_error::OpenError;
use crate::engine::redb::restore::{RestoreError, RestoreOptions, restore_directory};
use crate::engine::redb::verify::verify_directory;

/// Reads and checks the whole database: the checksum of every page, every row, and the invariants
/// between rows. Does not modify data. After a crash it also completes the repair that the next
/// start would do.
///
/// # Errors
/// [`OpenError::InUse`] if the store is running, [`OpenError::Missing`] if there is none, and other
/// errors for damage.
pub fn verify(config: &Config) -> Result<Counters, OpenError> {
    verify_directory(directory(config)?)
}

/// Creates a store with all values of the backup. Returns the number of keys.
pub fn restore(
    config: &Config,
    backup: &mut dyn Read,
    options: RestoreOptions<'_>,
) -> Result<u64, RestoreError> {
    restore_directory(directory(config)?, &config.redb_options(), backup, options)
}

fn directory(config: &Config) -> Result<&Path, OpenError> {
    match config.engine {
        EngineConfig::Embedded => Ok(&config.data_dir),
        EngineConfig::Postgres(_) => Err(OpenError::NotEmbedded),
    }
}
