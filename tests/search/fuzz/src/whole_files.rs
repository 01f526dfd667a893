//! Files that are replaced as a whole: the frame with the checksum, and in it the identity, the
//! peers or the manifest. Wrong content with a valid checksum must not give a wrong answer. A
//! refused file stays unchanged.

use std::collections::BTreeMap;

use leasehold_disk::{
    BootHistory, BootId, BootRecord, DiskId, Identity, IdentityError, PeerMemory, RecordRef,
    RecordStream, StreamOptions, read_checked, replace_atomically,
};
use leasehold_fake_disk::FakeDisk;
use leasehold_types::NodeId;

const DISK: DiskId = DiskId([5; 16]);
const OPTIONS: StreamOptions =
    StreamOptions { segment_bytes: 40_960, step_bytes: 8_192, ..StreamOptions::new(DISK) };

/// The first byte selects the file.
pub fn check(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else { return };
    match kind % 5 {
        0 => frame(body),
        1 => identity(body),
        2 => peers(body),
        3 => manifest(body),
        // A manifest with the right disk id, which random input never has.
        _ => manifest(&[&DISK.0, body].concat()),
    }
}

/// Checks that each content has only one encoding.
fn frame(file: &[u8]) {
    let disk = FakeDisk::new(1);
    let mount = disk.mount();
    mount.create("file", 0).expect("room").write_at(0, file).expect("room");
    if let Ok(Some(payload)) = read_checked(&*mount, "file") {
        replace_atomically(&*mount, "file", &payload).expect("room");
        assert_eq!(disk.contents("file").as_deref(), Some(file));
    }
}

fn disk_with_file(name: &str, payload: &[u8]) -> FakeDisk {
    let disk = FakeDisk::new(1);
    replace_atomically(&*disk.mount(), name, payload).expect("room");
    disk
}

fn number(bytes: &[u8], at: usize) -> u64 {
    bytes
        .get(at..)
        .and_then(|rest| rest.first_chunk())
        .map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

fn identity(payload: &[u8]) {
    let disk = disk_with_file("identity", payload);
    let incarnation = number(payload, 16);
    let past_end = 48 + start_history_bytes(incarnation);
    let ours = incarnation > 0 && payload.len() == past_end;
    let boot = |of: u8| BootId([of; 16]);
    let writes = disk.writes();
    match Identity::claim(&*disk.mount(), DiskId([9; 16]), boot(1)) {
        Ok(Identity { disk_id, start: claimed }) => {
            assert!(ours && claimed.incarnation == incarnation + 1);
            assert_eq!(disk_id.0[..], payload[..16]);
            assert_eq!(claimed.boot_id, boot(1));
            let past = claimed.past.bytes();
            let (before, last) = past.split_at(past.len() - 12);
            assert!(payload[48..past_end].ends_with(before));
            assert_eq!(last[..4], crc32c::crc32c(&payload[24..40]).to_le_bytes());
            assert_eq!(last[4..], payload[40..48]);
            assert_eq!(claimed.recovered, BootRecord::UNOPENED);
            disk.crash();
            let again = Identity::claim(&*disk.mount(), DiskId([9; 16]), boot(2));
            let next = claimed.incarnation.checked_add(1);
            assert_eq!(again.ok().map(|again| again.start.incarnation), next);
        }
        Err(error) => {
            assert_eq!(disk.writes(), writes, "modified in spite of {error}");
            let exhausted = matches!(error, IdentityError::Exhausted);
            assert_eq!(exhausted, ours && incarnation == u64::MAX);
        }
    }
}

/// The size of the boot history: twelve bytes for each of at most 128 earlier incarnations.
fn start_history_bytes(incarnation: u64) -> usize {
    12 * usize::try_from(incarnation.saturating_sub(1)).map_or(128, |before| before.min(128))
}

/// The last known incarnation of each node, and how far its log was synced.
type Entries = BTreeMap<NodeId, (BootRecord, u64)>;

/// Reads the entries by their documented format. Returns `None` if bytes are left over, if a boot
/// record is invalid, or if a node recovered more than it had synced.
fn entries(mut payload: &[u8]) -> Option<Entries> {
    let mut read = BTreeMap::new();
    while !payload.is_empty() {
        let incarnation = number(payload, 8);
        let (entry, rest) = payload.split_at_checked(48 + start_history_bytes(incarnation))?;
        let array = |at: usize| std::array::from_fn(|byte| entry[at + byte]);
        let past = BootHistory::read(incarnation, &entry[48..])?;
        assert_eq!(past.bytes(), &entry[48..]);
        let boot_id = BootId(array(16));
        let (recovered, reached) = (number(entry, 32), number(entry, 40));
        if recovered > reached {
            return None;
        }
        let start = BootRecord { incarnation, boot_id, recovered, past };
        read.insert(NodeId(number(entry, 0)), (start, reached));
        payload = rest;
    }
    Some(read)
}

fn peers(payload: &[u8]) {
    let disk = disk_with_file("peers", payload);
    let expected = entries(payload);
    let Ok(mut memory) = PeerMemory::open(disk.mount()) else {
        return assert_eq!(expected, None);
    };
    let expected = expected.expect("read by the program");
    assert_eq!(all(&memory), expected);
    // The peer table must accept the correct next incarnation. It must refuse an incarnation that
    // is older, reuses a number, has lost synced records, or has a different boot history.
    for (id, (seen, reached)) in &expected {
        let other = BootId([0xAB; 16]);
        let again = BootRecord { boot_id: other, ..seen.clone() };
        assert_eq!(memory.admit(*id, again).is_ok(), seen.boot_id == other);
        let with = |incarnation, boot_id, last: BootId, recovered| {
            let past = seen.past.clone().and_then(last, seen.recovered);
            BootRecord { incarnation, boot_id, recovered, past }
        };
        if let Some(older) = seen.incarnation.checked_sub(1) {
            assert!(memory.admit(*id, with(older, seen.boot_id, other, *reached)).is_err());
        }
        let Some(later) = seen.incarnation.checked_add(1) else { continue };
        if let Some(less) = reached.checked_sub(1) {
            assert!(memory.admit(*id, with(later, other, seen.boot_id, less)).is_err());
        }
        let copied = memory.admit(*id, with(later, other, BootId([0xCD; 16]), *reached));
        let same = crc32c::crc32c(&seen.boot_id.0) == crc32c::crc32c(&[0xCD; 16]);
        assert_eq!(copied.is_ok(), same);
        assert!(memory.admit(*id, with(later, other, seen.boot_id, *reached)).is_ok());
    }
    disk.crash_keeping(|_| false);
    assert_eq!(all(&PeerMemory::open(disk.mount()).expect("as written")), all(&memory));
}

fn all(memory: &PeerMemory) -> Entries {
    let reached = |id| memory.reached(id).expect("it was seen").get();
    memory.seen().map(|(id, start)| (id, (start.clone(), reached(id)))).collect()
}

/// Opens a stream with any manifest. Either all records are there, or the stream is refused and its
/// files are unchanged.
fn manifest(payload: &[u8]) {
    let disk = FakeDisk::new(1);
    let (mut stream, _, _) = RecordStream::open(disk.mount(), OPTIONS).expect("an empty disk");
    for payload in [&b"one"[..], b"two", b"three"] {
        let group = [RecordRef { kind: 7, payload }];
        stream.append_group(&group, Vec::new, true).expect("no fault is injected");
    }
    drop(stream);
    replace_atomically(&*disk.mount(), "stream-manifest", payload).expect("room");
    let writes = disk.writes();
    match RecordStream::open(disk.mount(), OPTIONS) {
        Ok((_, records, _)) => assert_eq!(records.len(), 3),
        Err(error) => assert_eq!(disk.writes(), writes, "modified in spite of {error}"),
    }
}
