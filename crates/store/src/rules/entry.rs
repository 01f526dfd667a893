//! Stored values, as reads and backups return them.

use bytes::Bytes;

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's key.
    pub key: String,
    /// The stored bytes.
    pub value: Bytes,
    /// The revision of the write that last changed it.
    pub version: u64,
    /// The token under which the value was written.
    pub token: u64,
}

/// A value in a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackupEntry {
    pub(crate) resource: String,
    /// The caller whose quota the resource counts against.
    pub(crate) creator: u64,
    pub(crate) entry: Entry,
}
