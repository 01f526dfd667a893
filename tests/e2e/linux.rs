//! Tests of `lock` that need Linux.

mod process_tree;

use std::process::Stdio;

use rustix::process::Pid;

use crate::harness::{Cluster, binary, text, wait_for};

#[tokio::test]
async fn a_standby_runs_its_command_after_the_binary_was_replaced_or_deleted() {
    let cluster = Cluster::start(1).await;
    let script = r#"
        for change in 'echo > new; mv new leasehold' 'rm leasehold'; do
            rm -f leasehold; cp "$0" leasehold
            token=$("$0" acquire web --ttl 1h)
            ./leasehold elect web -- sh -c 'cat /proc/$PPID/comm' &
            until "$0" get web | grep -q waits; do sleep 0.05; done
            eval "$change"
            "$0" release web --token $token > /dev/null
            wait $!
        done"#;
    let mut shell = cluster.program("sh");
    shell.args(["-ec", script]).arg(binary()).current_dir(cluster.directory());
    let output = shell.output().unwrap();
    assert_eq!(text(&output), "leasehold\nleasehold", "{output:?}");
}

#[tokio::test]
async fn a_command_that_cannot_start_leaves_its_resource_free() {
    let cluster = Cluster::start(1).await;
    let is_free = async || cluster.cli(&["lock", "r", "true"]).await.status.success();
    let lock = ["lock", "r", "--ttl", "1h", "--lock-delay", "1h", "--wait", "60s", "/no/program"];
    assert_eq!(cluster.cli(&lock).await.status.code(), Some(127));
    assert!(is_free().await);

    // The watchdog cannot start, because `lock` may open no more files.
    let token = text(&cluster.cli(&["acquire", "r", "--ttl", "1h"]).await);
    let waiting = cluster.command(&lock).stderr(Stdio::piped()).spawn().unwrap();
    let get = || text(&cluster.command(&["get", "r"]).output().unwrap());
    wait_for("the claim", || get().find("waits"));
    let none = rustix::process::Rlimit { current: Some(3), maximum: Some(3) };
    let files = rustix::process::Resource::Nofile;
    rustix::process::prlimit(Some(Pid::from_child(&waiting)), files, none).unwrap();
    cluster.cli(&["release", "r", "--token", &token]).await;
    let output = waiting.wait_with_output().unwrap();
    assert!(is_free().await, "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("was not started"), "{output:?}");
}

#[tokio::test]
#[ignore = "needs cgroups: tests/run.py privileged"]
async fn a_command_has_the_lowest_priority_only_under_a_cpu_quota() {
    let cluster = Cluster::start(1).await;
    let script = r#"
        if [ -d /sys/fs/cgroup/cpu ]; then root=/sys/fs/cgroup/cpu file=cpu.cfs_quota_us
        else root=/sys/fs/cgroup file=cpu.max; fi
        parent=$(mktemp -d $root/test.XXXXXX); mkdir $parent/child
        trap 'rmdir $parent/child $parent' EXIT
        run() (echo 0 > $parent/child/cgroup.procs; leasehold "$1" r -- sh -c '
            cut -d " " -f 19 /proc/$PPID/stat /proc/$$/stat')
        run lock; echo 100000 > $parent/$file; run lock; run elect
        # Without capabilities, root cannot read this group.
        chmod 0 $parent; echo -1 > $parent/$file || echo max > $parent/$file
        leasehold() { setpriv --bounding-set -all leasehold "$@"; }; run lock"#;
    let output = cluster.program("sh").args(["-ec", script]).output().unwrap();
    let own = rustix::process::getpriority_process(None).unwrap();
    let expected = format!("{own}\n{own}\n{own}\n19\n{own}\n19\n{own}\n19");
    assert_eq!(text(&output), expected, "{output:?}");
}
