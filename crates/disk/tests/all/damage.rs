//! Tests that recovery detects corruption, and leaves a corrupt disk unmodified.
use crate::support::damage::{damage, read_back, record_ranges, small_log};
use crate::support::{DATA_START, DISK_ID, append, open, payloads, preallocated, segments};
use leasehold_disk::{DamageKind, RecordRef, RecordStream, SyncEvidence, replace_atomically};
use leasehold_fake_disk::{FakeDisk, UnsyncedChange};

#[test]
fn every_bit_flip_in_a_record_is_reported_with_its_offset() {
    let (disk, _) = small_log();
    for file in segments(&disk) {
        for range in record_ranges(&disk.contents(&file).unwrap()) {
            for bit in range.start * 8..range.end * 8 {
                let disk = disk.image();
                disk.flip_bit(&file, bit).unwrap();
                let damage = damage(&disk);
                assert_eq!((&damage.file, damage.offset), (&file, range.start), "bit {bit}");
            }
        }
    }
}

#[test]
fn every_bit_flip_outside_records_is_detected_or_harmless() {
    let (disk, acknowledged) = small_log();
    let (mut found, mut harmless) = (0, 0);
    let all_names = disk.names();
    for file in &all_names {
        let bytes = disk.contents(file).unwrap();
        let used = bytes.len() as u64 * 8;
        // Flip every bit in the first 80 bytes of each block, which contain all headers and
        // markers. Elsewhere, flip every 61st bit.
        let dense = |bit: &u64| *bit % 32_768 < 640 || bit.is_multiple_of(61);
        for bit in (0..used).filter(dense) {
            let disk = disk.image();
            disk.flip_bit(file, bit).unwrap();
            match read_back(&disk) {
                Ok(records) => {
                    assert_eq!(records, acknowledged, "{file} bit {bit}");
                    harmless += 1;
                }
                Err(error) => {
                    assert!(error.to_string().contains(file), "{error}");
                    found += 1;
                }
            }
        }
    }
    assert!(found > 2_000 && harmless > 2_000, "{found} found, {harmless} harmless");
}

#[test]
fn a_torn_tail_does_not_hide_an_earlier_bit_flip() {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = RecordStream::open(disk.mount(), preallocated()).unwrap();
    append(&mut stream, &["first"], false);
    append(&mut stream, &["second", "third"], false);
    disk.lose_power_at(2);
    let tail = [RecordRef { kind: 7, payload: &[b'y'; 700] }; 4];
    stream.append_group(&tail, Vec::new, false).unwrap_err();
    let lost = DATA_START + 2 * 4_096 + 1_024;
    disk.crash_keeping(
        |change| !matches!(change, UnsyncedChange::Sector { offset, .. } if offset == lost),
    );
    let file = &segments(&disk)[0];
    let acknowledged = ["first", "second", "third"];
    assert_eq!(read_back(&disk.image()).unwrap(), acknowledged);
    for range in record_ranges(&disk.contents(file).unwrap()) {
        for bit in range.start * 8..range.end * 8 {
            let disk = disk.image();
            disk.flip_bit(file, bit).unwrap();
            if range.start < DATA_START + 2 * 4_096 {
                assert_eq!(damage(&disk).offset, range.start);
            } else {
                assert_eq!(read_back(&disk).unwrap(), acknowledged);
            }
        }
    }
}

/// A log that ends with a vote, after a power cut that lost all unsynced markers.
fn log_ending_in_vote(seal: bool) -> FakeDisk {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = open(&disk);
    append(&mut stream, &["vote 1"], true);
    append(&mut stream, &["vote 2"], seal);
    disk.crash_keeping(|_| false);
    disk
}

fn flip_the_last_vote(disk: &FakeDisk, bit_of_record: u64) {
    let file = &segments(disk)[0];
    let vote = DATA_START + 2 * 4_096;
    disk.flip_bit(file, vote * 8 + bit_of_record).unwrap();
}

#[test]
fn a_bit_flip_in_a_sealed_record_group_is_detected_without_a_sync_marker() {
    for bit in 0..(56 + 6) * 8 {
        let disk = log_ending_in_vote(true);
        flip_the_last_vote(&disk, bit);
        let damage = damage(&disk);
        assert_eq!(damage.offset, DATA_START + 2 * 4_096);
        let seal = SyncEvidence::LaterRecord { offset: DATA_START + 3 * 4_096 };
        assert_eq!(damage.kind, DamageKind::RecordLost { group: 3, evidence: seal });
    }
}

#[test]
fn a_bit_flip_in_the_log_tail_counts_as_a_torn_write_without_a_seal_or_sync_marker() {
    let disk = log_ending_in_vote(false);
    flip_the_last_vote(&disk, 58 * 8);
    assert_eq!(read_back(&disk).unwrap(), ["vote 1"]);
}

#[test]
fn a_bit_flip_in_the_log_tail_is_reported_as_corruption_if_the_sync_marker_exists() {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = open(&disk);
    append(&mut stream, &["vote 1"], true);
    append(&mut stream, &["vote 2"], false);
    disk.crash_keeping(|_| true);
    flip_the_last_vote(&disk, 58 * 8);
    assert_eq!(
        damage(&disk).kind,
        DamageKind::RecordLost { group: 3, evidence: SyncEvidence::SyncMarker }
    );
}

#[test]
fn recovery_uses_the_other_sync_marker_if_one_is_corrupt() {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = open(&disk);
    append(&mut stream, &["a"], false);
    append(&mut stream, &["b"], false);
    disk.kill_process();
    let file = &segments(&disk)[0];
    // The first sync marker covers group 1, and the second covers group 2.
    for (marker_block, still_found) in [(1, true), (2, false)] {
        let disk = disk.image();
        disk.flip_bit(file, marker_block * 32_768 + 70).unwrap();
        disk.flip_bit(file, (DATA_START + 4_096) * 8).unwrap();
        assert_eq!(read_back(&disk).is_err(), still_found);
        disk.flip_bit(file, DATA_START * 8).unwrap();
        damage(&disk);
    }
}

#[test]
fn segment_truncation_is_reported_as_corruption_unless_all_records_are_intact() {
    let (disk, acknowledged) = small_log();
    for file in segments(&disk) {
        let bytes = disk.contents(&file).unwrap();
        let end = record_ranges(&bytes).last().unwrap().end;
        let last = file == *segments(&disk).last().unwrap();
        for len in 0..=bytes.len() as u64 {
            if !len.is_multiple_of(97) && len.abs_diff(end) > 300 {
                continue;
            }
            let disk = disk.image();
            disk.truncate(&file, len).unwrap();
            if len < end {
                assert_eq!(damage(&disk).file, file, "cut at {len}");
            } else {
                assert_eq!(read_back(&disk).unwrap(), acknowledged, "last: {last}, cut at {len}");
            }
        }
    }
}

#[test]
fn an_unacknowledged_record_group_is_kept_or_dropped_atomically_after_truncation() {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = RecordStream::open(disk.mount(), preallocated()).unwrap();
    append(&mut stream, &["acknowledged"], false);
    disk.lose_power_at(2);
    let tail = [RecordRef { kind: 7, payload: b"in flight" }; 3];
    stream.append_group(&tail, Vec::new, false).unwrap_err();
    disk.crash_keeping(|_| true);
    let file = &segments(&disk)[0];
    let end = record_ranges(&disk.contents(file).unwrap()).last().unwrap().end;
    for len in DATA_START + 4_096..end + 100 {
        let disk = disk.image();
        disk.truncate(file, len).unwrap();
        let expected = if len < end { 1 } else { 4 };
        assert_eq!(read_back(&disk).unwrap().len(), expected, "cut at {len}");
        // The stream must continue to work after the truncation.
        append(&mut open(&disk).0, &["next"], false);
        assert_eq!(payloads(&open(&disk).1).len(), expected + 1);
    }
}

#[test]
fn a_zeroed_page_is_detected_or_harmless() {
    let (disk, acknowledged) = small_log();
    for file in segments(&disk) {
        let bytes = disk.contents(&file).unwrap();
        for page in 0..bytes.len() / 4_096 {
            let mut zeroed = bytes.clone();
            zeroed[page * 4_096..][..4_096].fill(0);
            let disk = disk.image();
            disk.overwrite(&file, &zeroed).unwrap();
            let was_used = bytes[page * 4_096..][..4_096].iter().any(|byte| *byte != 0);
            match read_back(&disk) {
                Ok(records) => {
                    assert_eq!(records, acknowledged);
                    assert!(!was_used || page == 1 || page == 2, "page {page} was used");
                }
                Err(error) => assert!(was_used, "{error}"),
            }
        }
    }
}

#[test]
fn a_corruption_error_contains_the_location_the_cause_and_the_fix() {
    let disk = log_ending_in_vote(true);
    flip_the_last_vote(&disk, 400);
    assert_eq!(
        damage(&disk).to_string(),
        "segment-00000000000000000001 is damaged at byte 20480: a synced record (group 3) is \
         missing or altered; the later record at byte 24576 proves that it was synced; a node that \
         lost data must not vote, so replace it: move the files out of its data directory, \
         start it again, and run \
         `leasehold cluster replace NAME`"
    );
}

#[test]
fn an_inconsistent_manifest_is_refused_despite_a_valid_checksum() {
    // The oldest segment, the newest segment, the last synced group, and the number of starts.
    for numbers in [[2_u64, 1, 0, 1], [1, 1, 0, u64::MAX]] {
        let disk = FakeDisk::new(1);
        append(&mut open(&disk).0, &["acknowledged"], true);
        let payload = [&DISK_ID.0[..], &numbers.map(u64::to_le_bytes).concat()].concat();
        replace_atomically(&*disk.mount(), "stream-manifest", &payload).unwrap();
        assert_eq!(damage(&disk).file, "stream-manifest");
    }
}
