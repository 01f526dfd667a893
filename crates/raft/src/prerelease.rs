//! Recognises the data directory of a build before 0.1.0, which a node cannot open.
//!
//! Those builds wrote other commands and snapshots under the same data version. Each list of
//! members contains the cluster's initial state, so it shows which encoding the directory has.

use bytes::Bytes;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::LeaseState;
use leasehold_disk::{Disk, Identity, RecordStream, read_checked};
use prost::Message;

use crate::log::record::ENTRY;
use crate::state_machine::snapshot::{self, Sections};

/// Whether a build before 0.1.0 wrote this disk. Changes nothing on the disk.
///
/// Returns false for a disk that cannot be read, because the recovery reports that in more detail.
#[must_use]
pub fn is_prerelease_disk(disk: &dyn Disk) -> bool {
    let Some(pb::Membership { initial_state, .. }) = membership(disk) else { return false };
    // Since 0.1.0, a state ends with the list of revoked tokens. It is empty in an initial state.
    let with_empty_list = [&initial_state[..], &[0]].concat();
    LeaseState::restore(&with_empty_list).is_ok()
}

/// The members in the snapshot, or else the first ones in the log.
fn membership(disk: &dyn Disk) -> Option<pb::Membership> {
    if let Some(bytes) = read_checked(disk, snapshot::FILE).ok()? {
        let Sections { head, .. } = Sections::split(Bytes::from(bytes)).ok()?;
        return pb::SnapshotHead::decode(head).ok()?.membership;
    }
    let (disk_id, mut first) = (Identity::disk_id(disk).ok()??, None);
    let read = RecordStream::read(disk, disk_id, &mut |record| {
        if first.is_none()
            && record.kind == ENTRY
            && let Ok(entry) = pb::Entry::decode(record.payload)
            && let Some(pb::entry::Payload::Membership(members)) = entry.payload
        {
            first = Some(members);
        }
    });
    read.ok().and(first)
}
