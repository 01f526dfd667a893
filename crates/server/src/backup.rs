//! Makes a backup from the disk of a stopped node, for an operator who has lost the other nodes.

use std::path::Path;

use leasehold_api::pb::admin::v1::BackupResponse;
use leasehold_raft::read_offline_state;

use crate::calls::admin::backup_to_wire;
use crate::error::ServeError;
use crate::machine::open_disk;

/// The offline equivalent of the `Backup` RPC. Changes nothing in the directory. `None` if the node
/// does not belong to a cluster.
///
/// # Errors
/// [`ServeError::OpenDisk`] if the node runs, [`ServeError::Read`] if its data is damaged,
/// [`ServeError::Prerelease`] if it is too old.
pub fn offline_backup(data_dir: &Path) -> Result<Option<BackupResponse>, ServeError> {
    let state = read_offline_state(&open_disk(data_dir)?).map_err(ServeError::Read)?;
    Ok(state.map(|(cluster_id, state)| backup_to_wire(cluster_id.to_string(), &state.freeze())))
}
