//! Tests that a broken stderr does not disturb a daemon, that repeated errors do not fill its log,
//! and that a client's text cannot imitate a field.

use std::process::{Command, Stdio};

use crate::harness::timing::{LONG_TTL as TTL, stable_cluster, stable_cluster_with};
use crate::harness::wire::{acquire, write};
use crate::harness::{
    Cluster, Options, binary, blocked_pipe, broken_outputs, closed_pipe, full_disk, wait_for,
};
use leasehold_testkit::free_address;
use rustix::process::Signal;

async fn assert_grants_across_failover(stderr: fn() -> Stdio) {
    let options = Options { stderr: Some(stderr), ..Options::default() };
    let mut cluster = Cluster::start_with(3, options).await;
    cluster.acquire(acquire("before", "ann", TTL)).await.unwrap();
    let leader = cluster.wait_for_leader().await;
    cluster.kill(leader);
    cluster.wait_for_leader().await;
    cluster.acquire(acquire("after", "ann", TTL)).await.unwrap();
}

#[tokio::test]
#[cfg_attr(any(not(target_os = "linux"), feature = "portable"), ignore = "needs /dev/full")]
async fn a_full_log_disk_does_not_block_grants() {
    assert_grants_across_failover(|| full_disk().unwrap()).await;
}

#[tokio::test]
async fn a_closed_log_pipe_does_not_block_grants() {
    assert_grants_across_failover(closed_pipe).await;
}

#[tokio::test]
async fn an_unread_log_pipe_does_not_block_grants() {
    assert_grants_across_failover(blocked_pipe).await;
}

#[tokio::test]
async fn a_graceful_shutdown_logs_no_error_and_transfers_leadership() {
    let mut cluster = stable_cluster(3).await;
    let leader = cluster.wait_for_leader().await;
    assert_eq!(cluster.stop_with_signal(leader, Signal::TERM).code(), Some(0));
    let log = cluster.log(leader);
    assert!(log.contains("stopped") && !log.contains("ERROR"), "{log}");
    assert!(!log.contains("leadership transfer did not finish"), "{log}");
}

#[tokio::test]
async fn quorum_loss_and_recovery_are_each_logged_once() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    // The quorum changes in the log: true for lost, false for regained. A busy machine can cause
    // additional changes.
    let changes = |cluster: &Cluster| {
        let change = |line: &str| match line.contains("requests are refused with NO_LEADER") {
            true => Some(true),
            false => line.contains("a leader with a majority is available again").then_some(false),
        };
        Vec::from_iter(cluster.log(leader).lines().filter_map(change))
    };
    others.iter().for_each(|node| cluster.kill(*node));
    wait_for("the loss to be logged", || changes(&cluster).pop().filter(|is_lost| *is_lost));
    others.iter().for_each(|node| cluster.start_node(*node));
    wait_for("the return to be logged", || changes(&cluster).pop().filter(|is_lost| !is_lost));
    let alternate = changes(&cluster).windows(2).all(|pair| pair[0] != pair[1]);
    assert!(alternate, "{}", cluster.log(leader));
}

#[tokio::test]
async fn a_name_cannot_imitate_a_field_in_either_log_format() {
    let name = r#"a" token=1 principal=cn:ann"#;
    for (format, field) in [("text", " resource="), ("json", "\"resource\":")] {
        let config = format!("[log]\nformat = '{format}'\n");
        let options =
            Options { node_config: config.clone(), store_config: config, ..Options::default() };
        let cluster = stable_cluster_with(1, options).await;
        let token = cluster.acquire(acquire(name, "ann", TTL)).await.unwrap().token;
        cluster.store_client().write(write(name, token, 1, "k", "new")).await.unwrap();
        cluster.store_client().write(write(name, token - 1, 1, "k", "old")).await.unwrap_err();
        let token = token.to_string();
        let forced = cluster.cli(&["force-release", name, "--token", &token, "--reason=r"]).await;
        assert!(forced.status.success(), "{forced:?}");
        for (daemon, message) in
            [(cluster.store(), "a stale token"), (&cluster.nodes[0], "a lease ")]
        {
            let line = wait_for(message, || {
                let log = daemon.log();
                let mut lines = log.lines().filter(|it| it.contains("cn:ann"));
                lines.find(|it| it.contains(message)).map(str::to_owned)
            });
            assert!(line.contains(&format!("{field}{name:?}")), "{line}");
        }
    }
}

#[test]
fn a_failing_daemon_exits_1_and_logs_the_reason_last() {
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("store.toml");
    // The config is a file, so no directory can be created below it.
    let below = config.join("data");
    let text = format!("data_dir = {below:?}\nlisten = \"127.0.0.1:0\"\n");
    std::fs::write(&config, text).unwrap();
    let start = |stderr: Stdio| {
        let mut daemon = Command::new(binary());
        daemon.arg("store").arg("--config").arg(&config).stdin(Stdio::null()).stderr(stderr);
        daemon.env("LEASEHOLD_ENDPOINTS", free_address().to_string()).spawn().unwrap()
    };
    let failed = start(Stdio::piped()).wait_with_output().unwrap();
    let stderr = String::from_utf8(failed.stderr).unwrap();
    assert!(
        stderr.lines().last().unwrap().starts_with("leasehold: the store cannot be opened"),
        "{stderr}"
    );
    for stderr in broken_outputs() {
        let mut daemon = start(stderr);
        let status = wait_for("the daemon to end", || daemon.try_wait().unwrap());
        assert_eq!(status.code(), Some(1));
    }
    assert_eq!(failed.status.code(), Some(1));
}

#[tokio::test]
async fn repeated_peer_errors_are_rate_limited_in_the_log() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    cluster.acquire(acquire("kept", "ann", TTL)).await.unwrap();
    let wiped = (leader + 1) % 3;
    cluster.start_wiped(wiped);
    let log = cluster.directory().join(format!("node-{}.log", leader + 1));
    let (lines, like, text) = wait_for("repeated lines to be counted", || {
        let text = std::fs::read_to_string(&log).unwrap();
        let (before, after) = text.split_once(" more lines like this in ")?;
        let lines: u64 = before.rsplit(' ').next()?.parse().unwrap();
        let like = after.lines().next()?.split_once(": ")?.1.to_owned();
        Some((lines, like, text))
    });
    let written = text.lines().filter(|line| line.contains(&like)).count();
    assert!(lines > 0 && written <= 11, "{lines} counted, {written} written:\n{text}");
}
