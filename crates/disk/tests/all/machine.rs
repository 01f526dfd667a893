//! Tests of `MachineDisk` on a real directory.
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;

use leasehold_disk::{
    BootId, Disk, DiskId, Identity, MachineDisk, OpenDiskError, RecordRef, RecordStream,
    StreamOptions,
};

#[test]
fn a_data_directory_is_locked_exclusively() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("a/b");
    let disk = MachineDisk::open(&path).unwrap();
    let refused = MachineDisk::open(&path).unwrap_err();
    assert!(
        matches!(&refused, OpenDiskError::InUse { path: named } if *named == path),
        "{refused}"
    );
    drop(disk);
    MachineDisk::open(&path).unwrap();
}

#[test]
fn other_users_cannot_read_the_data_directory() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("data");
    let disk = MachineDisk::open(&path).unwrap();
    disk.create("file", 1).unwrap();
    let mode = |path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(path.clone()), mode(path.join("file"))), (0o700, 0o600));
}

#[test]
fn files_are_created_renamed_listed_and_removed() {
    let parent = tempfile::tempdir().unwrap();
    let disk = MachineDisk::open(parent.path()).unwrap();
    let mut file = disk.create("one", 100_000).unwrap();
    assert_eq!(disk.read("one").unwrap(), vec![0; 100_000]);
    file.write_at(99_998, b"abc").unwrap();
    file.sync().unwrap();
    assert_eq!(file.len().unwrap(), 100_001);
    file.allocate(200_000).unwrap();
    file.allocate(5).unwrap();
    assert_eq!(file.len().unwrap(), 200_000);
    assert_eq!(&disk.read("one").unwrap()[99_998..100_002], b"abc\0");
    disk.rename("one", "two").unwrap();
    fs::create_dir(parent.path().join("lost+found")).unwrap();
    assert_eq!(disk.list().unwrap(), ["two"], "the lock and foreign files are skipped");
    assert_eq!(disk.open("one").unwrap_err().kind(), ErrorKind::NotFound);
    disk.open("two").unwrap().write_at(1, b"x").unwrap();
    assert_eq!(&disk.read("two").unwrap()[..3], b"\0x\0");
    disk.remove("two").unwrap();
    disk.sync_directory().unwrap();
    assert!(disk.list().unwrap().is_empty());
}

#[test]
fn invalid_file_names_and_path_traversal_are_refused() {
    let parent = tempfile::tempdir().unwrap();
    let disk = MachineDisk::open(parent.path()).unwrap();
    for name in ["", ".", "..", "../x", "a/b", "A", ".lock", "a\0", &"a".repeat(256)] {
        assert_eq!(disk.create(name, 0).unwrap_err().kind(), ErrorKind::InvalidInput, "{name:?}");
        assert_eq!(disk.read(name).unwrap_err().kind(), ErrorKind::InvalidInput, "{name:?}");
    }
}

#[test]
fn a_node_restarts_on_a_real_directory() {
    let parent = tempfile::tempdir().unwrap();
    for life in 1..4_u64 {
        let disk = std::sync::Arc::new(MachineDisk::open(parent.path()).unwrap());
        let (fresh, boot) = (DiskId([life as u8; 16]), BootId([life as u8; 16]));
        let Identity { disk_id, start } = Identity::claim(&*disk, fresh, boot).unwrap();
        assert_eq!((start.incarnation, disk_id), (life, DiskId([1; 16])));
        let options = StreamOptions { step_bytes: 65_536, ..StreamOptions::new(disk_id) };
        let (mut stream, records, _) = RecordStream::open(disk, options).unwrap();
        assert_eq!(records.len() as u64, life - 1);
        let record = RecordRef { kind: 1, payload: b"entry" };
        stream.append_group(&[record], Vec::new, true).unwrap();
    }
}
