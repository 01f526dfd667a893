//! What the backups of a cluster and of a store have in common.

use std::io::Read;

/// How many bytes of a file are read to recognise a backup. A whole cluster backup fits within this
/// size.
pub const START_BYTES: u64 = 1 << 20;

/// A message for the operator about a backup that is being read.
pub enum Notice {
    /// How far the verification has come.
    Progress(String),
    /// A setting of the backup is read with a different value.
    Warning(String),
}

/// A kind of backup. A value describes one file.
pub trait Backup: Sized + Send + 'static {
    /// "cluster" or "store".
    const KIND: &'static str;
    /// Whether a terminal would damage the file.
    const IS_BINARY: bool;

    /// Recognises a backup of this kind by its first bytes. It may be damaged.
    fn is_backup(start: &[u8]) -> bool;

    /// Reads a backup as far as its [source](Self::source). `None` if these bytes are damaged.
    fn source_of(file: impl Read, report: fn(Notice)) -> Option<String>;

    /// Reads and checks a whole backup. The error says what is wrong with it.
    fn verify(file: impl Read, report: fn(Notice)) -> Result<Self, String>;

    /// Identifies the cluster or the store that the backup is from.
    fn source(&self) -> String;
}
