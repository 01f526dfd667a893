//! The identity file: the id of the data directory, and its boot history.
//!
//! Raft is safe only while a node remembers its votes. So a node's id is derived from its disk id,
//! and a wiped disk gets a new node id. The file also holds the boot history. Peers use this
//! history to detect an old copy of the disk (see [`PeerMemory`](crate::PeerMemory)).
//!
//! The payload of the file:
//!
//! ```text
//!  0  disk id, 16 bytes   16  incarnation u64   24  boot id, 16 bytes   40  recovered u64
//! 48  the last starts before this one, 12 bytes each, the oldest first (see `BootHistory`)
//! ```

use crate::atomic::{TEMPORARY_SUFFIX, read_checked, remove_temporaries, replace_atomically};
use crate::bytes_le::{array_at, u64_at};
use crate::damage::{ADVICE, Damage, OpenError};
use crate::disk::Disk;
use crate::error::{DiskFault, io_context};
use crate::ids::{BootId, DiskId};
use crate::peers;
use crate::start::{BootHistory, BootRecord};

const FILE: &str = "identity";
/// Length of the payload without the boot history.
const FIXED_BYTES: usize = 48;

/// The id of a disk, and its boot history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The disk's id. It is chosen at the first start, and never changes.
    pub disk_id: DiskId,
    /// The current boot record. Incarnations are numbered from 1. [`Identity::opened`] sets
    /// `recovered`.
    pub start: BootRecord,
}

/// Why a data directory cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum IdentityError {
    /// There are files, but no identity file. The node has lost data and must not vote.
    #[error(
        "the data directory contains {example:?} but no identity file; check `data_dir`; if it \
         is right, {ADVICE}"
    )]
    Missing {
        /// The name of one of the files.
        example: String,
    },
    /// The incarnation counter has reached its largest value.
    #[error("the incarnation counter is exhausted")]
    Exhausted,
    /// The identity file cannot be read.
    #[error(transparent)]
    Read(#[from] OpenError),
    /// The disk failed.
    #[error(transparent)]
    Fault(#[from] DiskFault),
}

impl Identity {
    /// Registers a new incarnation (one start of a node on this disk). Call this before anything
    /// else is read from the disk or written to it. In an empty directory, this creates the
    /// identity, with `fresh_disk_id` and incarnation 1. Otherwise it adds 1 to the incarnation.
    /// The new boot record is durable on return. So peers never learn of an incarnation that the
    /// disk has not recorded.
    pub fn claim(
        disk: &dyn Disk,
        fresh_disk_id: DiskId,
        boot_id: BootId,
    ) -> Result<Self, IdentityError> {
        let identity = match read_checked(disk, FILE)? {
            Some(bytes) => Self::decode(&bytes)?.next_start(boot_id)?,
            None => {
                require_empty(disk)?;
                remove_temporaries(disk)?;
                peers::create_empty(disk)?;
                let (recovered, past) = (BootRecord::UNOPENED, BootHistory::default());
                let start = BootRecord { incarnation: 1, boot_id, recovered, past };
                Self { disk_id: fresh_disk_id, start }
            }
        };
        remove_temporaries(disk)?;
        replace_atomically(disk, FILE, &identity.encode())?;
        Ok(identity)
    }

    /// Reads the id of a disk without incrementing the incarnation. `None` for an empty disk.
    pub fn disk_id(disk: &dyn Disk) -> Result<Option<DiskId>, IdentityError> {
        let decoded = read_checked(disk, FILE)?.map(|bytes| Self::decode(&bytes));
        Ok(decoded.transpose()?.map(|identity| identity.disk_id))
    }

    /// Persists the number of the newest record group that recovery found. Call this before
    /// appending records or contacting peers, so that every later incarnation can report the
    /// number.
    pub fn opened(&mut self, disk: &dyn Disk, recovered: u64) -> Result<(), DiskFault> {
        self.start.recovered = recovered;
        replace_atomically(disk, FILE, &self.encode())
    }

    fn next_start(self, boot_id: BootId) -> Result<Self, IdentityError> {
        let BootRecord { incarnation, boot_id: last, recovered, past } = self.start;
        let incarnation = incarnation.checked_add(1).ok_or(IdentityError::Exhausted)?;
        let (past, recovered) = (past.and_then(last, recovered), BootRecord::UNOPENED);
        Ok(Self { start: BootRecord { incarnation, boot_id, recovered, past }, ..self })
    }

    fn encode(&self) -> Vec<u8> {
        let BootRecord { incarnation, boot_id, recovered, past } = &self.start;
        let (incarnation, recovered) = (incarnation.to_le_bytes(), recovered.to_le_bytes());
        [&self.disk_id.0[..], &incarnation, &boot_id.0, &recovered, past.bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Result<Self, OpenError> {
        let damaged = |what| Damage::whole_file(FILE, what);
        let (fixed, past) = bytes
            .split_at_checked(FIXED_BYTES)
            .ok_or_else(|| damaged("its payload is too short"))?;
        let (disk_id, incarnation) = (DiskId(array_at(fixed, 0)), u64_at(fixed, 16));
        let past = BootHistory::read(incarnation, past)
            .ok_or_else(|| damaged("its boot records do not match its incarnation counter"))?;
        let (boot_id, recovered) = (BootId(array_at(fixed, 24)), u64_at(fixed, 40));
        Ok(Self { disk_id, start: BootRecord { incarnation, boot_id, recovered, past } })
    }
}

/// Checks that no node has ever started in this directory. Files of an interrupted first start are
/// allowed.
fn require_empty(disk: &dyn Disk) -> Result<(), IdentityError> {
    let names = disk.list().map_err(io_context("list", "the directory"))?;
    for name in names {
        let temporary =
            [FILE, peers::FILE].map(Some).contains(&name.strip_suffix(TEMPORARY_SUFFIX));
        if !temporary && !peers::is_empty_file(disk, &name)? {
            return Err(IdentityError::Missing { example: name });
        }
    }
    Ok(())
}
