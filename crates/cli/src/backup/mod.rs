//! Backup input and output. The file formats are in `leasehold-admin`.
//!
//! A thread does the reads or writes, because a pipe can block forever. Meanwhile the async runtime
//! keeps handling the connection, signals and timeouts.

mod input;
mod target;

pub(crate) use input::{Input, read_cluster_backup};
use leasehold_admin::{ClusterBackup, Notice, StoreBackup};
pub(crate) use target::{Output, TargetArgs};

use crate::output::{Show, say, say_if_interactive};

/// The maximum size of one read or write. Each completed one resets the stall timeout.
const CHUNK_BYTES: usize = 64 << 10;
/// A pipe may pause for this many times `--timeout`, because the program at its other end may ask
/// for a password or retry an upload.
const PAUSE_TIMEOUTS: u32 = 30;

pub(crate) fn report(notice: Notice) {
    match notice {
        Notice::Progress(text) => say_if_interactive(&format!("leasehold: {text}")),
        Notice::Warning(text) => say(&format!("leasehold: {text}")),
    }
}

/// Describes when a backup was written. Builds before 0.1.0 did not record the time.
fn describe_time(time: &str) -> &str {
    if time.is_empty() { "an unknown time" } else { time }
}

impl Show for ClusterBackup {
    fn text(&self) -> String {
        let Self { cluster_id, time, next_token, claims, .. } = self;
        let time = describe_time(time);
        format!("cluster {cluster_id} at {time}: {claims} claims, next token {next_token}")
    }
}

impl Show for StoreBackup {
    fn text(&self) -> String {
        let Self { cluster_id, time, keys, resources, bytes, highest_token, highest_floor, .. } =
            self;
        let time = describe_time(time);
        format!(
            "store of cluster {cluster_id} at {time}: {keys} keys, {resources} resources, {bytes} \
             bytes, highest token {highest_token}, highest floor {highest_floor}"
        )
    }
}
