//! The processes under attack.

mod cluster;
mod logs;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use leasehold_testkit::Daemon;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) use cluster::{Cluster, OpenFiles, Setup};
pub(crate) use logs::Stderr;

use crate::Outcome;

/// The absolute path of the binary to attack.
pub(crate) fn binary(path: &Path) -> Outcome<PathBuf> {
    let why = |error| {
        format!("{}: {error}; build it, or name another program with --binary", path.display())
    };
    Ok(std::fs::canonicalize(path).map_err(why)?)
}

/// Raises the limit of open files, because an attacker holds thousands of connections.
pub(crate) fn raise_open_files() -> Outcome<()> {
    const NEEDED: u64 = 10_000;
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if maximum.is_some_and(|maximum| maximum < NEEDED) {
        let hard = maximum.unwrap_or_default();
        return Err(format!("the hard limit of open files is {hard}; this needs {NEEDED}").into());
    }
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// The address at which a node listens for other nodes.
pub(crate) fn peer_address(node: &Daemon) -> SocketAddr {
    node.peer_address.expect("a node has one")
}

/// The peak memory of a process, in bytes.
pub(crate) fn peak_memory(daemon: &Daemon) -> u64 {
    let peak = || {
        let status = format!("/proc/{}/status", daemon.pid()?.as_raw_nonzero());
        let status = std::fs::read_to_string(status).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    peak().unwrap_or_default() * 1_024
}
