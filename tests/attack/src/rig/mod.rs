//! The processes under attack.

mod cluster;
mod daemon;
use leasehold_testkit::ports;

use std::path::{Path, PathBuf};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) use cluster::{Cluster, NodeAddress, Setup};
pub(crate) use daemon::{Daemon, OpenFiles, Stderr, fill};

use crate::Outcome;

/// The absolute path of the program to attack.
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
