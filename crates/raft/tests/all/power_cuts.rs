//! Power failures while nodes take snapshots and purge their logs, in clusters of one and of three
//! nodes.

use crate::support::{Cluster, Options, ask, grant, renew};
use leasehold_core::Answer;
use leasehold_raft::SnapshotPolicy;
use leasehold_types::FencingToken;

async fn cut_the_power_of_all(cluster: &mut Cluster) {
    for id in cluster.others(0) {
        cluster.kill(id).await;
        cluster.disks[&id].crash();
    }
    for id in cluster.disks.keys().copied().collect::<Vec<_>>() {
        cluster.start_node(id).await;
    }
}

/// Checks that all granted leases are still held, and that revisions continue after `revision`.
/// Returns the last revision.
async fn assert_still_held(cluster: &Cluster, leases: &[FencingToken], mut revision: u64) -> u64 {
    let leader = cluster.leader().await;
    for lease in leases {
        let outcome = ask(cluster.node(leader), renew(*lease)).await;
        let Answer::Renewed(items) = &outcome.answer else { panic!("{outcome:?}") };
        assert!(items[0].is_ok(), "{lease}: {outcome:?}");
        assert!(outcome.revision.0 > revision, "{revision}, then {outcome:?}");
        revision = outcome.revision.0;
    }
    revision
}

/// Cuts the power of all nodes after each round. Each round writes a different number of entries,
/// so that the power fails at different points between two snapshots.
async fn repeat_power_cuts(nodes: u64, rounds: u64) {
    let snapshots = SnapshotPolicy { entries: 5, keep_entries: 1, ..SnapshotPolicy::default() };
    let mut cluster = Cluster::start(Options { nodes, snapshots, ..Options::default() }).await;
    let (mut leases, mut revision) = (Vec::new(), 0);
    for round in 0..rounds {
        revision = assert_still_held(&cluster, &leases, revision).await;
        let leader = cluster.leader().await;
        for n in 0..=round {
            let lease = grant(cluster.node(leader), &format!("r/{round}/{n}"), 600_000).await;
            assert!(leases.last() < Some(&lease), "{leases:?}, then {lease}");
            leases.push(lease);
        }
        cut_the_power_of_all(&mut cluster).await;
    }
    assert_still_held(&cluster, &leases, revision).await;
    let status = cluster.node(cluster.leader().await).status();
    assert!(status.snapshot_index > Some(rounds), "snapshots were taken: {status:?}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn acknowledged_commands_survive_power_cuts_on_a_single_node() {
    repeat_power_cuts(1, 6).await;
}

#[tokio::test]
async fn acknowledged_commands_survive_power_cuts_during_snapshotting() {
    repeat_power_cuts(3, 5).await;
}
