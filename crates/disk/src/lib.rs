//! Durable files: a write-ahead log, files that are replaced atomically, and the identity of a data
//! directory.
//!
//! All durable state of a node goes through one small trait, [`Disk`]. So the same code runs on a
//! real directory ([`MachineDisk`]) and, in tests, on a simulated disk that crashes on command
//! (`tests/support/fake-disk`).
//!
//! Reading order: [`Disk`] is the interface of a disk. [`RecordStream`] is the write-ahead log.
//! [`replace_atomically`] is for files that are always written as a whole. [`Identity`] and
//! [`PeerMemory`] are two such files. They prevent a node from voting after it has lost data.
//!
//! This crate makes three assumptions about a disk. Data is durable after a successful fsync. A
//! write changes nothing outside the 4 KiB blocks that it covers. Only one fault occurs at a time.
//!
//! The crate does not assume that unsynced writes reach the disk in order, completely, or at all.
//! It also does not assume that data is durable because it can be read, or that a failed fsync can
//! be retried safely (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).
//!
//! This crate deliberately uses no threads, async code, caches, retries, clocks or random numbers.
//! Each call blocks until the disk is done.

mod atomic;
mod buffered_reader;
mod bytes_le;
mod damage;
mod disk;
mod error;
mod identity;
mod ids;
mod machine;
mod manifest;
mod peers;
mod record;
mod recovery;
mod segment;
mod segment_file;
mod start;
mod stream;
mod synced_group;

pub use atomic::{read_checked, read_items, remove_temporaries, replace_atomically, replace_items};
pub use damage::{ADVICE, Damage, DamageKind, OpenError, SyncEvidence};
pub use disk::{Disk, DiskFile};
pub use error::DiskFault;
pub use identity::{Identity, IdentityError};
pub use ids::{BootId, DiskId};
pub use machine::{Location, MachineDisk, OpenDiskError, make_directory, open_private};
pub use peers::{Admission, AdmitError, PeerMemory, PeerRefused, check_start};
pub use record::{GroupPosition, OwnedRecord, Record, RecordRef};
pub use recovery::TornTail;
pub use start::{BOOTS_KEPT, BootHistory, BootRecord};
pub use stream::{AppendError, OpenReport, RecordStream, StreamOptions};
pub use synced_group::SyncedGroup;
