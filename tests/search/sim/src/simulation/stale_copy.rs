//! Predicts whether a node refuses a peer that runs on a stale copy of its disk. Also makes logs
//! longer, so that planted bugs can deceive the peers.

use leasehold_disk::{
    AdmitError, BootId, DiskId, Identity, OpenError, PeerMemory, RecordRef, RecordStream,
    StreamOptions,
};
use leasehold_fake_disk::FakeDisk;

/// Whether the peer with the disk `by` would refuse a node that starts from `copy`. Only the peer's
/// durable state counts, because it may be killed first. Neither disk is modified.
pub(crate) fn is_refused(copy: &FakeDisk, disk_id: DiskId, by: &FakeDisk) -> bool {
    let mount = copy.image().mount();
    let Ok(mut claimed) = Identity::claim(&*mount, disk_id, BootId([0; 16])) else { return false };
    let Ok(found) = groups(copy, disk_id) else { return false };
    if claimed.opened(&*mount, found).is_err() {
        return false;
    }
    let by = by.image();
    by.crash_keeping(|_| false);
    // Clear the injected disk faults, because `admit` writes to the disk and they must not change
    // the result.
    by.set_capacity(None);
    by.cancel_pending_faults();
    let Ok(mut memory) = PeerMemory::open(by.mount()) else { return false };
    // A peer that has never seen this node admits it.
    matches!(memory.admit(disk_id.node_id(), claimed.start), Err(AdmitError::Refused(_)))
}

/// Number of synced record groups that a node would recover from this disk. Reads a copy of the
/// disk.
pub(crate) fn groups(disk: &FakeDisk, disk_id: DiskId) -> Result<u64, OpenError> {
    let (stream, _, _) = RecordStream::open(disk.image().mount(), options(disk_id))?;
    Ok(stream.synced_group())
}

/// Appends no-op records to the log, until it has as many record groups as the peers expect.
pub(crate) fn grow_to(disk: &FakeDisk, disk_id: DiskId, groups: u64) {
    /// The record says that no entry is known to be committed.
    const NOTHING: RecordRef<'static> = RecordRef { kind: 5, payload: &[] };
    let opened = RecordStream::open(disk.mount(), options(disk_id));
    let (mut stream, _, _) = opened.expect("a healthy disk");
    while stream.synced_group() < groups {
        stream.append_group(&[NOTHING], Vec::new, false).expect("a healthy disk");
    }
}

/// Options for the small logs of the simulator.
pub(crate) const fn options(disk_id: DiskId) -> StreamOptions {
    StreamOptions { step_bytes: 16 << 10, ..StreamOptions::new(disk_id) }
}
