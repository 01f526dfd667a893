//! A full disk: the store refuses writes, still answers reads, and accepts writes again without a
//! restart.

use crate::support::*;
use leasehold_api::pb::store::v1::BackupRequest;
use leasehold_store::Config;
use leasehold_testkit::SmallDisk;
use tonic::Code;

const VALUE_BYTES: usize = 1 << 20;

fn config_on(disk: &SmallDisk) -> Config {
    let listen = "127.0.0.1:0".parse().expect("an address");
    Config { data_dir: disk.path().join("store"), listen, ..Config::default() }
}

/// Writes large values until the store refuses one. Returns the sequence of the refused write.
async fn write_until_refused(store: &mut Store, mut sequence: u64) -> u64 {
    loop {
        let value = vec![b'x'; VALUE_BYTES];
        let request = write("large", 1, sequence, [put(&sequence.to_string(), value)]);
        match store.client.write(request).await {
            Ok(_) => sequence += 1,
            Err(status) => {
                assert_refused(&status, Code::ResourceExhausted, "DISK_FULL");
                let failure = failure(&status);
                assert_eq!(failure.metadata.get("applied").map(String::as_str), Some("no"));
                return sequence;
            }
        }
        assert!(sequence < 100, "the disk never fills up");
    }
}

#[tokio::test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
async fn a_full_disk_makes_the_store_read_only_until_space_is_freed() {
    let disk = SmallDisk::temporary(48);
    let mut store = start(config_on(&disk)).await;
    store.client.write(write("r", 7, 1, [put("k", "kept")])).await.expect("accepted");
    let mut sequence = 1;
    for _ in 0..3 {
        disk.fill();
        sequence = write_until_refused(&mut store, sequence).await;
        let read = store.client.get(get("r", "k")).await.expect("reads go on").into_inner();
        assert_eq!(read.entry.map(|entry| entry.value.to_vec()), Some(b"kept".to_vec()));
        let stale =
            store.client.write(write("r", 6, 1, [])).await.expect_err("the mark is at token 7");
        assert_refused(&stale, Code::FailedPrecondition, "STALE_TOKEN");
        store.client.write(write("r", 7, 1, [put("k", "kept")])).await.expect("is a repeat");
        disk.free();
        let request = write("large", 1, sequence, [put("after", "there is room")]);
        store.client.write(request).await.expect("there is room");
        sequence += 1;
    }
    disk.fill();
    sequence = write_until_refused(&mut store, sequence).await;
    store.stop().await.expect("stops cleanly on a full disk");

    let mut store = start(config_on(&disk)).await;
    let read = store.client.get(get("large", "after")).await.expect("reads").into_inner();
    assert_eq!(read.mark.map(|mark| (mark.token, mark.sequence)), Some((1, sequence - 1)));
    disk.free();
    store.client.write(write("large", 1, sequence, [])).await.expect("there is room");
    store.stop().await.expect("stops");
}

#[tokio::test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
async fn a_store_with_a_full_disk_accepts_deletes_and_then_resumes_writes() {
    let disk = SmallDisk::temporary(32);
    let mut store = start(config_on(&disk)).await;
    let mut random = fastrand::Rng::with_seed(1);
    let mut keys = Vec::new();
    for round in 1..=6 {
        let before = keys.len();
        for bytes in [1_000_000, 60_000, 2_000] {
            loop {
                let key = random.u64(..).to_string();
                let request = write("r", round, 0, [put(&key, vec![b'x'; bytes])]);
                match store.client.write(request).await {
                    Ok(_) => keys.push(key),
                    Err(full) => break assert_refused(&full, Code::ResourceExhausted, "DISK_FULL"),
                }
            }
        }
        assert!(keys.len() > before + 3, "round {round} had no room");
        if round % 2 == 0 {
            store.stop().await.expect("stops");
            store = start(config_on(&disk)).await;
        }
        let fenced =
            leasehold_api::pb::store::v1::GetRequest { token: Some(round + 1), ..get("r", "k") };
        store.client.get(fenced).await.expect("the next holder can read");
        random.shuffle(&mut keys);
        for key in keys.drain(keys.len() / 5..) {
            store.client.write(write("r", round + 1, 0, [delete(&key)])).await.expect("deletes");
        }
    }
}

#[tokio::test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
async fn stalled_backups_are_cancelled_before_a_write_is_refused() {
    let disk = SmallDisk::temporary(64);
    let mut store = start(config_on(&disk)).await;
    let free = || {
        rustix::fs::statvfs(disk.path()).map(|it| it.f_bavail * it.f_frsize).expect("is mounted")
    };
    // Returns the least free space that it has seen.
    let overwrite = async |store: &mut Store, count: u8| {
        let mut least = u64::MAX;
        for key in 0..count {
            let request =
                write("r", 1, 0, [put(&(key % 16).to_string(), vec![key; VALUE_BYTES - 99])]);
            store.client.write(request).await.expect("a backup must not take the space of a write");
            least = least.min(free());
        }
        least
    };
    // Reads the rest of a backup.
    let finish = async |mut parts: tonic::Streaming<_>| loop {
        match parts.message().await {
            Ok(Some(_)) => {}
            ended => break ended.map(drop).map_err(|status| failure(&status).reason),
        }
    };
    overwrite(&mut store, 16).await;
    for round in 0..8 {
        let before = free();
        let stalled =
            store.admin().await.backup(BackupRequest {}).await.expect("begins").into_inner();
        let least = overwrite(&mut store, 64).await;
        assert_eq!(finish(stalled).await, Err("BACKUP_CANCELLED".into()), "round {round}");
        assert!(round > 0 || least > before / 4, "other programs need the disk, too");
    }
    // Refused writes do not cancel a backup, because an operator must be able to save a full store.
    disk.fill();
    let sequence = write_until_refused(&mut store, 1).await;
    let parts = store.admin().await.backup(BackupRequest {}).await.expect("begins").into_inner();
    assert_eq!(write_until_refused(&mut store, sequence).await, sequence);
    assert_eq!(finish(parts).await, Ok(()));
}
