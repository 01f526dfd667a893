//! Tests with files that are missing, swapped, outdated or from another disk.
use crate::support::damage::{damage, read_back, small_log};
use crate::support::{append, open, payloads, segments};
use leasehold_disk::{DamageKind, OpenError};
use leasehold_fake_disk::FakeDisk;

const MANIFEST: &str = "stream-manifest";

#[test]
fn a_missing_file_is_reported_by_name() {
    let (disk, _) = small_log();
    for file in disk.names() {
        let disk = disk.image();
        disk.lose(&file).unwrap();
        let damage = damage(&disk);
        assert_eq!((damage.file, damage.kind), (file, DamageKind::Missing));
    }
}

#[test]
fn swapped_segments_are_detected() {
    let (disk, _) = small_log();
    let files = segments(&disk);
    for (one, other) in [(0, 1), (1, 2), (0, 2)] {
        let disk = disk.image();
        let bytes = [one, other].map(|n| disk.contents(&files[n]).unwrap());
        disk.overwrite(&files[one], &bytes[1]).unwrap();
        disk.overwrite(&files[other], &bytes[0]).unwrap();
        let damage = damage(&disk);
        assert_eq!(damage.kind, DamageKind::WrongSegment { found: other as u64 + 1 });
    }
}

#[test]
fn a_stale_copy_of_any_file_is_detected() {
    let disk = FakeDisk::new(1);
    let mut copies: Vec<FakeDisk> = Vec::new();
    for day in 0..5 {
        let (mut stream, _, _) = open(&disk);
        for n in 0..4 {
            append(&mut stream, &[&format!("day {day} entry {n}")], false);
        }
        copies.push(disk.image());
    }
    let (_, records, _) = open(&disk);
    let mut restored = 0;
    for copy in copies {
        for file in copy.names() {
            let old = copy.contents(&file).unwrap();
            if disk.contents(&file).unwrap() == old {
                continue;
            }
            let disk = disk.image();
            disk.overwrite(&file, &old).unwrap();
            match read_back(&disk) {
                // An old manifest that lists the same segments is incomplete, but not wrong.
                Ok(found) => {
                    assert_eq!((file.as_str(), found), (MANIFEST, payloads(&records)));
                }
                Err(OpenError::Damaged(_)) => restored += 1,
                Err(other) => panic!("{other}"),
            }
        }
    }
    assert!(restored >= 6, "only {restored}");
}

#[test]
fn a_segment_from_a_diverged_copy_of_the_disk_is_detected() {
    // The disk was copied, and both copies append different records.
    let disk = FakeDisk::new(1);
    append(&mut open(&disk).0, &["common"], false);
    let other = disk.image();
    for (disk, text) in [(&disk, "ours  "), (&other, "theirs")] {
        let (mut stream, _, _) = open(disk);
        for _ in 0..12 {
            append(&mut stream, &[text], false);
        }
    }
    assert_eq!(segments(&disk), segments(&other));
    for file in &segments(&disk)[..2] {
        let disk = disk.image();
        disk.overwrite(file, &other.contents(file).unwrap()).unwrap();
        assert!(matches!(damage(&disk).kind, DamageKind::BrokenChain { .. }));
    }
}

#[test]
fn an_unsupported_format_version_is_not_reported_as_corruption() {
    let (disk, _) = small_log();
    let version_2 = |bytes: &mut Vec<u8>| {
        bytes[8] = 2;
        let checksum = crc32c::crc32c(&bytes[..12]);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    };
    for file in disk.names() {
        let disk = disk.image();
        let mut bytes = disk.contents(&file).unwrap();
        version_2(&mut bytes);
        disk.overwrite(&file, &bytes).unwrap();
        let error = read_back(&disk).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "{file} has format version 2, but this program reads only 1; start this node with \
                 the program version that wrote the file"
            )
        );
    }
}
