//! Snapshots of the whole state: their format, and the file on disk.
//!
//! The same bytes are stored on disk and sent to peers. They contain a checksum, because the
//! checksum of the file does not protect them on the way to a peer:
//!
//! ```text
//! 0   CRC-32C of all bytes after it       u32
//! 4   format                              u8    (1)
//! 5   initialised                         u8    (0: no state follows the head)
//! 6   length of the head                  u32
//! 10  head: last log entry, members       (`SnapshotHead` of peer.proto)
//! ..  the encoded state, to the end
//! ```
//!
//! There is one snapshot file, which is replaced atomically. A restored state is checked against
//! the invariants before it is used, even in release builds.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::{DecodeError, FrozenState, LeaseState};
use leasehold_disk::{ADVICE, Disk, DiskFault, OpenError, read_checked, replace_atomically};
use parking_lot::Mutex;
use prost::Message;

use crate::identity::OtherCluster;
use crate::library::types::{SnapshotMeta, StoredMembership};
use crate::library::wire::{self, MAY_BE_NEWER};

pub(crate) const FILE: &str = "snapshot";

const FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadSnapshot {
    #[error("the snapshot is damaged: stored checksum {found:08x}, computed {computed:08x}")]
    Checksum { found: u32, computed: u32 },
    /// Another version of this program wrote the snapshot.
    #[error("the snapshot has format {found}, but this version of the program reads only {FORMAT}")]
    Format { found: u8 },
    #[error("the snapshot header is incomplete or malformed")]
    Head,
    #[error("the state in the snapshot cannot be restored")]
    State(#[from] DecodeError),
}

impl BadSnapshot {
    fn first_advice(&self) -> String {
        let is_damaged = matches!(self, Self::Checksum { .. });
        if is_damaged { String::new() } else { format!("{MAY_BE_NEWER}, ") }
    }
}

/// The encoded head and state of a snapshot.
pub(crate) struct Sections {
    pub(crate) head: Bytes,
    state: Option<Bytes>,
}

impl Sections {
    /// Verifies the checksum and the format.
    pub(crate) fn split(mut bytes: Bytes) -> Result<Self, BadSnapshot> {
        let found = bytes.try_get_u32_le().map_err(|_| BadSnapshot::Head)?;
        let computed = crc32c::crc32c(&bytes);
        if found != computed {
            return Err(BadSnapshot::Checksum { found, computed });
        }
        let format = bytes.try_get_u8().map_err(|_| BadSnapshot::Head)?;
        if format != FORMAT {
            return Err(BadSnapshot::Format { found: format });
        }
        let initialised = bytes.try_get_u8().map_err(|_| BadSnapshot::Head)? != 0;
        let head_len = bytes.try_get_u32_le().map_err(|_| BadSnapshot::Head)? as usize;
        if head_len > bytes.len() {
            return Err(BadSnapshot::Head);
        }
        let head = bytes.split_to(head_len);
        Ok(Self { head, state: initialised.then_some(bytes) })
    }
}

/// A decoded snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Document {
    /// The last log entry that the snapshot covers, and the members at that point.
    pub(crate) meta: SnapshotMeta,
    /// The encoded state; `None` before the cluster is initialised.
    state: Option<Bytes>,
}

impl Document {
    /// Verifies the checksum and decodes the header.
    pub(crate) fn open(bytes: Bytes) -> Result<Self, BadSnapshot> {
        let Sections { head, state } = Sections::split(bytes)?;
        Ok(Self { meta: read_head(head).ok_or(BadSnapshot::Head)?, state })
    }

    /// Decodes the state and checks its invariants.
    pub(crate) fn restore(&self) -> Result<Option<LeaseState>, BadSnapshot> {
        Ok(self.state.as_deref().map(LeaseState::restore).transpose()?)
    }
}

/// Checks that a snapshot can be read, and returns its metadata. Does not build its state, because
/// the old and the new state may not both fit in memory.
pub(crate) fn check(bytes: Bytes) -> Result<SnapshotMeta, BadSnapshot> {
    let Document { meta, state } = Document::open(bytes)?;
    state.as_deref().map(LeaseState::check_snapshot).transpose()?;
    Ok(meta)
}

/// Encodes a snapshot. Slow if the state is large.
pub(crate) fn encode(meta: &SnapshotMeta, frozen: Option<&FrozenState>) -> Bytes {
    let head = meta_to_head(meta).encode_to_vec();
    let mut out = Vec::new();
    out.put_u32_le(0);
    out.put_u8(FORMAT);
    out.put_u8(u8::from(frozen.is_some()));
    out.put_u32_le(u32::try_from(head.len()).expect("the members of a cluster fit into 4 GiB"));
    out.put_slice(&head);
    if let Some(frozen) = frozen {
        out = frozen.encode_after(out);
    }
    let checksum = crc32c::crc32c(&out[4..]);
    out[..4].copy_from_slice(&checksum.to_le_bytes());
    out.into()
}

pub(crate) fn meta_to_head(meta: &SnapshotMeta) -> pb::SnapshotHead {
    pb::SnapshotHead {
        last_log_id: meta.last_log_id.map(wire::log_id_to_wire),
        membership: Some(wire::membership_to_wire(meta.last_membership.membership())),
        membership_log_id: meta.last_membership.log_id().map(wire::log_id_to_wire),
    }
}

pub(crate) fn read_head(bytes: Bytes) -> Option<SnapshotMeta> {
    let head = pb::SnapshotHead::decode(bytes).ok()?;
    let membership = wire::membership_from_wire(head.membership?).ok()?;
    let log_id = |id| wire::optional_log_id(id).ok();
    Some(SnapshotMeta {
        last_log_id: log_id(head.last_log_id)?,
        last_membership: StoredMembership::new(log_id(head.membership_log_id)?, membership),
    })
}

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Read(#[from] OpenError),
    #[error("the file {FILE} cannot be used ({}{ADVICE})", .0.first_advice())]
    Bad(#[from] BadSnapshot),
    #[error(transparent)]
    OtherCluster(#[from] OtherCluster),
    #[error("the file {FILE} has disappeared ({ADVICE})")]
    Missing,
    #[error("the file {FILE} was replaced by an older copy ({ADVICE})")]
    Outdated,
}

/// The contents of a snapshot, as openraft passes them around.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// The bytes that a leader has sent.
    Received(Bytes),
    /// The snapshot file. It is not read until a transfer, because openraft mostly needs just the
    /// metadata.
    Stored(SnapshotFile),
}

impl SnapshotData {
    /// Returns the decoded snapshot and its raw bytes. The file may have a newer snapshot by now.
    pub(crate) fn read(self) -> Result<(Document, Bytes), LoadError> {
        match self {
            Self::Received(bytes) => Ok((Document::open(bytes.clone())?, bytes)),
            Self::Stored(file) => file.load()?.ok_or(LoadError::Missing),
        }
    }
}

/// The snapshot file, shared by several tasks. An older snapshot never replaces a newer one.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotFile {
    /// Locked for a whole read or write.
    disk: Arc<Mutex<Arc<dyn Disk>>>,
    newest: Arc<Mutex<Option<SnapshotMeta>>>,
}

impl SnapshotFile {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk: Arc::new(Mutex::new(disk)), newest: Arc::default() }
    }

    /// The metadata of the snapshot that was last loaded or stored. Does not wait for the disk.
    pub(crate) fn meta(&self) -> Option<SnapshotMeta> {
        self.newest.lock().clone()
    }

    /// Reads and checks the snapshot on disk. Returns the decoded snapshot and its raw bytes.
    pub(crate) fn load(&self) -> Result<Option<(Document, Bytes)>, LoadError> {
        let disk = self.disk.lock();
        let Some(bytes) = read_checked(&**disk, FILE)? else { return Ok(None) };
        let bytes = Bytes::from(bytes);
        let document = Document::open(bytes.clone())?;
        if self.meta().is_some_and(|newest| document.meta.last_log_id < newest.last_log_id) {
            return Err(LoadError::Outdated);
        }
        *self.newest.lock() = Some(document.meta.clone());
        Ok(Some((document, bytes)))
    }

    /// Durably replaces the snapshot on disk by `document`, unless the one on disk is newer.
    pub(crate) fn store(&self, meta: &SnapshotMeta, document: &[u8]) -> Result<(), DiskFault> {
        let disk = self.disk.lock();
        if self.meta().is_some_and(|newest| meta.last_log_id <= newest.last_log_id) {
            return Ok(());
        }
        replace_atomically(&**disk, FILE, document)?;
        *self.newest.lock() = Some(meta.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use leasehold_core::Settings;
    use leasehold_fake_disk::FakeDisk;
    use leasehold_types::NodeId;

    use super::*;
    use crate::library::types::{Leadership, LogId, MemberRecord, Membership};

    fn log_id(index: u64) -> LogId {
        LogId::new(Leadership::new(2), index)
    }

    fn meta(index: u64) -> SnapshotMeta {
        let members = [1, 2].map(|id| (NodeId(id.into()), MemberRecord::example(id)));
        let members = Membership::new(vec![[1, 2].map(NodeId).into()], BTreeMap::from(members));
        let members = members.expect("voters are members");
        let last_membership = StoredMembership::new(Some(log_id(0)), members);
        SnapshotMeta { last_log_id: Some(log_id(index)), last_membership }
    }

    fn document(index: u64) -> Bytes {
        encode(&meta(index), Some(&LeaseState::new(Settings::default()).freeze()))
    }

    #[test]
    fn a_snapshot_round_trips_its_metadata_and_state() {
        let opened = Document::open(document(7)).expect("as written");
        assert_eq!(opened.meta, meta(7));
        let state = opened.restore().expect("as written").expect("initialised");
        assert_eq!(state.snapshot(), LeaseState::new(Settings::default()).snapshot());
        let uninitialised = Document::open(encode(&meta(1), None)).expect("as written");
        assert!(uninitialised.restore().expect("as written").is_none());
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let whole = document(7);
        for bit in 0..whole.len() * 8 {
            let mut damaged = whole.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Document::open(damaged.into()).is_err(), "bit {bit}");
        }
        for len in 0..whole.len() {
            assert!(Document::open(whole.slice(..len)).is_err(), "cut to {len}");
        }
    }

    #[test]
    fn loading_a_snapshot_file_that_was_rolled_back_at_runtime_fails() {
        let disk = FakeDisk::new(1).mount();
        let file = SnapshotFile::new(disk.clone());
        file.store(&meta(9), &document(9)).expect("the disk works");
        replace_atomically(&*disk, FILE, &document(5)).expect("the disk works");
        assert!(matches!(file.load(), Err(LoadError::Outdated)));
    }

    #[test]
    fn an_older_snapshot_never_replaces_a_newer_one() {
        let disk = FakeDisk::new(1);
        let file = SnapshotFile::new(disk.mount());
        for index in [5, 9, 7] {
            file.store(&meta(index), &document(index)).expect("the disk works");
        }
        let again = SnapshotFile::new(disk.mount());
        let (loaded, _) = again.load().expect("as written").expect("there is one");
        assert_eq!(loaded.meta.last_log_id, Some(log_id(9)));
        again.store(&meta(8), &document(8)).expect("the disk works");
        let (loaded, _) = again.load().expect("as written").expect("there is one");
        assert_eq!(loaded.meta.last_log_id, Some(log_id(9)));
    }
}
