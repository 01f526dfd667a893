//! Logs that cannot be written, and logs that grow too fast.

use std::time::{Duration, Instant};

use crate::Outcome;
use crate::attacks::peers;
use crate::target::Target;

/// Maximum log volume of a node while the same event happens repeatedly.
const BYTES_PER_SECOND_MAX: u64 = 500;
/// How long the election of a new leader may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Makes all logs unwritable and kills the leader. Another node must lead, although it cannot log
/// this.
pub(crate) async fn change_leader(target: Target) -> Outcome<()> {
    target.cluster.break_logs()?;
    let leader = &target.cluster.nodes[target.leader];
    leader.kill()?;
    target.findings.count("leaders ended", 1);
    if target.cluster.wait_for_leader(TIMEOUT).await.is_none() {
        target.findings.harm("no leader", &format!("{TIMEOUT:?} after the leader was killed"));
    }
    leader.start()?;
    tokio::time::sleep_until(target.until.into()).await;
    Ok(())
}

/// Unauthenticated clients call the peer ports. Their refusals must not flood the logs.
pub(crate) async fn refused_calls(target: Target) -> Outcome<()> {
    let before = LogSizes::read(&target);
    peers::refused_calls(&target).await?;
    before.check_growth(&target);
    Ok(())
}

/// Only one node is left, and tries to become leader repeatedly.
pub(crate) async fn without_majority(target: Target) -> Outcome<()> {
    let nodes = &target.cluster.nodes;
    nodes[1..].iter().try_for_each(|node| node.kill().map(drop))?;
    // Skips the messages that the node logs once when its peers stop.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let before = LogSizes::read(&target);
    tokio::time::sleep_until(target.until.into()).await;
    before.check_growth(&target);
    Ok(nodes[1..].iter().try_for_each(|node| node.start())?)
}

/// A follower returns with an empty disk. The other nodes must refuse it.
pub(crate) async fn wiped_peer(target: Target) -> Outcome<()> {
    let position = target.follower_position();
    let node = &target.cluster.nodes[position];
    let data = node.data.clone();
    let aside = data.with_extension("aside");
    node.kill()?;
    std::fs::rename(&data, &aside)?;
    node.start()?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let before = LogSizes::read(&target);
    tokio::time::sleep_until(target.until.into()).await;
    before.check_growth(&target);
    node.kill()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&aside, &data)?;
    Ok(node.start()?)
}

/// The log sizes of all daemons at one moment.
struct LogSizes {
    at: Instant,
    bytes: Vec<u64>,
}

impl LogSizes {
    fn read(target: &Target) -> Self {
        let bytes = target.cluster.daemons().map(logged_bytes).collect();
        Self { at: Instant::now(), bytes }
    }

    /// Reports each daemon whose log has grown too fast since these sizes were read.
    fn check_growth(&self, target: &Target) {
        let seconds = self.at.elapsed().as_secs().max(1);
        for (daemon, before) in target.cluster.daemons().zip(&self.bytes) {
            let rate = logged_bytes(daemon).saturating_sub(*before) / seconds;
            target.findings.record_max("peak log bytes per second", rate);
            if rate > BYTES_PER_SECOND_MAX {
                let what = format!("{} logs {rate} bytes per second", daemon.name);
                target.findings.harm("log volume", &what);
            }
        }
    }
}

fn logged_bytes(daemon: &leasehold_testkit::Daemon) -> u64 {
    std::fs::metadata(&daemon.log_file).map_or(0, |log| log.len())
}
