//! Tests that the demo survives the stalls of a busy machine.

use std::process::{Command, Stdio};
use std::time::Duration;

use leasehold_testkit::os::process_state;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{binary, lines, pause};

/// Longer than the ttl of client A.
const STALL: Duration = Duration::from_secs(3);
/// A stall can come too late, if this test itself is slow.
const RUNS_MAX: usize = 10;

/// Stalls the demo and one of its clients. Leaves a client alone that the demo has paused.
fn stall(demo: Pid, client: Pid) {
    pause(demo);
    if process_state(client) != Some('T') {
        pause(client);
        std::thread::sleep(STALL);
        kill_process(client, Signal::CONT).unwrap();
    }
    kill_process(demo, Signal::CONT).unwrap();
}

/// Stalls B after its first grant, and A after its second. Returns whether A has lost that lease.
fn play_with_stalls() -> bool {
    let mut command = Command::new(binary());
    let mut demo = command.arg("demo").stdout(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&demo);
    let mut output = lines(&mut demo);
    let mut find = |words: &str| output.find(|line| line.contains(words));

    let clients = find("two clients").unwrap();
    let pids = clients.split("(pid ").skip(1).map(|rest| rest.split_once(')').unwrap().0);
    let pids = Vec::from_iter(pids.map(|pid| Pid::from_raw(pid.parse().unwrap()).unwrap()));
    find("is granted the lease").unwrap();
    stall(pid, pids[1]);
    find("holds the lease").expect("the demo continues after B's stall");
    stall(pid, pids[0]);
    let has_lost_lease = find("starts again").is_some();

    let rest = Vec::from_iter(output);
    assert!(demo.wait().unwrap().success(), "{rest:#?}");
    has_lost_lease
}

#[test]
fn the_demo_completes_although_its_clients_stall_for_longer_than_a_ttl() {
    assert!((0..RUNS_MAX).any(|_| play_with_stalls()), "no stall has cost A its lease");
}
