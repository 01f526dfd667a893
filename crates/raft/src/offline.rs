//! Reads the state of a stopped node, for an operator who has lost the other nodes.

use std::sync::Arc;

use leasehold_core::LeaseState;
use leasehold_disk::{Disk, Identity};
use leasehold_types::ClusterId;
use openraft::LogIdOptionExt;
use openraft::entry::EntryPayload;

use crate::library::types::{ClusterKey, Membership};
use crate::log::recover;
use crate::node::start::{StartError, snapshot_mismatch, storage};
use crate::state_machine::apply_to_copy;
use crate::state_machine::snapshot::SnapshotFile;

/// There is a gap between the snapshot and the log.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the log begins after entry {purged}, but the snapshot ends before it")]
struct EntriesMissing {
    purged: u64,
}

/// The cluster and the state of a stopped node. All entries of its log are applied, including
/// uncommitted ones, because a majority without this node may have committed them. Changes nothing
/// on the disk.
///
/// Returns `None` if the node belongs to no cluster.
pub fn read_offline_state(
    disk: &Arc<dyn Disk>,
) -> Result<Option<(ClusterId, LeaseState)>, StartError> {
    let Some(disk_id) = Identity::disk_id(&**disk).map_err(storage)? else { return Ok(None) };
    let (mut state, mut members, mut applied) = (None, Membership::default(), None);
    if let Some((document, _)) = SnapshotFile::new(disk.clone()).load().map_err(storage)? {
        state = document.restore().map_err(storage)?;
        members = document.meta.last_membership.membership().clone();
        applied = document.meta.last_log_id;
    }
    let log = recover::read(&**disk, disk_id).map_err(storage)?;
    if let Some(purged) = log.purged().filter(|purged| Some(*purged) > applied) {
        return Err(snapshot_mismatch(&EntriesMissing { purged: purged.index }));
    }
    for entry in log.range(applied.next_index()..) {
        apply_to_copy(&mut state, entry).map_err(storage)?;
        if let EntryPayload::Membership(listed) = &entry.payload {
            members = listed.clone();
        }
    }
    Ok(ClusterKey::from_members(&members).map(|cluster| cluster.id.clone()).zip(state))
}
