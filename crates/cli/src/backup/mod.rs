//! Backup input and output, and the file formats.
//!
//! A thread does the reads or writes, because a pipe can block forever. Meanwhile the async runtime
//! keeps handling the connection, signals and timeouts.

mod cluster;
mod input;
mod kind;
mod store;
mod store_error;
mod store_format_1;
mod target;

pub(crate) use cluster::ClusterBackup;
pub(crate) use input::Input;
pub(crate) use kind::Backup;
pub(crate) use store::{StoreBackup, StoreBackupReader, StoreBackupWriter};
pub(crate) use target::{Output, TargetArgs};

/// The maximum size of one read or write. Each completed one resets the stall timeout.
const CHUNK_BYTES: usize = 64 << 10;
/// A pipe may pause for this many times `--timeout`, because the program at its other end may ask
/// for a password or retry an upload.
const PAUSE_TIMEOUTS: u32 = 30;
