//! Where backups go and where they come from, and the file format for a cluster.
//!
//! A thread does the reads or writes, because a pipe can block for ever. The runtime meanwhile
//! serves the connection, the signals and the time limit.

mod cluster;
mod input;
mod target;

pub(crate) use cluster::ClusterBackup;
pub(crate) use input::Input;
pub(crate) use target::{Kind, Output, TargetArgs};

/// The most bytes in one read or write. Each of them counts as progress.
const PIECE_BYTES: usize = 64 << 10;
/// A pipe may pause for this many times `--timeout`, because the program at its other end may ask
/// for a password or retry an upload.
const PAUSE_TIMEOUTS: u32 = 30;
