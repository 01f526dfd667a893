//! Tests that pin the file formats. A change needs a new format version.
use crate::support::{append, open, segments};
use leasehold_disk::{BootId, DiskId, Identity, read_checked, replace_atomically};
use leasehold_fake_disk::FakeDisk;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn the_segment_format_is_stable() {
    let disk = FakeDisk::new(1);
    append(&mut open(&disk).0, &["golden"], false);
    let bytes = disk.contents(&segments(&disk)[0]).unwrap();
    assert_eq!(
        hex(&bytes[..72]),
        "6c687365676d6e74010000001164a080050505050505050505050505050505050100000000000000\
         0100000000000000010000000000000000000000000000000000000036bc5571"
    );
    assert_eq!(hex(&bytes[4_096..4_120]), "4c684d6b0000000001000000000000000000000011d2b844");
    assert_eq!(
        hex(&bytes[12_288..12_352]),
        "4c68526307000000060000002b216b42010000000000000001000000000000000000000000000000\
         01000000000000000000000071e33bcb676f6c64656e0000"
    );
}

#[test]
fn the_atomic_file_format_is_stable() {
    let disk = FakeDisk::new(1);
    replace_atomically(&*disk.mount(), "golden", b"payload").unwrap();
    assert_eq!(
        hex(&disk.contents("golden").unwrap()),
        "6c6877686f6c650001000000370c530c07000000000000007069e3f4f1b6fcd07061796c6f6164"
    );
}

/// The file `peers` stores the same boot history.
#[test]
fn the_identity_format_is_stable() {
    let disk = FakeDisk::new(1).mount();
    for (boot, recovered) in [(2, 0x0304), (5, 0x0607)] {
        let mut identity = Identity::claim(&*disk, DiskId([1; 16]), BootId([boot; 16])).unwrap();
        identity.opened(&*disk, recovered).unwrap();
    }
    assert_eq!(
        hex(&read_checked(&*disk, "identity").unwrap().unwrap()),
        "0101010101010101010101010101010102000000000000000505050505050505050505050505050507060000\
         00000000ba50a84d0403000000000000"
    );
}
