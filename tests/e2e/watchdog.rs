//! Tests of the watchdog of `leasehold lock`, with real processes and no cluster. The test is the
//! supervisor.
//!
//! A supervisor that is killed closes its socket. A supervisor that is stopped sends nothing more.
//! The test does the same with its end of the socket. The module `signals` tests both processes
//! together.

use std::fs::File;
use std::io::{BufRead, BufReader, IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock, Reading};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::timing::LONG_TTL;
use crate::harness::{TIMEOUT, TRACKS_DETACHED_PROCESSES, binary, is_running, wait_for};

/// The ttl of the tests that wait for the watchdog's deadline.
const SHORT_TTL: Duration = Duration::from_secs(6);

/// A shell that starts a child in its group, prints both process ids, and never ends.
const SHELL_WITH_CHILD: &str = "sleep 1000 & echo $$ $!; wait";

/// A watchdog, and the supervisor's end of the socket.
struct Watchdog {
    process: Child,
    socket: UnixStream,
    messages: BufReader<UnixStream>,
    printed: BufReader<std::process::ChildStdout>,
    granted: Reading,
    ttl: Duration,
}

impl Watchdog {
    /// Starts a watchdog whose command does not run yet.
    fn arm(script: &str, ttl: Duration) -> Self {
        let (socket, theirs) = UnixStream::pair().unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut process = Command::new("sh")
            // Ignores HUP as `nohup` does, so that no test relies on the HUP that the kernel sends
            // to orphaned process groups.
            .args(["-c", r#"trap "" HUP; exec "$0" "$@""#])
            .arg(binary())
            .args(["watchdog", "--ttl-ms", &ttl.as_millis().to_string(), "--", "sh", "-c", script])
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        send_descriptor(&socket, File::open("/dev/null").unwrap());
        let messages = BufReader::new(socket.try_clone().unwrap());
        let printed = BufReader::new(process.stdout.take().unwrap());
        let granted = MachineClock.read();
        let mut watchdog = Self { process, socket, messages, printed, granted, ttl };
        watchdog.send_bound(&granted);
        assert!(watchdog.receive()["Ready"]["group"].as_i64().is_some_and(|group| group > 1));
        watchdog
    }

    /// Starts a watchdog and its command. Returns the process ids of the shell and its child.
    fn start_job(ttl: Duration) -> (Self, [u32; 2]) {
        let mut watchdog = Self::arm(SHELL_WITH_CHILD, ttl);
        watchdog.send(&json!("Go"));
        let line = watchdog.read_line();
        let ids: Vec<u32> = line.split_whitespace().map(|id| id.parse().unwrap()).collect();
        let pids = ids.try_into().unwrap();
        assert!(all_run(&pids));
        (watchdog, pids)
    }

    fn send(&mut self, message: &Value) {
        // The watchdog may have exited. Its last message says why.
        let _ = self.socket.write_all(format!("{message}\n").as_bytes());
    }

    /// Sends a new deadline: one ttl after this clock reading.
    fn send_bound(&mut self, from: &Reading) {
        self.send(&json!({"Deadline": {
            "monotonic": from.monotonic, "raw": from.raw, "boot": from.boot,
            "after": self.ttl,
        }}));
    }

    /// The next message of the watchdog. Null if the watchdog has closed the socket.
    fn receive(&mut self) -> Value {
        let mut line = String::new();
        self.messages.read_line(&mut line).unwrap();
        // Without a subreaper, a killed orphan counts as a survivor until process 1 reaps it.
        if !TRACKS_DETACHED_PROCESSES && line.contains("Survivors") {
            return self.receive();
        }
        if line.is_empty() { Value::Null } else { serde_json::from_str(&line).unwrap() }
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.printed.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn time_to_first_bound(&self) -> Duration {
        self.ttl.saturating_sub(MachineClock.read().holder_elapsed_since(&self.granted))
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn send_descriptor(socket: &UnixStream, descriptor: impl AsFd) {
    let descriptors = [descriptor.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    assert!(ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)));
    sendmsg(socket, &[IoSlice::new(b"\n")], &mut ancillary, SendFlags::empty()).unwrap();
}

fn all_run(pids: &[u32; 2]) -> bool {
    pids.iter().all(|pid| is_running(*pid))
}

fn none_runs(pids: &[u32; 2]) -> bool {
    !pids.iter().any(|pid| is_running(*pid))
}

#[test]
fn the_command_does_not_start_before_the_go_message_from_the_supervisor() {
    let directory = tempfile::tempdir().unwrap();
    let marker = directory.path().join("ran");
    let script = format!("echo > {}", marker.display());
    let mut watchdog = Watchdog::arm(&script, LONG_TTL);
    watchdog.socket.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(watchdog.receive()["Finished"]["stopped"], "SupervisorGone");
    assert!(watchdog.process.wait().unwrap().success());
    assert!(!marker.exists());
}

#[test]
fn the_command_does_not_start_if_the_watchdog_dies() {
    let mut watchdog = Watchdog::arm("echo ran", LONG_TTL);
    watchdog.signal(Signal::KILL);
    assert_eq!(watchdog.read_line(), "");
}

#[test]
fn a_go_message_after_the_deadline_does_not_start_the_command() {
    let directory = tempfile::tempdir().unwrap();
    let marker = directory.path().join("ran");
    let script = format!("echo > {}", marker.display());
    let mut watchdog = Watchdog::arm(&script, SHORT_TTL);
    watchdog.signal(Signal::STOP);
    watchdog.send(&json!("Go"));
    wait_for("the bound to pass", || watchdog.time_to_first_bound().is_zero().then_some(()));
    watchdog.signal(Signal::CONT);
    assert_eq!(watchdog.receive()["Finished"]["stopped"], "DeadlineNear");
    assert!(!marker.exists());
}

#[test]
fn a_duplicate_deadline_message_does_not_extend_the_deadline() {
    let (mut watchdog, pids) = Watchdog::start_job(SHORT_TTL);
    let first = watchdog.granted;
    wait_for("the end of the command", || {
        // Resends the first deadline, which must not extend the command's run time.
        watchdog.send_bound(&first);
        none_runs(&pids).then_some(())
    });
    assert_eq!(watchdog.receive()["Finished"]["stopped"], "DeadlineNear");
}

#[test]
fn a_suspended_process_group_is_killed_when_the_lease_is_lost() {
    let (mut watchdog, pids) = Watchdog::start_job(LONG_TTL);
    watchdog.send(&json!({"Signal": Signal::STOP.as_raw()}));
    watchdog.send(&json!({"Stop": "LeaseLost"}));
    assert_eq!(watchdog.receive()["Finished"]["stopped"], "LeaseLost");
    assert!(none_runs(&pids));
}

#[test]
fn killing_the_watchdog_kills_the_command_and_its_child_without_the_supervisor() {
    let (watchdog, pids) = Watchdog::start_job(LONG_TTL);
    watchdog.signal(Signal::KILL);
    wait_for("the end of the command", || none_runs(&pids).then_some(()));
}
