//! Tests of files that are always replaced as a whole. A reader sees the old payload or the new
//! one, never a mixture.
use leasehold_disk::{
    Admission, AdmitError, BOOTS_KEPT, BootHistory, BootId, BootRecord, DiskFault, DiskId,
    Identity, IdentityError, OpenError, PeerMemory, PeerRefused, read_checked, read_items,
    remove_temporaries, replace_atomically, replace_items,
};
use leasehold_fake_disk::FakeDisk;
use leasehold_types::NodeId;

const DISK: DiskId = DiskId([1; 16]);
const OTHER_DISK: DiskId = DiskId([2; 16]);
const BOOT: BootId = BootId([3; 16]);
const OTHER_BOOT: BootId = BootId([4; 16]);

/// Builds the `BootRecord` of this incarnation. All earlier starts have the boot id `BOOT`.
fn start(incarnation: u64, boot_id: BootId) -> BootRecord {
    let past = (1..incarnation).fold(BootHistory::default(), |past, _| past.and_then(BOOT, 0));
    BootRecord { incarnation, boot_id, recovered: 0, past }
}

/// The peer memory of a node that starts for the first time.
fn fresh_peer_memory(disk: &FakeDisk) -> PeerMemory {
    Identity::claim(&*disk.mount(), DISK, BOOT).unwrap();
    PeerMemory::open(disk.mount()).unwrap()
}

fn read(disk: &FakeDisk, name: &str) -> Option<Vec<u8>> {
    read_checked(&*disk.mount(), name).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn file_replacement_is_atomic_under_a_power_cut_at_any_step() {
    let (old, new) = (vec![b'o'; 9_000], vec![b'n'; 7_000]);
    let (mut olds, mut news) = (0, 0);
    for old in [None, Some(old)] {
        for operation in 1..=6 {
            for seed in 0..100 {
                let disk = FakeDisk::new(seed);
                if let Some(old) = &old {
                    replace_atomically(&*disk.mount(), "file", old).unwrap();
                }
                disk.lose_power_at(operation);
                replace_atomically(&*disk.mount(), "file", &new).unwrap_err();
                disk.crash();
                let found = read(&disk, "file");
                assert!(
                    found == old || found.as_ref() == Some(&new),
                    "operation {operation} seed {seed}"
                );
                if found == old {
                    olds += 1
                } else {
                    news += 1
                }
                remove_temporaries(&*disk.mount()).unwrap();
                assert_eq!(disk.names(), if found.is_some() { vec!["file"] } else { vec![] });
            }
        }
    }
    assert!(olds > 500 && news > 50, "{olds} old, {news} new");
    let disk = FakeDisk::new(1);
    replace_atomically(&*disk.mount(), "file", &new).unwrap();
    assert_eq!(disk.writes() + disk.syncs(), 6, "the loop above covers every step");
    disk.crash_keeping(|_| false);
    assert_eq!(read(&disk, "file"), Some(new));
}

#[test]
fn file_replacement_is_atomic_if_a_write_or_fsync_fails() {
    for n in 1..=4 {
        for plan in [FakeDisk::fail_write_at, FakeDisk::fail_sync_at] {
            let disk = FakeDisk::new(n);
            replace_atomically(&*disk.mount(), "file", b"old").unwrap();
            plan(&disk, n);
            let result = replace_atomically(&*disk.mount(), "file", b"new");
            disk.crash();
            let found = read(&disk, "file").unwrap();
            assert!(found == b"new" || (found == b"old" && result.is_err()));
        }
    }
}

#[test]
fn every_bit_flip_and_truncation_of_an_atomic_file_is_detected() {
    let disk = FakeDisk::new(1);
    replace_atomically(&*disk.mount(), "file", b"some payload").unwrap();
    let len = disk.contents("file").unwrap().len() as u64;
    for bit in 0..len * 8 {
        let disk = disk.image();
        disk.flip_bit("file", bit).unwrap();
        let error = read_checked(&*disk.mount(), "file").unwrap_err();
        assert!(
            matches!(&error, OpenError::Damaged(damage) if damage.file == "file"),
            "bit {bit}: {error}"
        );
    }
    for cut in 0..len {
        let disk = disk.image();
        disk.truncate("file", cut).unwrap();
        assert!(
            matches!(read_checked(&*disk.mount(), "file"), Err(OpenError::Damaged(_))),
            "{cut}"
        );
    }
}

#[test]
fn a_file_copied_over_another_is_detected() {
    let disk = FakeDisk::new(1);
    replace_atomically(&*disk.mount(), "one", b"same").unwrap();
    replace_atomically(&*disk.mount(), "two", b"same").unwrap();
    disk.overwrite("two", &disk.contents("one").unwrap()).unwrap();
    assert!(matches!(read_checked(&*disk.mount(), "two"), Err(OpenError::Damaged(_))));
}

#[test]
fn an_unreadable_file_is_not_treated_as_missing() {
    let disk = FakeDisk::new(1);
    let before = disk.mount();
    replace_atomically(&*before, "file", b"payload").unwrap();
    disk.kill_process();
    let error = read_checked(&*before, "file").unwrap_err();
    assert!(matches!(error, OpenError::Fault(_)), "{error}");
    assert_eq!(read(&disk, "missing"), None);
}

#[test]
fn temporary_files_are_removed_durably() {
    let disk = FakeDisk::new(1);
    let mount = disk.mount();
    replace_atomically(&*mount, "whole", b"payload").unwrap();
    let syncs = disk.syncs();
    remove_temporaries(&*mount).unwrap();
    assert_eq!(disk.syncs(), syncs, "nothing was removed, so nothing is synced");
    for name in ["one", "two", "three"] {
        mount.create(&format!("{name}.new"), 0).unwrap();
    }
    mount.sync_directory().unwrap();
    remove_temporaries(&*mount).unwrap();
    disk.crash_keeping(|_| false);
    assert_eq!(disk.names(), ["whole"]);
}

#[test]
fn each_restart_keeps_the_disk_id_and_increments_the_incarnation() {
    let disk = FakeDisk::new(1);
    let mut past = BootHistory::default();
    for incarnation in 1..2 * BOOTS_KEPT {
        let fresh = if incarnation == 1 { DISK } else { OTHER_DISK };
        let boot_id = BootId(u128::from(incarnation).to_le_bytes());
        let mut claimed = Identity::claim(&*disk.mount(), fresh, boot_id).unwrap();
        let recovered = BootRecord::UNOPENED;
        let start = BootRecord { incarnation, boot_id, recovered, past: past.clone() };
        let expected = Identity { disk_id: DISK, start };
        assert_eq!(claimed, expected, "a later fresh disk id is not used, every run is kept");
        // Some runs end before they open the stream.
        let recovered = if incarnation % 3 == 0 { BootRecord::UNOPENED } else { incarnation };
        if recovered == incarnation {
            claimed.opened(&*disk.mount(), recovered).unwrap();
        }
        past = past.and_then(boot_id, recovered);
        disk.crash();
    }
}

#[test]
fn a_nonempty_data_directory_without_an_identity_file_is_refused() {
    for file in
        ["segment-00000000000000000001", "snapshot-12", "stream-manifest", "snapshot-12.new"]
    {
        let disk = FakeDisk::new(1);
        replace_atomically(&*disk.mount(), file, b"x").unwrap();
        let refused = Identity::claim(&*disk.mount(), DISK, BOOT).unwrap_err();
        assert!(
            matches!(&refused, IdentityError::Missing { example } if example == file),
            "{refused}"
        );
    }
}

#[test]
fn an_incarnation_is_never_reused_after_a_power_cut() {
    for seed in 0..300 {
        let disk = FakeDisk::new(seed);
        let mut last = 0;
        for life in 0..24 {
            disk.lose_power_at(1 + (seed + life) % 20);
            if let Ok(identity) = Identity::claim(&*disk.mount(), DISK, BOOT) {
                assert!(identity.start.incarnation > last);
                last = identity.start.incarnation;
            }
            disk.crash();
        }
        assert!(last > 0, "some claim got through");
    }
}

#[test]
fn a_damaged_identity_file_is_reported() {
    let disk = FakeDisk::new(1);
    Identity::claim(&*disk.mount(), DISK, BOOT).unwrap();
    disk.flip_bit("identity", 400).unwrap();
    let refused = Identity::claim(&*disk.mount(), DISK, BOOT).unwrap_err();
    assert!(matches!(refused, IdentityError::Read(OpenError::Damaged(_))), "{refused}");
}

#[test]
fn peer_incarnations_are_persisted_and_older_incarnations_are_refused() {
    let disk = FakeDisk::new(1);
    Identity::claim(&*disk.mount(), DISK, BOOT).unwrap();
    let admit = |node, incarnation, boot| {
        let mut memory = PeerMemory::open(disk.mount()).unwrap();
        let admitted = memory.admit(node, start(incarnation, boot));
        disk.crash_keeping(|_| false);
        admitted
    };
    assert_eq!(admit(NodeId(2), 3, BOOT).unwrap(), Admission::Remembered);
    assert_eq!(admit(NodeId(2), 3, BOOT).unwrap(), Admission::Known);
    assert_eq!(admit(NodeId(3), 1, OTHER_BOOT).unwrap(), Admission::Remembered);

    let refusal = |refused: Result<Admission, AdmitError>| match refused.unwrap_err() {
        AdmitError::Refused(refusal) => refusal,
        AdmitError::Fault(fault) => panic!("{fault}"),
    };
    assert_eq!(
        refusal(admit(NodeId(2), 2, BOOT)),
        PeerRefused::OldIncarnation { node_id: NodeId(2), presented: 2, remembered: 3 }
    );
    assert_eq!(
        refusal(admit(NodeId(2), 3, OTHER_BOOT)),
        PeerRefused::TwoCopies {
            node_id: NodeId(2),
            incarnation: 3,
            presented: OTHER_BOOT,
            remembered: BOOT
        }
    );
    assert_eq!(admit(NodeId(2), 4, OTHER_BOOT).unwrap(), Admission::Remembered);
    assert_eq!(
        refusal(admit(NodeId(2), 3, BOOT)),
        PeerRefused::OldIncarnation { node_id: NodeId(2), presented: 3, remembered: 4 }
    );
    for presented in 5..10 {
        let other_past = PeerRefused::DivergedHistory {
            node_id: NodeId(2),
            presented,
            remembered: 4,
            run: OTHER_BOOT,
        };
        assert_eq!(refusal(admit(NodeId(2), presented, BOOT)), other_past);
    }
}

#[test]
fn a_directory_with_a_peers_file_but_no_identity_file_is_refused() {
    let disk = FakeDisk::new(1);
    let mut memory = fresh_peer_memory(&disk);
    memory.admit(NodeId(2), start(3, BOOT)).unwrap();
    disk.lose("identity").unwrap();
    let refused = Identity::claim(&*disk.mount(), DISK, BOOT).unwrap_err();
    assert!(matches!(refused, IdentityError::Missing { .. }), "{refused}");
}

#[test]
fn every_known_peer_is_listed_with_its_latest_incarnation() {
    let disk = FakeDisk::new(1);
    let mut memory = fresh_peer_memory(&disk);
    assert_eq!(memory.seen().count(), 0);
    memory.admit(NodeId(2), start(3, BOOT)).unwrap();
    memory.admit(NodeId(2), start(4, BOOT)).unwrap();
    assert!(memory.record_reported_start(NodeId(3), start(1, OTHER_BOOT)).unwrap());
    let seen: Vec<_> = memory.seen().map(|(node, start)| (node, start.clone())).collect();
    assert_eq!(seen, [(NodeId(2), start(4, BOOT)), (NodeId(3), start(1, OTHER_BOOT))]);
}

#[test]
fn retain_members_drops_only_removed_peers() {
    let disk = FakeDisk::new(1);
    let mut memory = fresh_peer_memory(&disk);
    memory.admit(NodeId(2), start(3, BOOT)).unwrap();
    memory.admit(NodeId(3), start(3, BOOT)).unwrap();
    memory.retain_members(&[NodeId(2), NodeId(4)].into());
    assert_eq!(memory.seen().map(|(node, _)| node).collect::<Vec<_>>(), [NodeId(2)]);
}

#[test]
fn refusing_a_peer_writes_to_disk_only_if_the_peer_state_is_not_yet_persisted() {
    let disk = FakeDisk::new(1);
    let mut memory = fresh_peer_memory(&disk);
    memory.admit(NodeId(2), start(3, BOOT)).unwrap();
    let writes_of_a_refusal = |memory: &mut PeerMemory| {
        let before = disk.writes();
        memory.admit(NodeId(2), start(1, BOOT)).unwrap_err();
        disk.writes() - before
    };
    assert_eq!(writes_of_a_refusal(&mut memory), 0);
    memory.reached(NodeId(2)).unwrap().raise(5);
    assert!(writes_of_a_refusal(&mut memory) > 0);
    assert_eq!(writes_of_a_refusal(&mut memory), 0);
}

#[test]
fn an_old_disk_copy_stays_refused_and_the_original_disk_is_accepted() {
    let disk = FakeDisk::new(1);
    let mut runs = 0;
    let mut claim = |disk: &FakeDisk| {
        runs += 1;
        let boot = BootId(u128::to_le_bytes(runs));
        let mut claimed = Identity::claim(&*disk.mount(), DISK, boot).unwrap();
        claimed.opened(&*disk.mount(), 0).unwrap();
        claimed.start
    };
    for _ in 0..3 {
        claim(&disk);
    }
    let copy = disk.image();
    let peer = FakeDisk::new(2);
    Identity::claim(&*peer.mount(), OTHER_DISK, BOOT).unwrap();
    let mut memory = PeerMemory::open(peer.mount()).unwrap();
    memory.admit(NodeId(2), claim(&disk)).unwrap();
    for _ in 0..BOOTS_KEPT {
        let reported = claim(&copy);
        assert!(
            !memory.record_reported_start(NodeId(2), reported.clone()).unwrap(),
            "{reported:?}"
        );
        let refused = memory.admit(NodeId(2), reported).unwrap_err();
        assert!(
            refused.to_string().ends_with("this is an old copy; start node 2 on its original disk")
                || matches!(refused, AdmitError::Refused(PeerRefused::TwoCopies { .. })),
            "{refused}"
        );
    }
    for _ in 0..BOOTS_KEPT {
        claim(&disk);
    }
    assert_eq!(memory.admit(NodeId(2), claim(&disk)).unwrap(), Admission::Remembered);
}

#[test]
fn a_disk_copied_from_a_running_node_stays_refused_even_if_its_log_grows() {
    let disk = FakeDisk::new(1);
    let mut runs = 0;
    let mut open = |disk: &FakeDisk, recovered| {
        runs += 1;
        let boot = BootId(u128::to_le_bytes(runs));
        let mut claimed = Identity::claim(&*disk.mount(), DISK, boot).unwrap();
        claimed.opened(&*disk.mount(), recovered).unwrap();
        claimed.start
    };
    let peer = FakeDisk::new(2);
    Identity::claim(&*peer.mount(), OTHER_DISK, BOOT).unwrap();
    let mut memory = PeerMemory::open(peer.mount()).unwrap();
    memory.admit(NodeId(2), open(&disk, 10)).unwrap();
    let copy = disk.image();
    memory.reached(NodeId(2)).unwrap().raise(25);
    // A delayed message reports an older record group.
    memory.reached(NodeId(2)).unwrap().raise(12);
    assert!(memory.is_persist_due(NodeId(2), 15) && !memory.is_persist_due(NodeId(2), 16));

    let reported = open(&copy, 24);
    assert!(!memory.record_reported_start(NodeId(2), reported.clone()).unwrap());
    let refused = memory.admit(NodeId(2), reported.clone()).unwrap_err();
    let shorter = PeerRefused::ShorterLog { node_id: NodeId(2), presented: 24, remembered: 25 };
    assert!(matches!(&refused, AdmitError::Refused(refused) if *refused == shorter), "{refused}");
    assert!(
        refused.to_string().contains("old copy") && refused.to_string().contains("original disk")
    );
    // The peer still refuses the copy after its own power cut, even if the copy's log grows.
    peer.crash_keeping(|_| false);
    let mut memory = PeerMemory::open(peer.mount()).unwrap();
    for grown in [24, 25, 1_000] {
        let refused = memory.admit(NodeId(2), open(&copy, grown)).unwrap_err();
        assert!(
            matches!(&refused, AdmitError::Refused(refused) if *refused == shorter),
            "{refused}"
        );
    }
    // The original disk is still accepted, although one of its runs never opened the stream.
    Identity::claim(&*disk.mount(), DISK, OTHER_BOOT).unwrap();
    assert_eq!(memory.admit(NodeId(2), open(&disk, 25)).unwrap(), Admission::Remembered);
    assert_eq!(memory.reached(NodeId(2)).unwrap().get(), 25);
}

#[test]
fn a_missing_peers_file_is_an_error() {
    let disk = FakeDisk::new(1);
    let missing = |disk: &FakeDisk| PeerMemory::open(disk.mount()).unwrap_err();
    assert!(matches!(missing(&disk), OpenError::Damaged(_)));
    for _ in 0..2 {
        Identity::claim(&*disk.mount(), DISK, BOOT).unwrap();
        PeerMemory::open(disk.mount()).unwrap();
    }
    disk.lose("peers").unwrap();
    Identity::claim(&*disk.mount(), DISK, BOOT).unwrap();
    let missing = missing(&disk).to_string();
    assert!(missing.contains("peers") && missing.contains("missing"), "{missing}");
}

#[test]
fn an_indirectly_reported_peer_incarnation_is_recorded_only_if_it_is_newer() {
    let disk = FakeDisk::new(1);
    let mut memory = fresh_peer_memory(&disk);
    memory.admit(NodeId(2), start(3, BOOT)).unwrap();
    assert!(!memory.record_reported_start(NodeId(2), start(3, OTHER_BOOT)).unwrap());
    assert!(!memory.record_reported_start(NodeId(2), start(2, OTHER_BOOT)).unwrap());
    assert_eq!(memory.admit(NodeId(2), start(3, BOOT)).unwrap(), Admission::Known);
    assert!(memory.record_reported_start(NodeId(2), start(4, OTHER_BOOT)).unwrap());
    assert!(memory.record_reported_start(NodeId(3), start(5, BOOT)).unwrap());
    disk.crash_keeping(|_| false);
    let mut memory = PeerMemory::open(disk.mount()).unwrap();
    assert!(matches!(
        memory.admit(NodeId(2), start(3, BOOT)),
        Err(AdmitError::Refused(PeerRefused::OldIncarnation { remembered: 4, .. }))
    ));
    assert_eq!(memory.admit(NodeId(3), start(5, BOOT)).unwrap(), Admission::Known);
}

#[test]
fn a_peer_is_not_admitted_if_its_incarnation_cannot_be_persisted() {
    let disk = FakeDisk::new(1);
    let mut memory = fresh_peer_memory(&disk);
    memory.admit(NodeId(2), start(1, BOOT)).unwrap();
    disk.fail_sync_at(1);
    let failed = memory.admit(NodeId(2), start(2, OTHER_BOOT)).unwrap_err();
    assert!(matches!(failed, AdmitError::Fault(DiskFault::Failed { .. })));
    for incarnation in [1, 2, 3] {
        let latched = memory.admit(NodeId(2), start(incarnation, BOOT)).unwrap_err();
        assert!(matches!(latched, AdmitError::Fault(DiskFault::Latched { .. })));
    }
}

#[test]
fn list_files_round_trip_and_corruption_is_detected_before_any_item_is_returned() {
    let disk = FakeDisk::new(1).mount();
    assert_eq!(read_items(&*disk, "list").unwrap().count(), 0);
    let sizes = (0..1_500).chain([700_000, 0]);
    let items: Vec<_> = sizes.map(|len| vec![len as u8; len]).collect();
    replace_items(&*disk, "list", items.iter().cloned()).unwrap();
    assert!(read_items(&*disk, "list").unwrap().map(Result::unwrap).eq(items));
    disk.open("list").unwrap().write_at(1_800_000, b"damage").unwrap();
    assert!(read_items(&*disk, "list").is_err());
}
