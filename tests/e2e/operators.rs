//! What operators see: metrics and probes, `leasehold history` and `leasehold doctor`.

mod doctor;
mod history;
pub(crate) mod metrics;
mod proxy;
mod remedies;

use leasehold_testkit::SmallDisk;
use serde_json::Value;

use crate::harness::timing::eventually;
use crate::harness::{Cluster, text};

/// Runs a command whose arguments contain no spaces. Returns its exit code and its output.
async fn run(cluster: &Cluster, line: &str) -> (i32, String) {
    let output = cluster.cli(&Vec::from_iter(line.split(' '))).await;
    (output.status.code().unwrap(), text(&output))
}

/// The output of a command that must succeed.
async fn run_ok(cluster: &Cluster, line: &str) -> String {
    let (code, output) = run(cluster, &format!("--timeout=1m {line}")).await;
    assert_eq!(code, 0, "{line}: {output}");
    output
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Restarts the store on an empty disk of 48 MiB.
async fn move_store_to_small_disk(cluster: &mut Cluster) -> SmallDisk {
    cluster.kill_store();
    let disk = SmallDisk::mount(&cluster.store().data, 48).expect("the test runs as root");
    cluster.start_store();
    cluster.wait_for_store().await;
    cluster.bind_stores().await.expect("binds");
    disk
}

/// Waits until each running node has noticed that this node does not answer.
async fn wait_until_unreachable(cluster: &Cluster, missing: usize) {
    for (at, node) in cluster.nodes.iter().enumerate().filter(|(at, _)| *at != missing) {
        let misses = async || node.status().await.filter(|it| it.round_trips.len() == 1);
        eventually(&format!("node {at} to miss node {missing}"), misses).await;
    }
}
