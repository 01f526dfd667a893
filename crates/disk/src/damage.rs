//! Errors from reading a file or a record stream, with advice for the operator.

use crate::error::DiskFault;
use crate::ids::DiskId;

/// The advice to the operator for all kinds of corruption. It assumes that a majority of the nodes
/// still has the data.
pub const ADVICE: &str = "a node that lost data must not vote, so replace it: move the files \
     out of its data directory, start it again, and run `leasehold cluster replace NAME`";

/// Why a file or a stream cannot be read. Nothing was modified, except perhaps after
/// [`OpenError::Fault`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    /// Data that was durable is missing or altered.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The file was written by another version of this program.
    #[error(
        "{file} has format version {found}, but this program reads only {supported}; start this \
         node with the program version that wrote the file"
    )]
    UnsupportedVersion {
        /// The file.
        file: String,
        /// The format version of the file.
        found: u32,
        /// The only version that this binary reads.
        supported: u32,
    },
    /// The file belongs to another disk.
    #[error("{file} belongs to disk {found}, not to this disk {expected}; {ADVICE}")]
    ForeignDisk {
        /// The file.
        file: String,
        /// The id of this disk.
        expected: DiskId,
        /// The disk id in the file.
        found: DiskId,
    },
    /// The disk failed.
    #[error(transparent)]
    Fault(#[from] DiskFault),
}

/// Corruption in a file: its location and kind. The message includes advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} is damaged{}: {kind}; {ADVICE}", at_byte(*offset))]
pub struct Damage {
    /// The file.
    pub file: String,
    /// The offset of the first damaged byte, or 0 if the damage concerns the whole file.
    pub offset: u64,
    /// The kind of damage.
    pub kind: DamageKind,
}

impl Damage {
    pub(crate) fn new(file: impl Into<String>, offset: u64, kind: DamageKind) -> Self {
        Self { file: file.into(), offset, kind }
    }

    pub(crate) fn whole_file(file: &str, what: &'static str) -> Self {
        Self::new(file, 0, DamageKind::WholeFile(what))
    }
}

fn at_byte(offset: u64) -> String {
    if offset == 0 { String::new() } else { format!(" at byte {offset}") }
}

/// Kinds of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DamageKind {
    /// A record that was durable is missing or altered.
    #[error(
        "a synced record (group {group}) is missing or altered; {evidence} proves that it was \
         synced"
    )]
    RecordLost {
        /// The number of the record's group in the stream.
        group: u64,
        /// What proves that the record was synced.
        evidence: SyncEvidence,
    },
    /// The first block of a segment is altered, or the file is not a segment.
    #[error("its first block is not a segment header")]
    HeaderUnreadable,
    /// The file has the name of another segment.
    #[error("it holds segment {found}: files were swapped or renamed")]
    WrongSegment {
        /// The number of the segment that the file really contains.
        found: u64,
    },
    /// The segment does not continue the previous segment.
    #[error("it does not continue segment {previous}: one of the two is an old copy")]
    BrokenChain {
        /// The number of the segment before this one.
        previous: u64,
    },
    /// A segment or the manifest is missing.
    #[error("the file is missing")]
    Missing,
    /// The manifest is older than the segments.
    #[error(
        "it lists no segment after {newest}, but a newer segment exists: this file is an old copy"
    )]
    OldManifest {
        /// The newest segment that the manifest lists.
        newest: u64,
    },
    /// A file other than a segment is damaged. The string describes the damage.
    #[error("{0}")]
    WholeFile(&'static str),
}

/// The evidence that a lost record had been durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyncEvidence {
    /// A later record, which was written only after the lost record's group was synced.
    #[error("the later record at byte {offset}")]
    LaterRecord {
        /// The offset of the later record in the same segment.
        offset: u64,
    },
    /// The next segment, which was created only after the lost record's group was synced.
    #[error("the next segment")]
    NextSegment,
    /// The sync marker at the start of the segment, which records the last synced group.
    #[error("the sync marker at the start of this file")]
    SyncMarker,
    /// The manifest, which also records a synced group.
    #[error("the manifest")]
    Manifest,
}
