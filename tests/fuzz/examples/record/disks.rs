//! Records the files on a node's disk.

use bytes::Bytes;
use leasehold_core::Batch;
use leasehold_disk::{DiskId, Record, RecordRef, RecordStream, StreamOptions, read_checked};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::fuzz::open_snapshot;
use leasehold_raft::pb;
use prost::Message;

use crate::seeds::{Seeds, pieces};

/// The disk id that the targets use.
const TARGETS_DISK: DiskId = DiskId([5; 16]);
const ENTRY: u8 = 2;

pub(crate) fn record(disk: &FakeDisk, seeds: &Seeds) {
    let mount = disk.mount();
    for (kind, name) in [(1, "identity"), (2, "peers"), (3, "stream-manifest")] {
        let payload = read_checked(&*mount, name).expect("whole").expect("there");
        seeds.take("whole_files", kind, &payload);
        seeds.take("whole_files", 0, &file_named_file(&payload));
        if name == "stream-manifest" {
            seeds.take("whole_files", 4, &payload[16..]);
        }
    }
    if let Some(document) = read_checked(&*mount, "snapshot").expect("whole") {
        seeds.take("snapshots", 1, &document[4..]);
        let (_, state) = open_snapshot(Bytes::from(document)).expect("as written");
        seeds.take("snapshots", 0, &state.expect("initialised").snapshot());
    }
    let identity = read_checked(&*mount, "identity").expect("whole").expect("there");
    let own = DiskId(std::array::from_fn(|at| identity[at]));
    let (_, records, _) =
        RecordStream::open(mount, StreamOptions::new(own)).expect("a healthy stream");
    log(&records, seeds);
    segments(&records, seeds);
}

/// The bytes of a whole file with this payload, written under the name that the target reads.
fn file_named_file(payload: &[u8]) -> Vec<u8> {
    let disk = FakeDisk::new(1);
    leasehold_disk::replace_atomically(&*disk.mount(), "file", payload).expect("room");
    disk.contents("file").expect("just written")
}

fn log(records: &[Record], seeds: &Seeds) {
    let with_kind: Vec<Vec<u8>> =
        records.iter().map(|record| [&[record.kind], &record.payload[..]].concat()).collect();
    for record in &with_kind {
        seeds.take("log_records", 0, record);
    }
    for part in with_kind.chunks(24) {
        seeds.take("log_records", 1, &pieces(part.iter().map(Vec::as_slice)));
    }
    let batch_of = |record: &Record| match pb::Entry::decode(&record.payload[..]).ok()?.payload? {
        pb::entry::Payload::Batch(batch) => Some(batch),
        pb::entry::Payload::Membership(_) => None,
    };
    let batches: Vec<Bytes> =
        records.iter().filter(|record| record.kind == ENTRY).filter_map(batch_of).collect();
    for batch in &batches {
        Batch::decode(batch).expect("a node wrote it");
        seeds.take_whole("core_codec", batch.to_vec());
    }
    for part in batches.chunks(16) {
        seeds.take("apply", 0, &pieces(part.iter().map(|batch| &batch[..])));
    }
}

/// Writes the same records to a stream with the disk id of the targets, and records its first
/// segment.
fn segments(records: &[Record], seeds: &Seeds) {
    for part in records.chunks(6) {
        let disk = FakeDisk::new(1);
        let options = StreamOptions { step_bytes: 8_192, ..StreamOptions::new(TARGETS_DISK) };
        let (mut stream, _, _) = RecordStream::open(disk.mount(), options).expect("empty");
        for group in part.chunks(2) {
            let group: Vec<RecordRef<'_>> = group
                .iter()
                .map(|record| RecordRef { kind: record.kind, payload: &record.payload })
                .collect();
            stream.append_group(&group, Vec::new, false).expect("the disk is well");
        }
        let segment = disk.contents("segment-00000000000000000001").expect("the first");
        seeds.take("stream_recovery", 0, &without_zeros(&segment));
    }
}

/// Encodes runs of zeros in two bytes, as the target `stream_recovery` reads them.
fn without_zeros(bytes: &[u8]) -> Vec<u8> {
    let (mut short, mut rest) = (Vec::new(), bytes);
    while let Some((first, behind)) = rest.split_first() {
        let zeros = rest.iter().take_while(|byte| **byte == 0).count();
        let (told, taken) = match zeros {
            0 => {
                short.push(*first);
                rest = behind;
                continue;
            }
            1..64 => (zeros, zeros),
            _ => (127 + (zeros / 64).min(128), (zeros / 64).min(128) * 64),
        };
        short.extend([0, u8::try_from(told).expect("at most 255")]);
        rest = &rest[taken..];
    }
    short
}
