//! Tests that `leasehold lock` runs its command only while it holds the lease.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use crate::harness::timing::wait_for_rejoin;
use crate::harness::{Cluster, is_running, launch, pause, text, wait_for};
use rustix::process::{Pid, Signal, kill_process};

/// A shell that starts a background child in its group, prints both process ids and the token, and
/// never ends.
const SHELL_WITH_CHILD: &str = "sleep 1000 & echo $$ $! $LEASEHOLD_TOKEN; wait";

struct LockedJob {
    lock: Child,
    shell: u32,
    child: u32,
    token: u64,
}

fn start_job(cluster: &Cluster, resource: &str, ttl: &str) -> LockedJob {
    let mut lock = cluster
        .command(&[
            "lock",
            resource,
            "--ttl",
            ttl,
            "--wait",
            "60s",
            "--",
            "sh",
            "-c",
            SHELL_WITH_CHILD,
        ])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(lock.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let numbers: Vec<u64> =
        line.split_whitespace().map(|n| n.parse().expect("three numbers")).collect();
    let [shell, child, token] = numbers[..] else { panic!("not started: {line:?}") };
    let job = LockedJob { lock, shell: shell as u32, child: child as u32, token };
    assert!(is_running(job.shell) && is_running(job.child));
    job
}

impl LockedJob {
    fn has_exited(&self) -> bool {
        !is_running(self.shell) && !is_running(self.child)
    }
}

impl Drop for LockedJob {
    fn drop(&mut self) {
        let _ = self.lock.kill();
        let _ = self.lock.wait();
    }
}

#[tokio::test]
async fn lock_passes_the_resource_and_token_to_the_command_and_returns_its_exit_code() {
    let cluster = Cluster::start(1).await;
    let script = "echo $LEASEHOLD_RESOURCE $LEASEHOLD_TOKEN; exit 42";
    let first = cluster.cli(&["lock", "job", "--", "sh", "-c", script]).await;
    assert_eq!(first.status.code(), Some(42), "{first:?}");
    let second = cluster.cli(&["lock", "job", "--", "sh", "-c", script]).await;
    let token = |output| {
        let printed = text(output);
        let (resource, token) = printed.split_once(' ').expect("two words");
        assert_eq!(resource, "job");
        token.parse::<u64>().unwrap()
    };
    assert!(
        token(&second) > token(&first),
        "the first was released, the second has a larger token"
    );
    assert_eq!(cluster.cli(&["lock", "job", "/dev/null"]).await.status.code(), Some(126));
    // Only a process in the foreground may change the settings of a terminal.
    let script = "leasehold lock job --max-run 1m -- stty -echo && stty echo && echo both";
    let output = cluster.program(launch()).args(["terminal", "sh", "-c", script]).output().unwrap();
    assert!(text(&output).ends_with("both"), "{output:?}");
}

#[tokio::test]
async fn lock_warns_if_the_ttl_is_too_short_for_a_failover() {
    let cluster = Cluster::start(1).await;
    let stderr = async |ttl: &str| {
        let output = cluster.cli(&["lock", "job", "--ttl", ttl, "--", "true"]).await;
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(stderr("5s").await.contains("leader change"));
    assert_eq!(stderr("6s").await, "");
}

#[tokio::test]
async fn lock_exits_75_without_running_the_command_if_the_resource_is_held() {
    let cluster = Cluster::start(1).await;
    let job = start_job(&cluster, "held", "1h");
    let refused = cluster.cli(&["lock", "held", "--wait", "300ms", "--", "echo", "ran"]).await;
    assert_eq!((refused.status.code(), text(&refused).as_str()), (Some(75), ""), "{refused:?}");
    drop(job);
}

#[tokio::test]
async fn the_double_dash_is_optional_and_the_conflict_exit_code_is_configurable() {
    let cluster = Cluster::start(1).await;
    let output = cluster.cli(&["lock", "r", "--wait", "forever", "echo", "--", "-E", "hi"]).await;
    assert_eq!((output.status.code(), text(&output).as_str()), (Some(0), "-- -E hi"), "{output:?}");
    let job = start_job(&cluster, "held", "1h");
    let refused = cluster.cli(&["lock", "held", "-E", "200", "--", "sh", "-c", "exit 75"]).await;
    assert_eq!(refused.status.code(), Some(200), "{refused:?}");
    drop(job);
}

#[tokio::test]
async fn leftover_processes_are_stopped_unless_they_have_their_own_session() {
    let cluster = Cluster::start(1).await;
    let directory = cluster.directory().join("left");
    std::fs::create_dir(&directory).unwrap();
    // The first background process cleans up and ends after SIGTERM. The second one has its own
    // session.
    let script = format!(
        "cd {}; sh -c 'trap \"echo bye > asked; exit\" TERM; echo > ready; \
         while :; do sleep 0.05; done' &
         launch new-session sh -c 'echo $$ > daemon; exec sleep 60' > /dev/null 2>&1 &
         until [ -e ready ] && [ -s daemon ]; do sleep 0.02; done",
        directory.display()
    );
    let output = cluster.cli(&["lock", "r", "--", "sh", "-c", &script]).await;
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(std::fs::read_to_string(directory.join("asked")).unwrap(), "bye\n");
    let daemon = std::fs::read_to_string(directory.join("daemon")).unwrap();
    let daemon: i32 = daemon.trim().parse().unwrap();
    assert!(is_running(daemon.unsigned_abs()), "the daemon outlives the lease");
    kill_process(Pid::from_raw(daemon).unwrap(), Signal::KILL).unwrap();
}

#[tokio::test]
async fn the_command_inherits_stdin() {
    let cluster = Cluster::start(1).await;
    let output = cluster.program("sh").args(["-c", "echo in | leasehold lock r cat"]).output();
    assert_eq!(text(&output.unwrap()), "in");
}

/// The watchdog starts long after `lock`, so both must read the same clock to agree on the
/// deadline.
#[tokio::test]
async fn the_command_stops_before_the_next_grant_if_lock_is_suspended_after_a_long_wait() {
    let cluster = Cluster::start(1).await;
    assert!(cluster.cli(&["acquire", "r", "--ttl", "6s"]).await.status.success());
    let job = start_job(&cluster, "r", "8s");
    pause(Pid::from_child(&job.lock));
    assert!(cluster.cli(&["acquire", "r", "--wait", "60s"]).await.status.success());
    assert!(job.has_exited());
}

#[tokio::test]
async fn a_signal_that_was_ignored_stays_ignored_by_lock_and_its_command() {
    let cluster = Cluster::start(1).await;
    for (ignored, status) in [("HUP", 0), ("USR1", 129)] {
        let job = "kill -HUP $LAUNCHED_PID $PPID $$";
        let script = format!("trap '' {ignored}; exec leasehold lock r -- sh -c '{job}'");
        let mut shell = cluster.program(launch());
        let output = shell.args(["default-signals", "sh", "-c", &script]).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
    }
}

#[tokio::test]
async fn lock_stops_its_command_and_exits_76_during_a_partition() {
    let mut cluster = Cluster::start(1).await;
    let mut job = start_job(&cluster, "cut", "6s");
    cluster.kill(0);
    let status = wait_for("lock to give up", || job.lock.try_wait().unwrap());
    assert_eq!(status.code(), Some(76), "{status:?}");
    assert!(job.has_exited());
    // Lease time does not advance without a leader. So the cluster cannot have granted the lease to
    // another client.
    cluster.start_node(0);
    cluster.wait_for_leader().await;
}

#[tokio::test]
async fn lock_keeps_its_lease_across_failovers() {
    let mut cluster = Cluster::start(3).await;
    let mut job = start_job(&cluster, "steady", "20s");
    let mut next = cluster.command(&["lock", "steady", "--wait", "17s", "true"]);
    let mut next = next.stderr(Stdio::null()).spawn().unwrap();
    for _ in 0..2 {
        let leader = cluster.wait_for_leader().await;
        cluster.kill(leader);
        cluster.wait_for_leader().await;
        cluster.start_node(leader);
        wait_for_rejoin(&cluster, leader).await;
    }
    assert!(!next.wait().unwrap().success(), "only renewals keep the command running so long");
    // The lease must be the same after the failovers.
    let got = cluster.cli(&["--output", "json", "get", "steady"]).await;
    let got: serde_json::Value = serde_json::from_str(&text(&got)).unwrap();
    assert_eq!(got["token"].as_u64(), Some(job.token), "{got}");
    assert!(job.lock.try_wait().unwrap().is_none() && is_running(job.shell));
}
