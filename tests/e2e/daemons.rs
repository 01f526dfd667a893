//! Tests of the node and the store as daemons: under a service manager, in a terminal, and
//! on a volume.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use leasehold_testkit::free_address;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{TIMEOUT, binary, free_ports, launch, wait_for};

/// The user of the container image.
const USER: u32 = 65_532;

/// A config for `leasehold SUBCOMMAND`, with the data directory `data` and free ports.
fn config(subcommand: &str) -> String {
    let ports = free_ports(2);
    let [one, other] = [0, 1].map(|at: usize| format!("'127.0.0.1:{}'", ports[at]));
    match subcommand {
        "store" => format!("data_dir = 'data'\nlisten = {one}\n"),
        _ => format!(
            "data_dir = 'data'\ncluster_name = 'c'\nname = 'n'\nclient_listen = {one}\n\
             peer_listen = {other}\n"
        ),
    }
}

/// A process that writes to the file `log` in its directory. Dropping it kills the process.
struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a program with the default actions for all signals, even if the tests run under
    /// `nohup`.
    fn start(directory: &Path, prepare: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let log = directory.join("log");
        let mut command = Command::new(launch());
        command.arg("default-signals").current_dir(directory).stdin(Stdio::null());
        // The stores of these tests are unbound, so they need no running cluster.
        command.env("LEASEHOLD_ENDPOINTS", free_address().to_string());
        command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
        Self { child: prepare(&mut command).spawn().unwrap(), log }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits until the log contains `text` at least `times` times. Panics if the process exits
    /// first.
    fn wait_for_log(&mut self, text: &str, times: usize) {
        wait_for(text, || {
            let ended = self.child.try_wait().unwrap();
            let log = fs::read_to_string(&self.log).unwrap();
            assert!(ended.is_none(), "{ended:?}\n{log}");
            (log.matches(text).count() >= times).then_some(())
        });
    }

    fn stop(mut self) {
        self.signal(Signal::TERM);
        assert!(wait_for("the process to end", || self.child.try_wait().unwrap()).success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_daemon_without_a_terminal_ignores_hup_usr1_usr2_and_pipe_even_during_startup() {
    const SIGNALS: [Signal; 4] = [Signal::HUP, Signal::USR1, Signal::USR2, Signal::PIPE];
    for subcommand in ["server", "store"] {
        let directory = tempfile::tempdir().unwrap();
        // The config is a pipe, so the daemon's start waits until the test has written it.
        let pipe = directory.path().join("config");
        assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let mut daemon = Process::start(directory.path(), |command| {
            command.arg(binary()).args([subcommand, "--config", "config"])
        });
        let mut pipe = fs::File::options().write(true).open(pipe).unwrap();
        SIGNALS.into_iter().for_each(|signal| daemon.signal(signal));
        pipe.write_all(config(subcommand).as_bytes()).unwrap();
        drop(pipe);
        daemon.wait_for_log("listening", 1);
        daemon.wait_for_log("ignoring a signal", 3);
        SIGNALS.into_iter().for_each(|signal| daemon.signal(signal));
        daemon.wait_for_log("ignoring a signal", 6);
        daemon.stop();
    }
}

#[test]
fn sighup_does_not_stop_a_dev_cluster_without_a_terminal() {
    let directory = tempfile::tempdir().unwrap();
    let mut dev = Process::start(directory.path(), |command| {
        command.arg(binary()).args(["--log", "info", "dev", "--nodes", "1", "--data-dir", "dev"])
    });
    dev.wait_for_log("The cluster is running", 1);
    dev.signal(Signal::HUP);
    dev.wait_for_log("ignoring a signal", 1);
    dev.stop();
}

#[test]
fn a_foreground_daemon_shuts_down_gracefully_when_its_terminal_closes() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("config"), config("store")).unwrap();
    let mut terminal = Process::start(directory.path(), |command| {
        command.arg(launch()).arg("terminal").arg(binary()).args(["store", "--config", "config"])
    });
    terminal.wait_for_log("listening", 1);
    drop(terminal);
    let log = || fs::read_to_string(directory.path().join("log")).unwrap();
    wait_for("the store to stop", || log().contains("stopped").then_some(()));
    assert!(log().contains("received SIGHUP"), "{}", log());
}

#[test]
fn a_daemon_notifies_systemd_only_after_a_successful_start() {
    for subcommand in ["server", "store"] {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("config"), config(subcommand)).unwrap();
        let path = directory.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        manager.set_read_timeout(Some(TIMEOUT)).unwrap();
        let start = || {
            Process::start(directory.path(), |command| {
                command
                    .arg(binary())
                    .args([subcommand, "--config", "config"])
                    .env("NOTIFY_SOCKET", &path)
            })
        };
        let _first = start();
        let mut message = [0; 64];
        let length = manager.recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1");
        // The first daemon still holds the ports and the data directory.
        assert_eq!(start().child.wait().unwrap().code(), Some(1));
        manager.set_nonblocking(true).unwrap();
        assert!(manager.recv(&mut message).is_err());
    }
}

#[test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
fn unprivileged_daemons_start_on_a_volume_that_root_owns_or_has_written_to() {
    let root = tempfile::tempdir().unwrap();
    fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
    // The other user may be unable to reach the directory of the build.
    let program = root.path().join("leasehold");
    assert!(Command::new("cp").arg(binary()).arg(&program).status().unwrap().success());
    // The daemon, the volume's owner and mode, and whether it first starts as root.
    let cases = [
        ("server", 0, 0o2775, ""),
        ("server", USER, 0o700, "start"),
        ("store", 0, 0o2775, ""),
        ("store", 0, 0o777, ""),
        ("store", 0, 0o2775, "start"),
        ("store", USER, 0o700, "start"),
    ];
    for (number, (subcommand, owner, mode, first)) in cases.into_iter().enumerate() {
        let directory = root.path().join(number.to_string());
        let volume = directory.join("data");
        fs::create_dir_all(volume.join("lost+found")).unwrap();
        fs::write(directory.join("config"), config(subcommand)).unwrap();
        chown(&volume, Some(owner), Some(USER)).unwrap();
        fs::set_permissions(&volume, fs::Permissions::from_mode(mode)).unwrap();
        let start_and_stop = |changes_user: bool| {
            let mut daemon = Process::start(&directory, |command| {
                let id = if changes_user { USER } else { 0 };
                command.arg("setpriv").args([format!("--reuid={id}"), format!("--regid={id}")]);
                command.arg("--clear-groups").arg(&program).args([subcommand, "--config", "config"])
            });
            daemon.wait_for_log("listening", 1);
            daemon.stop();
        };
        if first == "start" {
            start_and_stop(false);
        }
        start_and_stop(true);
        assert_eq!(fs::metadata(&volume).unwrap().mode() & 0o7777, mode, "case {number}");
        for entry in fs::read_dir(&volume).unwrap().map(Result::unwrap) {
            let file = entry.metadata().unwrap();
            assert!(file.is_dir() || file.mode() & 0o007 == 0, "others can use {entry:?}");
        }
    }
}
