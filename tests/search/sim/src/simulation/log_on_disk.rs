//! Reads from a node's disk which log entries would survive a power failure. The production code
//! reads the records, but this file replays them itself, so that a bug in the log store cannot
//! affect the result.

use std::collections::BTreeMap;

use leasehold_disk::{DiskId, OpenError, Record, RecordStream};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::pb;
use prost::Message;

use super::stale_copy::options;

/// The durable content of a disk at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DurableEntry {
    /// An entry of this term.
    Entry(u64),
    /// The entry was compacted into a snapshot.
    Purged,
    /// No entry.
    Nothing,
    /// Not checked, because the node has lost data or may have.
    Unchecked,
}

/// What the disk would have at `index` if the power failed now and no unsynced write survived.
pub(crate) fn durable_entry(
    disk: &FakeDisk,
    disk_id: DiskId,
    index: u64,
) -> Result<DurableEntry, OpenError> {
    let image = disk.image();
    image.crash_keeping(|_| false);
    image.set_capacity(None);
    let (_, records, _) = RecordStream::open(image.mount(), options(disk_id))?;
    Ok(find(&records, index))
}

const ENTRY: u8 = 2;
const TRUNCATED_AFTER: u8 = 3;
const PURGED: u8 = 4;

fn read<M: Message + Default>(payload: &bytes::Bytes) -> M {
    M::decode(payload.clone()).expect("a node wrote it")
}

fn find(records: &[Record], index: u64) -> DurableEntry {
    let (mut terms, mut purged) = (BTreeMap::new(), None);
    for Record { kind, payload, .. } in records {
        match *kind {
            ENTRY => terms.extend(read::<pb::Entry>(payload).log_id.map(|id| (id.index, id.term))),
            TRUNCATED_AFTER => match read::<pb::Matched>(payload).log_id {
                Some(last) => terms.retain(|index, _| *index <= last.index),
                None => terms.clear(),
            },
            PURGED => purged = purged.max(Some(read::<pb::LogId>(payload).index)),
            _ => {}
        }
    }
    match terms.get(&index) {
        _ if purged >= Some(index) => DurableEntry::Purged,
        Some(term) => DurableEntry::Entry(*term),
        None => DurableEntry::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use leasehold_disk::RecordRef;

    use super::*;

    fn id(term: u64, index: u64) -> pb::LogId {
        pb::LogId { term, index }
    }

    fn entry(term: u64, index: u64) -> Vec<u8> {
        pb::Entry { log_id: Some(id(term, index)), payload: None }.encode_to_vec()
    }

    #[test]
    fn only_synced_and_untruncated_entries_are_durable() {
        let (disk, disk_id) = (FakeDisk::new(1), DiskId([1; 16]));
        let (mut stream, _, _) =
            RecordStream::open(disk.mount(), options(disk_id)).expect("an empty disk");
        let mut append = |kind: u8, payload: Vec<u8>| {
            let record = RecordRef { kind, payload: &payload };
            stream.append_group(&[record], Vec::new, false).expect("a healthy disk");
        };
        let durable_entry = |index| durable_entry(&disk, disk_id, index).expect("a healthy disk");
        for index in 1..=4 {
            append(ENTRY, entry(7, index));
        }
        assert_eq!(
            [3, 4, 5].map(durable_entry),
            [DurableEntry::Entry(7), DurableEntry::Entry(7), DurableEntry::Nothing]
        );
        append(TRUNCATED_AFTER, pb::Matched { log_id: Some(id(7, 3)) }.encode_to_vec());
        append(ENTRY, entry(8, 4));
        assert_eq!([3, 4].map(durable_entry), [DurableEntry::Entry(7), DurableEntry::Entry(8)]);
        append(PURGED, id(7, 3).encode_to_vec());
        assert_eq!(
            [2, 3, 4].map(durable_entry),
            [DurableEntry::Purged, DurableEntry::Purged, DurableEntry::Entry(8)]
        );
        disk.fail_sync_at(1);
        let record = RecordRef { kind: ENTRY, payload: &entry(8, 5) };
        stream.append_group(&[record], Vec::new, false).expect_err("the sync fails");
        assert_eq!([4, 5].map(durable_entry), [DurableEntry::Entry(8), DurableEntry::Nothing]);
    }
}
