//! Tests of backup destinations and slow transfers.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use crate::harness::timing::{stable_cluster_with, status, wait_for_status};
use crate::harness::{Cluster, Options, blocked_pipe, closed_pipe, full_disk, text, wait_for};
use crate::operators::metrics::scrape;

/// Runs a script that must exit with this code. Returns its stdout.
fn sh(cluster: &Cluster, code: i32, script: &str) -> String {
    let mut shell = cluster.program("sh");
    let output = shell.args(["-ec", script]).current_dir(cluster.directory()).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{script}: {output:?}");
    text(&output)
}

/// A node and a store with metrics, and with a value of a megabyte.
async fn start() -> Cluster {
    let http = || "[metrics]\nlisten = '127.0.0.1:0'\n".to_owned();
    let options = Options { node_config: http(), store_config: http(), ..Options::default() };
    let cluster = stable_cluster_with(1, options).await;
    fs::write(cluster.directory().join("value"), vec![b'v'; 1 << 20]).unwrap();
    let token = sh(&cluster, 0, "leasehold acquire r --ttl 1h --timeout 1m");
    sh(&cluster, 0, &format!("leasehold data put r k - --token {token} --timeout 1m < value"));
    cluster
}

/// Runs a backup whose reader stops early: for a store, after some chunks. The backup must fail.
/// Returns false if it failed for another reason, because its timeout is short for a busy machine.
fn stalls(cluster: &Cluster, kind: &str, timeout_ms: u64) -> bool {
    let (reader, writer) = UnixStream::pair().unwrap();
    let stdout = if kind == "data" { OwnedFd::from(writer).into() } else { blocked_pipe() };
    let arguments = [kind, "backup", "-", &format!("--timeout={timeout_ms}ms")];
    let backup = cluster.command(&arguments).stdout(stdout).stderr(Stdio::piped()).spawn().unwrap();
    if kind == "data" {
        io::copy(&mut (&reader).take(300_000), &mut io::sink()).unwrap();
    }
    let output = backup.wait_with_output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).contains("the write was blocked")
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_complete_stream_counts_as_a_backup_and_is_restored() {
    let mut cluster = start().await;
    let recorded = || scrape(&cluster)["last_backup_timestamp_seconds"];
    for kind in ["cluster", "data"] {
        let before = recorded();
        for stdout in full_disk().into_iter().chain([closed_pipe()]) {
            let output = cluster.command(&[kind, "backup", "-"]).stdout(stdout).output().unwrap();
            assert_eq!(output.status.code(), Some(1), "{output:?}");
        }
        assert!((0..8).any(|attempt| stalls(&cluster, kind, 50 << attempt)));
        sh(&cluster, 0, "leasehold cluster backup --local -");
        assert!(recorded() <= before);
        sh(&cluster, 0, &format!("leasehold {kind} backup /dev/stdout | cat > {kind}.backup"));
        assert!(recorded() > before);
        // The limit on the file size leaves room for all but the last byte.
        let script = format!(
            "trap '' XFSZ; ulimit -f 4096; cat /dev/zero > full || true
             head -c $(($(wc -c < full) - $(wc -c < {kind}.backup) + 1)) full > cut
             leasehold {kind} backup - 2>&1 >> cut"
        );
        assert!(sh(&cluster, 1, &script).contains("stdout cannot be written"));
    }
    for line in ["data backup -", "data restore -"] {
        let script = format!("launch terminal leasehold {line} 2>&1");
        assert!(sh(&cluster, 0, &script).contains("is a terminal"));
    }
    sh(&cluster, 2, "mkfifo fifo; leasehold data backup fifo");
    sh(&cluster, 0, "ln -s data.backup link; leasehold data backup link; test -L link");
    // A failed backup must not replace the file that is restored below.
    let script = "trap '' XFSZ; ulimit -f 1000; leasehold data backup data.backup 2>&1";
    assert!(sh(&cluster, 1, script).contains("data.backup cannot be written"));
    cluster.kill_store();
    cluster.store().wipe().unwrap();
    cluster.start_store();
    cluster.wait_for_store().await;
    let mut stalled = cluster.command(&["cluster", "restore", "-", "a:1", "--timeout=1ms"]);
    let mut stalled = stalled.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let _open = stalled.stdin.take();
    assert!(format!("{:?}", stalled.wait_with_output()).contains("no data arrived"));
    // A damaged file leaves the store as it was. A damaged stream leaves an unfinished restore.
    sh(&cluster, 1, "head -c 99999 data.backup > cut; leasehold data restore cut");
    for (code, input, finding) in [(2, "true", "UNBOUND"), (1, "cat cut", "RESTORE_UNFINISHED")] {
        sh(&cluster, code, &format!("{input} | leasehold data restore -"));
        assert!(sh(&cluster, 69, "leasehold status --output json").contains(finding));
    }
    sh(&cluster, 0, "cat data.backup | leasehold data restore -");
    sh(&cluster, 0, "leasehold data get r k | cmp - value");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_owner_can_read_a_backup_even_if_the_shell_has_created_the_file() {
    let cluster = start().await;
    for command in ["data backup", "cluster backup", "cluster backup --local"] {
        for target in ["saved", "- > saved", "/dev/stdout >> saved"] {
            let script = format!("umask 022; rm -f saved; leasehold {command} {target}");
            sh(&cluster, 0, &script);
            let mode = fs::metadata(cluster.directory().join("saved")).unwrap().mode();
            assert_eq!(format!("{:o}", mode & 0o777), "600", "{script}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_verify_succeeds_only_for_a_stopped_and_undamaged_store() {
    let mut cluster = start().await;
    let verify = "leasehold store --config store.toml --verify --stop-with-stdin";
    sh(&cluster, 1, verify);
    cluster.kill_store();
    assert!(sh(&cluster, 0, verify).contains("1 resources, 1 keys"));
    let file = cluster.store().data.join("store.redb");
    let mut bytes = fs::read(&file).unwrap();
    for part_of_value in bytes.chunks_mut(512).filter(|it| **it == [b'v'; 512]) {
        part_of_value[0] = b'w';
    }
    fs::write(file, bytes).unwrap();
    sh(&cluster, 1, verify);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keep_option_prunes_backups_of_the_same_kind_only_after_a_successful_backup() {
    let cluster = start().await;
    let first = sh(&cluster, 0, "mkdir all; leasehold data backup all >&2; ls all; rm all/*");
    let name = |year| format!("store-{year}0101T000000Z{}", first.split_once('Z').unwrap().1);
    // Many files in a shuffled order, so that no file system lists them by age. Most are dated in
    // the future.
    let mut old = Vec::from_iter((0..20).map(|at| name(2001 + at * 7 % 20 * 50)));
    let (files, foreign) = (old.join(" "), name(2000));
    old.sort();
    let script = format!(
        "cd all; leasehold cluster backup . >&2; echo mine > {foreign}
         leasehold data backup - | tee {files} > store-1.backup; ls"
    );
    let before = sh(&cluster, 0, &script);
    sh(&cluster, 1, "leasehold data backup all --keep 1 --cluster-id another");
    sh(&cluster, 2, "leasehold data backup absent --keep 1");
    let after = sh(&cluster, 0, "leasehold data backup all --keep 11 >&2; ls all");
    assert_eq!(Vec::from_iter(before.lines().filter(|it| !after.contains(it))), old[..10]);
    assert_eq!(after.lines().filter(|it| !before.contains(it)).count(), 1);
    // The default keeps 7. Three files are not part of the rotation.
    assert_eq!(sh(&cluster, 0, "leasehold data backup all >&2; ls all").lines().count(), 7 + 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_never_deletes_that_of_another_cluster_or_of_a_lost_store() {
    let (mut ours, theirs) = tokio::join!(start(), start());
    let all = ours.directory().join("all").display().to_string();
    let rotate = format!(
        "mkdir -p {all}; for kind in cluster data; do leasehold $kind backup {all} --keep 1; done"
    );
    let named = |kind| format!("leasehold {kind} backup {all}/{kind}");
    sh(&ours, 0, &format!("{rotate}; {}; {}", named("cluster"), named("data")));
    sh(&theirs, 0, &rotate);
    sh(&theirs, 2, &named("cluster"));
    sh(&theirs, 2, &named("data"));
    let id = status(&ours, 0).await.cluster_id;
    ours.kill_store();
    ours.store().wipe().unwrap();
    ours.start_store();
    ours.wait_for_store().await;
    sh(&ours, 0, &format!("leasehold data adopt {id}; {rotate}"));
    sh(&ours, 2, &named("data"));

    let verify = "leasehold verify-backup --endpoints : --store : all/*";
    let files = sh(&ours, 0, verify);
    let count = |text: &str| files.lines().filter(|line| line.contains(text)).count();
    let counts = [
        &*format!(": cluster {id} at 2"),
        &format!(": store of cluster {id} at 2"),
        " 1048576 bytes",
        "all/",
    ];
    assert_eq!(counts.map(count), [2, 3, 3, 7], "{files}");
    // A bad file fails the command, and does not hide the others.
    for bad in ["head -c 99999 all/data", "head -c 99 all/cluster", "true", "echo text"] {
        assert_eq!(sh(&ours, 1, &format!("{bad} > all/bad; {verify}")), files);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_deletes_the_file_of_a_killed_backup_but_not_that_of_a_running_one() {
    let cluster = start().await;
    let all = cluster.directory().join("all");
    fs::create_dir(&all).unwrap();
    let link = slow_link(&cluster, 50_000);
    let mut stalled = cluster.command(&["data", "backup", "all", "--timeout=1h", "--store", &link]);
    let mut stalled = stalled.current_dir(cluster.directory()).spawn().unwrap();
    let unfinished = wait_for("the unfinished file", || {
        let file = fs::read_dir(&all).unwrap().next()?.unwrap();
        (file.metadata().unwrap().len() > 0).then(|| file.path())
    });
    sh(&cluster, 0, "leasehold cluster backup all");
    let was_kept = unfinished.exists();
    stalled.kill().and_then(|()| stalled.wait()).unwrap();
    assert!(was_kept && unfinished.exists());
    sh(&cluster, 0, "leasehold cluster backup all");
    assert!(!unfinished.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_a_restarted_node_without_a_quorum_includes_its_last_entry() {
    let mut cluster = Cluster::start(1).await;
    // Each commit needs both nodes, so the survivor has every entry.
    let [survivor, lost] = [cluster.start_new_node(), cluster.start_new_node()];
    let nodes = format!("{},{}", cluster.address(survivor), cluster.address(lost));
    let cli = format!("leasehold --timeout 1m --endpoints {nodes} cluster");
    sh(&cluster, 0, &format!("{cli} init {nodes}; {cli} set ttl_max 7h"));
    let id = status(&cluster, survivor).await.cluster_id;
    cluster.kill(survivor);
    cluster.start_wiped(lost);
    cluster.start_node(survivor);
    status(&cluster, survivor).await;
    sh(&cluster, 2, "leasehold cluster backup --local -");
    sh(&cluster, 0, &format!("leasehold cluster backup --local - --cluster-id {id} > saved"));
    cluster.start_wiped(survivor);
    let script = format!("cat saved | {cli} restore - {nodes} --grace-period 0s; {cli} set");
    assert!(sh(&cluster, 0, &script).contains("ttl_max = 7h"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_backup_comes_from_the_most_up_to_date_survivor() {
    // Two of five nodes cannot elect a leader, so the stale node cannot catch up.
    let mut cluster = Cluster::start(5).await;
    let leader = cluster.wait_for_leader().await;
    let [stale, current, lost @ ..] = [1, 2, 3, 4, 0].map(|at| (leader + at) % 5);
    wait_for_status(&cluster, stale, |it| it.applied_index > 0).await;
    cluster.terminate(stale);
    sh(&cluster, 0, "leasehold acquire newest --ttl 1h --timeout 1m");
    wait_for_status(&cluster, current, |it| it.claims == 1).await;
    for node in lost {
        cluster.kill(node);
    }
    cluster.start_node(stale);
    status(&cluster, stale).await;
    for order in [[stale, current], [current, stale]] {
        let nodes = order.map(|it| cluster.address(it)).join(",");
        let script = format!("leasehold cluster backup --local - --timeout 1m --endpoints {nodes}");
        assert!(sh(&cluster, 0, &script).contains("newest"));
    }
}

/// A proxy that forwards 80 KiB a second from the store, and stalls after `bytes_max`.
fn slow_link(cluster: &Cluster, bytes_max: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (own, store) = (listener.local_addr().unwrap(), cluster.store_address().to_owned());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let store = TcpStream::connect(&store).unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), store.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let (mut store, mut piece) = (store.take(bytes_max), [0; 8 << 10]);
                while let Ok(length @ 1..) = store.read(&mut piece)
                    && client.write_all(&piece[..length]).is_ok()
                {
                    thread::sleep(Duration::from_millis(100));
                }
            });
        }
    });
    own.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_backup_chunk_times_out_only_if_it_stalls() {
    let cluster = start().await;
    let backup = |bytes_max| {
        format!(
            "leasehold data backup saved --timeout 5s --store {}",
            slow_link(&cluster, bytes_max)
        )
    };
    let (stalled, slow) = (backup(50_000), backup(u64::MAX));
    sh(&cluster, 69, &format!("{stalled} & {slow} || exit 1; wait $!"));
}
