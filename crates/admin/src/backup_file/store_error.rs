//! The errors of all formats of a store's backup.

use std::io;

/// Why a file cannot be read as a backup.
#[derive(Debug, thiserror::Error)]
pub enum BadBackup {
    /// A read has failed.
    #[error("it cannot be read: {0}")]
    Read(io::Error),
    /// The file has no known head.
    #[error(
        "it is not a store backup of this version; pass a file of `leasehold data backup`, and \
         decompress it first if it is compressed"
    )]
    Foreign,
    /// The file is truncated.
    #[error(
        "it ends too early, because the backup was interrupted or the file was truncated; use \
         another backup"
    )]
    Cut,
    /// The part at this offset is damaged.
    #[error("it is damaged in or after byte {0}; use another backup")]
    Damaged(u64),
    /// The file differs from the one that was verified.
    #[error("it was replaced during the restore; run the restore again")]
    Replaced,
    /// A pipe cannot be copied to a temporary file.
    #[error(
        "a backup from before version 0.1.0 must be read twice, but the copy to a temporary file \
         has failed: {0}; pass a file instead of a pipe, or set TMPDIR"
    )]
    Copy(io::Error),
}

impl From<io::Error> for BadBackup {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Cut,
            _ => Self::Read(error),
        }
    }
}
