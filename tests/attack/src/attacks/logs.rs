//! Logs that cannot be written, and logs that grow too fast.

use std::time::{Duration, Instant};

use crate::Outcome;
use crate::attacks::peers;
use crate::target::Target;

/// Maximum log volume of a node while the same event happens again and again.
const BYTES_PER_SECOND_MAX: u64 = 500;
/// How long the election of a new leader may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Makes all logs unwritable and kills the leader. Another node must lead, although it cannot log
/// this.
pub(crate) async fn change_leader(target: Target) -> Outcome<()> {
    target.cluster.break_logs()?;
    let leader = &target.cluster.nodes[target.leader];
    leader.kill()?;
    target.evidence.count("leaders ended", 1);
    if target.cluster.wait_for_leader(TIMEOUT).await.is_none() {
        target.evidence.harm("no leader", &format!("{TIMEOUT:?} after the leader was ended"));
    }
    leader.start()?;
    tokio::time::sleep_until(target.until.into()).await;
    Ok(())
}

/// Strangers call the peer ports and are refused. The refusals must not fill the logs.
pub(crate) async fn refused_calls(target: Target) -> Outcome<()> {
    let before = Logged::read(&target);
    peers::refused_calls(&target).await?;
    before.judge(&target);
    Ok(())
}

/// Only one node is left, and tries to become leader again and again.
pub(crate) async fn without_majority(target: Target) -> Outcome<()> {
    let nodes = &target.cluster.nodes;
    nodes[1..].iter().try_for_each(|node| node.kill().map(drop))?;
    // What a node logs once, when the other nodes stop, does not count.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let before = Logged::read(&target);
    tokio::time::sleep_until(target.until.into()).await;
    before.judge(&target);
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
    let before = Logged::read(&target);
    tokio::time::sleep_until(target.until.into()).await;
    before.judge(&target);
    node.kill()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&aside, &data)?;
    Ok(node.start()?)
}

/// The log sizes of all daemons at one moment.
struct Logged {
    at: Instant,
    bytes: Vec<u64>,
}

impl Logged {
    fn read(target: &Target) -> Self {
        let bytes = target.cluster.daemons().map(logged_bytes).collect();
        Self { at: Instant::now(), bytes }
    }

    /// Reports each daemon that has logged too much since then.
    fn judge(&self, target: &Target) {
        let seconds = self.at.elapsed().as_secs().max(1);
        for (daemon, before) in target.cluster.daemons().zip(&self.bytes) {
            let rate = logged_bytes(daemon).saturating_sub(*before) / seconds;
            target.evidence.highest("peak log bytes per second", rate);
            if rate > BYTES_PER_SECOND_MAX {
                let what = format!("{} logs {rate} bytes per second", daemon.name);
                target.evidence.harm("log volume", &what);
            }
        }
    }
}

fn logged_bytes(daemon: &leasehold_testkit::Daemon) -> u64 {
    std::fs::metadata(&daemon.log_file).map_or(0, |log| log.len())
}
