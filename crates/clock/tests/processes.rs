//! Compares the readings of two processes, as `leasehold lock` and its watchdog do.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::env;
use std::process::Command;
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock, Reading};

/// If this variable is set, the first test acts as the child process.
const IS_CHILD: &str = "PRINT_READING";

fn values(Reading { monotonic, raw, boot }: Reading) -> [u128; 3] {
    [monotonic, raw, boot].map(|value| value.as_nanos())
}

/// The reading of a child process. `command` must start this test program.
fn reading_of(command: &mut Command) -> Reading {
    command.args(["--nocapture", "clocks_are_monotonic_across_processes"]).env(IS_CHILD, "1");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stderr).unwrap();
    let mut lines = printed.lines();
    let [monotonic, raw, boot] =
        [(); 3].map(|()| Duration::from_nanos(lines.next().unwrap().parse().unwrap()));
    Reading { monotonic, raw, boot }
}

#[test]
fn clocks_are_monotonic_across_processes() {
    if env::var_os(IS_CHILD).is_some() {
        return values(MachineClock.read()).iter().for_each(|value| eprintln!("{value}"));
    }
    // Run twice, because a per-process clock that starts at zero could pass the first round.
    for _ in 0..2 {
        let before = MachineClock.read();
        let child = reading_of(&mut Command::new(env::current_exe().unwrap()));
        let readings = [before, child, MachineClock.read()].map(values);
        for clock in 0..3 {
            assert!(readings.is_sorted_by(|one, next| one[clock] < next[clock]), "{readings:?}");
        }
    }
}

/// A time namespace makes the child's clocks look as if the machine was suspended for a day.
#[test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
fn a_boottime_jump_adds_elapsed_time_for_a_holder_but_not_for_a_leader() {
    const SLEEP: Duration = Duration::from_secs(86_400);
    let before = MachineClock.read();
    let mut unshare = Command::new("unshare");
    unshare.args(["--time", "--fork", "--boottime", &SLEEP.as_secs().to_string()]);
    let woken = reading_of(unshare.arg(env::current_exe().unwrap()));
    assert!(woken.holder_elapsed_since(&before) >= SLEEP, "{before:?}, {woken:?}");
    assert!(woken.leader_elapsed_since(&before) < SLEEP, "{before:?}, {woken:?}");
}
