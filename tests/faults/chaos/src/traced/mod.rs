//! Runs one daemon under strace, which records its system calls or injects errors into them.

pub(crate) mod script;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use leasehold_testkit::Daemon;
use rustix::process::{Pid, Signal, kill_process};

use crate::Outcome;
use crate::testbed::cluster::{self, CLIENT_PORT, ClusterSize};
use crate::testbed::network::Network;
use script::Script;

/// The timeout for a daemon to serve or to stop.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// A cluster of one node, and one store. Snapshots are frequent.
pub(crate) const SINGLE_NODE: ClusterSize =
    ClusterSize { nodes: 1, stores: 1, clients: 0, snapshot_entries: 8 };

/// Builds the command that runs a daemon under strace. The log has Unix timestamps.
pub(crate) fn command(
    network: &Network,
    daemon: &Daemon,
    binary: &Path,
    log: &Path,
    options: &[&str],
) -> Command {
    let mut command = network.commands()(&daemon.name, Path::new("strace"));
    command.args(["-f", "--seccomp-bpf", "-qq", "-ttt", "-o"]).arg(log).args(options);
    // Kills the daemon when strace is killed. Otherwise the daemon would keep running.
    command.args(["setpriv", "--pdeathsig", "KILL", "--"]).arg(binary).args(&daemon.arguments);
    let nodes = network.hosts_of("node").into_iter().map(|it| it.socket(CLIENT_PORT).to_string());
    command.env("LEASEHOLD_ENDPOINTS", Vec::from_iter(nodes).join(","));
    command
}

/// Returns the daemon of [`SINGLE_NODE`] that the script tests. For a store, also returns its node.
pub(crate) fn daemons_for(
    script: Script,
    network: &Network,
    directory: &Path,
    binary: &Path,
) -> Outcome<(Daemon, Option<Daemon>)> {
    let cluster = cluster::prepare(SINGLE_NODE, network, directory, binary)?;
    let node = cluster.nodes.into_iter().next();
    let (daemon, node) = match script {
        Script::Lease => (node, None),
        Script::Store => (cluster.stores.into_iter().next(), node),
    };
    Ok((daemon.ok_or("the cluster has no such daemon")?, node))
}

/// Kills the traced program first and then strace, because the program could otherwise outlive
/// strace.
pub(crate) async fn end(daemon: &Daemon) -> Outcome<()> {
    if let Some(traced) = daemon.pid().and_then(traced) {
        kill_process(traced, Signal::KILL)?;
        let deadline = Instant::now() + TIMEOUT;
        while daemon.ended()?.is_none() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    Ok(daemon.kill().map(drop)?)
}

/// The process that strace traces, which is its only child.
fn traced(strace: Pid) -> Option<Pid> {
    let id = strace.as_raw_nonzero();
    let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).ok()?;
    Pid::from_raw(children.split_whitespace().next()?.parse().ok()?)
}
