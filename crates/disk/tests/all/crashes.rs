//! Cuts the power at every operation. All acknowledged records must survive, in order. A group that
//! was being appended survives completely or not at all.
use crate::support::model::{Step, StreamModel, script};
use crate::support::{DATA_START, append, open, payloads, preallocated, segments, try_open};
use leasehold_disk::{GroupPosition, RecordRef, RecordStream};
use leasehold_fake_disk::{FakeDisk, UnsyncedChange};
use proptest::prelude::*;

/// The number of writes and fsyncs in a whole run.
fn operations(steps: &[Step]) -> u64 {
    let disk = FakeDisk::new(0);
    assert!(StreamModel::default().run(&disk, steps));
    disk.writes() + disk.syncs()
}

/// Runs the script until the power fails at `operation`. Returns the disk after the power cut.
fn run_until(operation: u64, seed: u64) -> (FakeDisk, StreamModel) {
    let disk = FakeDisk::new(seed);
    disk.lose_power_at(operation);
    let mut model = StreamModel::default();
    assert!(!model.run(&disk, &script()), "the power failed at {operation}");
    disk.crash();
    (disk, model)
}

#[test]
fn acknowledged_records_survive_a_power_cut_at_any_write_or_fsync() {
    let (mut torn, mut in_flight_kept) = (0, 0);
    for operation in 1..=operations(&script()) {
        for seed in 0..60 {
            let (disk, mut model) = run_until(operation, seed);
            let (stream, records, report) = open(&disk);
            drop(stream);
            model.check(&records);
            torn += u64::from(report.torn.is_some());
            in_flight_kept += u64::from(
                model.in_flight.last().is_some()
                    && payloads(&records).last() == model.in_flight.last(),
            );
            model.settle(&records);
            // The stream must continue to work.
            assert!(model.run(&disk, &script()[..6]));
            disk.crash();
            model.check(&open(&disk).1);
        }
    }
    assert!(
        torn > 200 && in_flight_kept > 500,
        "{torn} torn, {in_flight_kept} kept: too little coverage"
    );
}

#[test]
fn a_power_cut_during_recovery_loses_nothing() {
    let mut cut_short = 0;
    for operation in 1..=operations(&script()) {
        let (disk, model) = run_until(operation, operation);
        cut_short += recover_with_power_cuts(&disk, &model);
        // Repeat with a killed process, whose last writes are readable but not durable.
        let disk = FakeDisk::new(operation);
        disk.lose_power_at(operation);
        let mut model = StreamModel::default();
        assert!(!model.run(&disk, &script()));
        disk.kill_process();
        cut_short += recover_with_power_cuts(&disk, &model);
    }
    assert!(cut_short > 5_000, "only {cut_short} recoveries were interrupted");
}

/// Cuts the power at each step of a recovery, with several seeds, and checks the records that the
/// next recovery returns.
fn recover_with_power_cuts(disk: &FakeDisk, model: &StreamModel) -> u64 {
    let mut cut_short = 0;
    for step in 1.. {
        for seed in 0..8 {
            let disk = disk.image_with_seed(seed);
            disk.lose_power_at(step);
            let Err(_) = try_open(&disk) else { return cut_short };
            disk.crash();
            cut_short += 1;
            model.check(&open(&disk).1);
        }
    }
    unreachable!("a recovery ends")
}

#[test]
fn segment_removal_after_a_power_cut_keeps_the_newest_nonempty_segment() {
    let mut empty_segments = 0;
    for operation in 1..=operations(&script()) {
        let (disk, _) = run_until(operation, operation);
        let (mut stream, before, _) = open(&disk);
        let newest = segments(&disk).len();
        let newest_with_records = before.last().map_or(0, |record| record.position.segment);
        empty_segments += u64::from(
            newest > 1 && !segments(&disk)[newest - 1].ends_with(&newest_with_records.to_string()),
        );
        stream.remove_segments_before(GroupPosition { segment: u64::MAX, offset: 0 }).unwrap();
        let (_, after, _) = open(&disk);
        let kept: Vec<_> =
            before.into_iter().filter(|r| r.position.segment == newest_with_records).collect();
        assert_eq!(payloads(&after), payloads(&kept), "operation {operation}");
    }
    assert!(empty_segments > 0, "no power cut left a segment without a group");
}

#[test]
fn recovered_records_survive_the_next_power_cut() {
    for operation in 1..=operations(&script()) {
        // Kills the process instead of cutting the power, so that unsynced data stays readable.
        let disk = FakeDisk::new(operation);
        disk.lose_power_at(operation);
        StreamModel::default().run(&disk, &script());
        disk.kill_process();
        let (_, before, _) = open(&disk);
        disk.crash_keeping(|_| false);
        let (_, after, _) = open(&disk);
        assert_eq!(payloads(&before), payloads(&after), "killed at operation {operation}");
    }
}

#[test]
fn acknowledged_records_survive_any_failed_write_or_fsync() {
    let whole = FakeDisk::new(0);
    assert!(StreamModel::default().run(&whole, &script()));
    for n in 1..=whole.writes() {
        check_after_fault(n, |disk| disk.fail_write_at(n));
    }
    for n in 1..=whole.syncs() {
        check_after_fault(n, |disk| disk.fail_sync_at(n));
    }
}

fn check_after_fault(seed: u64, plan: impl Fn(&FakeDisk)) {
    for power_cut in [false, true] {
        let disk = FakeDisk::new(seed);
        plan(&disk);
        let mut model = StreamModel::default();
        assert!(!model.run(&disk, &script()), "operation {seed} failed");
        if power_cut {
            disk.crash()
        } else {
            disk.kill_process()
        }
        model.check(&open(&disk).1);
        disk.crash();
        model.check(&open(&disk).1);
    }
}

/// A disk with one acknowledged record and a torn group, which was written but not synced. `keep`
/// gets the offset of each sector in the group, and decides whether the power cut kept the sector.
fn torn_group(records: &[Vec<u8>], keep: impl Fn(u64) -> bool) -> FakeDisk {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = RecordStream::open(disk.mount(), preallocated()).unwrap();
    let start = append(&mut stream, &["acknowledged"], false).offset + 4_096;
    write_without_sync(&disk, &mut stream, records);
    disk.crash_keeping(|change| match change {
        UnsyncedChange::Sector { offset, .. } if offset >= start => keep(offset - start),
        _ => true,
    });
    disk
}

fn write_without_sync(disk: &FakeDisk, stream: &mut RecordStream, records: &[Vec<u8>]) {
    let records: Vec<RecordRef<'_>> =
        records.iter().map(|payload| RecordRef { kind: 7, payload }).collect();
    disk.lose_power_at(2);
    stream.append_group(&records, Vec::new, false).unwrap_err();
}

#[test]
fn the_fake_disk_injects_a_power_cut_only_when_a_write_reaches_the_given_size() {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = RecordStream::open(disk.mount(), preallocated()).unwrap();
    disk.lose_power_in_write_of(600);
    append(&mut stream, &["small"], false);
    let large = [RecordRef { kind: 7, payload: &[b'x'; 600] }];
    stream.append_group(&large, Vec::new, false).unwrap_err();
    disk.crash_keeping(|_| false);
    assert_eq!(payloads(&open(&disk).1), ["small"]);
}

#[test]
fn a_last_record_group_with_a_missing_middle_record_is_dropped_as_a_torn_write() {
    let records: Vec<Vec<u8>> = (0..5).map(|n| vec![b'a' + n; 968]).collect();
    // Each record takes 1 KiB, two sectors.
    let disk = torn_group(&records, |offset| offset / 1_024 != 1);
    let (_, records, report) = open(&disk);
    assert_eq!(payloads(&records), ["acknowledged"]);
    let torn = report.torn.unwrap();
    assert_eq!((torn.offset, torn.group), (DATA_START + 4_096, 2));
}

#[test]
fn a_torn_tail_is_overwritten_with_zeros() {
    let records: Vec<Vec<u8>> = (0..5).map(|n| vec![b'a' + n; 2_000]).collect();
    for lost in 0..20 {
        let disk = torn_group(&records, |offset| offset / 512 != lost);
        let (_, _, report) = open(&disk);
        let torn = report.torn.unwrap();
        let bytes = disk.contents(&torn.file).unwrap();
        let behind = &bytes[torn.offset as usize..];
        assert!(behind.iter().all(|byte| *byte == 0), "sector {lost} lost");
    }
}

/// Of everything written after `from`, keeps only the block with the number `kept`.
fn keep_block(from: u64, kept: u64) -> impl Fn(UnsyncedChange<'_>) -> bool {
    move |change| match change {
        UnsyncedChange::Sector { offset, .. } => offset < from || (offset - from) / 4_096 == kept,
        _ => true,
    }
}

/// A payload whose record fills exactly one block. The group after a torn group reuses its number,
/// and recovery must not combine records of the two.
fn block(fill: u8) -> Vec<u8> {
    vec![fill; 4_040]
}

#[test]
fn recovery_never_combines_records_from_two_torn_writes() {
    for acknowledged in [0, 1] {
        let disk = FakeDisk::new(1);
        let (mut stream, _, _) = RecordStream::open(disk.mount(), preallocated()).unwrap();
        if acknowledged == 1 {
            append(&mut stream, &["acknowledged"], false);
        }
        let from = DATA_START + acknowledged * 4_096;
        write_without_sync(&disk, &mut stream, &[block(b'a'), block(b'b')]);
        disk.crash_keeping(keep_block(from, 1));
        let (mut stream, records, report) = open(&disk);
        assert!(records.len() as u64 == acknowledged && report.torn.is_some());
        write_without_sync(&disk, &mut stream, &[block(b'c'), block(b'd')]);
        disk.crash_keeping(keep_block(from, 0));
        let (_, records, report) = open(&disk);
        assert!(records.len() as u64 == acknowledged && report.torn.is_some());
    }
}

#[test]
fn records_from_a_torn_write_stay_invalid_if_zeroing_fails() {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = RecordStream::open(disk.mount(), preallocated()).unwrap();
    write_without_sync(&disk, &mut stream, &[block(b'a'), block(b'b')]);
    disk.crash_keeping(keep_block(DATA_START, 1));
    // Recovery overwrites the torn group with zeros, but its fsync fails. The zeros are readable
    // although they are not on the disk, so the next recovery sees no torn group.
    disk.fail_sync_at(1);
    try_open(&disk).unwrap_err();
    disk.kill_process();
    let (mut stream, records, report) = open(&disk);
    assert!(records.is_empty() && report.torn.is_none());
    write_without_sync(&disk, &mut stream, &[block(b'a'), block(b'd')]);
    disk.crash_keeping(keep_block(DATA_START, 0));
    let (_, records, report) = open(&disk);
    assert!(records.is_empty() && report.torn.is_some());
}

#[test]
fn summary_records_are_rewritten_if_the_first_write_to_a_segment_was_torn() {
    // The first group of a segment starts with the summary. If recovery kept only the first records
    // of a torn group, the summary would stay incomplete, and the segments before it could be
    // removed.
    let steps = script();
    let mut segment_starts = 0;
    for operation in 1..=operations(&steps) {
        for seed in 0..20 {
            let (disk, mut model) = run_until(operation, seed);
            model.settle(&open(&disk).1);
            if !model.run(&disk, &[Step::Append { lens: vec![10], seal: false }, Step::Remove]) {
                continue;
            }
            let (_, records, _) = open(&disk);
            if segments(&disk).len() == 1 && records[0].position.segment > 1 {
                segment_starts += 1;
                let first = payloads(&records[..2]);
                assert!(
                    first[0].starts_with("vote before") && first[1].starts_with("purge before"),
                    "{first:?}"
                );
            }
        }
    }
    assert!(segment_starts > 100, "only {segment_starts}");
}

#[test]
fn recovery_does_not_mistake_payload_bytes_for_a_record() {
    // Copies a valid record of a later group into a payload.
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = open(&disk);
    for text in ["a", "b", "c", "d"] {
        append(&mut stream, &[text], false);
    }
    let bytes = disk.contents(&segments(&disk)[0]).unwrap();
    let later = bytes[DATA_START as usize + 3 * 4_096..][..64].to_vec();
    let forged = [vec![b'z'; 600], later.clone(), later];
    let disk = torn_group(&forged, |offset| offset >= 512);
    let (_, records, report) = open(&disk);
    assert_eq!(payloads(&records), ["acknowledged"]);
    assert!(report.torn.is_some());
}

fn any_step() -> impl Strategy<Value = Step> {
    let append = (proptest::collection::vec(0_usize..9_000, 1..6), any::<bool>());
    prop_oneof![
        8 => append.prop_map(|(lens, seal)| Step::Append { lens, seal }),
        1 => Just(Step::Remove),
        1 => Just(Step::Extend),
        1 => Just(Step::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn acknowledged_records_survive_random_operations_and_power_cuts(
        seed in any::<u64>(),
        lives in proptest::collection::vec(
            (proptest::collection::vec(any_step(), 1..10), 1_u64..60),
            1..8,
        ),
    ) {
        let disk = FakeDisk::new(seed);
        let mut model = StreamModel::default();
        for (steps, operation) in &lives {
            disk.lose_power_at(*operation);
            model.run(&disk, steps);
            disk.crash();
        }
        model.check(&open(&disk).1);
    }
}
