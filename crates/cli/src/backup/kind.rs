//! What the backups of a cluster and of a store have in common.

use std::io::Read;

use crate::output::Show;

/// How many bytes of a file are read to recognise a backup. A whole cluster backup fits within this
/// size.
pub(super) const START_BYTES: u64 = 1 << 20;

/// Describes when a backup was written. Builds before 0.1.0 did not record the time.
pub(super) fn describe_time(time: &str) -> &str {
    if time.is_empty() { "an unknown time" } else { time }
}

/// A kind of backup. A value describes one file.
pub(crate) trait Backup: Show + Sized + Send + 'static {
    /// "cluster" or "store".
    const KIND: &'static str;
    const IS_BINARY: bool;

    /// Recognises a backup of this kind by its first bytes. It may be damaged.
    fn is_backup(start: &[u8]) -> bool;

    /// Reads a backup as far as its [source](Self::source). `None` if these bytes are damaged.
    fn source_of(file: impl Read) -> Option<String>;

    /// Reads and checks a whole backup. The error says what is wrong with it.
    fn verify(file: impl Read) -> Result<Self, String>;

    /// Identifies the cluster or the store that the backup is from.
    fn source(&self) -> String;
}
