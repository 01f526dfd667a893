//! Runs one daemon under strace, which lets its system calls fail or records them.

pub(crate) mod script;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use leasehold_testkit::Daemon;
use rustix::process::{Pid, Signal, kill_process};

use crate::Outcome;
use crate::rig::cluster::{self, Size};
use crate::rig::network::Network;
use script::Script;

/// The timeout for a daemon to serve or to stop.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// A cluster of one node, and one store. Snapshots are frequent.
pub(crate) const ALONE: Size = Size { nodes: 1, stores: 1, clients: 0, snapshot_entries: 8 };

/// Runs a machine's program under strace. The times in the log count from the epoch.
pub(crate) fn command(
    network: &Network,
    machine: &Daemon,
    binary: &Path,
    log: &Path,
    options: &[&str],
) -> Command {
    let mut command = network.commands()(&machine.name, Path::new("strace"));
    command.args(["-f", "--seccomp-bpf", "-qq", "-ttt", "-o"]).arg(log).args(options);
    // Ends the program when strace is killed. Without this it would continue.
    command.args(["setpriv", "--pdeathsig", "KILL", "--"]).arg(binary).args(&machine.arguments);
    command
}

/// The machine of [`ALONE`] that the script needs.
pub(crate) fn machine_for(
    script: Script,
    network: &Network,
    directory: &Path,
    binary: &Path,
) -> Outcome<Daemon> {
    let cluster = cluster::prepare(ALONE, network, directory, binary)?;
    let machine = match script {
        Script::Lease => cluster.nodes.into_iter().next(),
        Script::Store => cluster.stores.into_iter().next(),
    };
    Ok(machine.ok_or("a cluster of one has one")?)
}

/// Kills the traced program first and then strace, because the program could otherwise outlive
/// strace.
pub(crate) async fn end(machine: &Daemon) -> Outcome<()> {
    if let Some(traced) = machine.pid().and_then(traced) {
        kill_process(traced, Signal::KILL)?;
        let deadline = Instant::now() + TIMEOUT;
        while machine.ended()?.is_none() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    Ok(machine.kill().map(drop)?)
}

/// The process that strace traces, which is its only child.
fn traced(strace: Pid) -> Option<Pid> {
    let id = strace.as_raw_nonzero();
    let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).ok()?;
    Pid::from_raw(children.split_whitespace().next()?.parse().ok()?)
}
