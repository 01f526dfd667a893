//! Planted bugs that the recovery tests must detect.
//!
//! Each bug simulates a missing check. The checks cannot be disabled from here, so the damage is
//! crafted to evade them. For example, checksums are recomputed, or the peers' records of the node
//! are erased.

use std::fmt;

use leasehold_disk::{
    BootId, BootRecord, DiskId, Identity, OwnedRecord, PeerMemory, RecordRef, RecordStream,
    StreamOptions, read_checked, replace_atomically,
};
use leasehold_types::NodeId;

use super::cluster::disk_id;
use super::fixture::{ClusterFixture, LAST_GRANTED};
use super::image::{DiskImage, Interner};
use super::kinds::replace_all;
use crate::simulation::stale_copy;

/// A known bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Mutation {
    /// A bit of a snapshot flips, and its checksum is not verified.
    SnapshotUnchecked,
    /// A bit of a log entry flips, and its checksum is not verified.
    EntryUnchecked,
    /// The last record groups of the log are removed like a torn tail, although they were durable.
    SealedTailCut,
    /// A wiped disk keeps its identity.
    WipedKeepsIdentity,
    /// The other nodes forget how many times a node was started.
    PeersForgotten,
    /// The other nodes forget how far a node's log was synced.
    SyncPositionForgotten,
    /// A store accepts a stale copy of its database.
    CommitMarkerForgotten,
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = clap::ValueEnum::to_possible_value(self);
        f.write_str(word.as_ref().map_or("", |word| word.get_name()))
    }
}

impl Mutation {
    /// Damages the disk of `node`. Returns false if that is not possible.
    pub(crate) fn apply(self, image: &mut DiskImage, node: u64, fixture: &ClusterFixture) -> bool {
        match self {
            Self::SnapshotUnchecked => change_snapshot(image),
            Self::EntryUnchecked => rewrite_log(image, node, |records| {
                let name = LAST_GRANTED.as_bytes();
                let place = records.iter().enumerate().find_map(|(nth, record)| {
                    let found = record.payload.windows(name.len()).position(|bytes| bytes == name);
                    found.map(|at| (nth, at))
                });
                place.is_some_and(|(nth, at)| {
                    let mut bytes = records[nth].payload.to_vec();
                    bytes[at] ^= 1;
                    records[nth].payload = bytes.into();
                    true
                })
            }),
            Self::SealedTailCut => rewrite_log(image, node, |records| {
                records.truncate(records.len().saturating_sub(12));
                true
            }),
            Self::WipedKeepsIdentity => {
                keep_identity(image, node, &fixture.latest[&node]);
                true
            }
            Self::CommitMarkerForgotten => false,
            Self::PeersForgotten => replace_all(image, fixture.stale.get(&node)),
            Self::SyncPositionForgotten => replace_all(image, fixture.live_copies.get(&node)),
        }
    }

    /// Erases the records on a peer's disk that would reveal the damage.
    pub(crate) fn apply_to_peer(self, image: &mut DiskImage) {
        if !matches!(self, Self::PeersForgotten | Self::SyncPositionForgotten) {
            return;
        }
        let disk = image.disk(0);
        let mount = disk.mount();
        let open = || PeerMemory::open(mount.clone()).expect("an undamaged peers file");
        let seen: Vec<(NodeId, BootRecord)> =
            open().seen().map(|(node, start)| (node, start.clone())).collect();
        replace_atomically(&*mount, "peers", &[]).expect("a fake disk works");
        if self == Self::SyncPositionForgotten {
            let mut memory = open();
            for (node, start) in seen {
                memory.admit(node, start).expect("the peer list is empty");
            }
        }
        *image = DiskImage::of(&disk, &mut Interner::default());
    }
}

/// Wipes a disk, but keeps its identity and the length of its log. Peers would notice a change in
/// either.
fn keep_identity(image: &mut DiskImage, node: u64, before: &DiskImage) {
    let disk = DiskImage::default().disk(0);
    let mount = disk.mount();
    // The first start creates all files. Then the old identity replaces the new one.
    Identity::claim(&*mount, DiskId([0; 16]), BootId([0; 16])).expect("an empty fake disk");
    let groups = stale_copy::groups(&before.disk(0), disk_id(node)).expect("an undamaged log");
    stale_copy::grow_to(&disk, disk_id(node), groups);
    *image = DiskImage::of(&disk, &mut Interner::default());
    if let Some(identity) = before.get("identity") {
        image.put("identity", identity.to_vec());
    }
}

fn change_snapshot(image: &mut DiskImage) -> bool {
    let disk = image.disk(0);
    let mount = disk.mount();
    let Ok(Some(mut document)) = read_checked(&*mount, "snapshot") else { return false };
    // Changes a letter in a name, so that the snapshot is still valid but has another state.
    let Some(at) = document.windows(10).position(|bytes| bytes == b"the script") else {
        return false;
    };
    document[at] ^= 1;
    let checksum = crc32c::crc32c(&document[4..]);
    document[..4].copy_from_slice(&checksum.to_le_bytes());
    replace_atomically(&*mount, "snapshot", &document).expect("a fake disk works");
    *image = DiskImage::of(&disk, &mut Interner::default());
    true
}

/// Writes the log again with changed records and correct checksums.
fn rewrite_log(
    image: &mut DiskImage,
    node: u64,
    change: impl FnOnce(&mut Vec<OwnedRecord>) -> bool,
) -> bool {
    let options = StreamOptions::new(disk_id(node));
    let opened = RecordStream::open(image.disk(0).mount(), options);
    let Ok((before, records, _)) = opened else { return false };
    let before = before.synced_group();
    let mut records: Vec<OwnedRecord> = records
        .into_iter()
        .map(|record| OwnedRecord { kind: record.kind, payload: record.payload })
        .collect();
    if !change(&mut records) {
        return false;
    }
    let names: Vec<String> = image.names().map(str::to_owned).collect();
    for name in
        names.iter().filter(|name| name.starts_with("segment-") || *name == "stream-manifest")
    {
        image.remove(name);
    }
    let disk = image.disk(0);
    let options = StreamOptions { step_bytes: 16 << 10, ..options };
    let (mut stream, _, _) =
        RecordStream::open(disk.mount(), options).expect("a fake disk without a stream");
    for record in &records {
        let group = [RecordRef { kind: record.kind, payload: &record.payload }];
        stream.append_group(&group, Vec::new, false).expect("a fake disk works");
    }
    drop(stream);
    // Restores the length of the log, because peers would detect a shorter log.
    stale_copy::grow_to(&disk, disk_id(node), before);
    *image = DiskImage::of(&disk, &mut Interner::default());
    true
}
