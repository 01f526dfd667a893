//! Nodes take, send and install snapshots, and purge the log entries that a snapshot covers.

use std::sync::Arc;
use std::time::Duration;

use crate::any_runtime::SimCluster;
use crate::support::{Cluster, Options, WAIT_TIMEOUT, acquire, ask, call, grant, until};
use futures_util::{StreamExt, stream};
use leasehold_core::{ClaimState, Command, LeaseState};
use leasehold_disk::{Disk, read_checked, replace_atomically};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::transport::rpc;
use leasehold_raft::{
    AsyncRuntime, Change, Node, NodeStatus, SnapshotPolicy, pb, read_offline_state,
};
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::{FencingToken, Source};
use prost::Message;
use tokio::time::timeout;

fn frequent_snapshots() -> Options {
    let snapshots = SnapshotPolicy { entries: 20, keep_entries: 2, ..SnapshotPolicy::default() };
    Options { snapshots, ..Options::default() }
}

async fn append_many_entries(cluster: &Cluster, through: u64, entries: usize) {
    for _ in 0..entries {
        ask(cluster.node(through), Command::Pulse).await;
    }
}

/// Stops one follower until the log no longer has all entries that this follower needs. Returns the
/// cluster, the follower, and the token of the lease on "held", which was granted meanwhile.
async fn cluster_with_lagging_follower() -> (Cluster, u64, FencingToken) {
    let mut cluster = Cluster::start(frequent_snapshots()).await;
    let leader = cluster.leader().await;
    let behind = cluster.others(leader)[0];
    cluster.kill(behind).await;
    let token = grant(cluster.node(leader), "held", 600_000).await;
    append_many_entries(&cluster, leader, 150).await;
    until(cluster.node(leader), "a snapshot", |status| status.snapshot_index > Some(100)).await;
    (cluster, behind, token)
}

/// The state of the claim on the resource "held", according to this node.
async fn held_claim_state(node: &Node) -> Option<ClaimState> {
    let held = node.query(|state| state.get("held")).await.expect("initialised");
    held.map(|view| view.lease.as_ref().expect("held").claim.state)
}

#[tokio::test]
async fn a_lagging_follower_installs_a_snapshot_and_notifies_subscribers() {
    let (mut cluster, behind, token) = cluster_with_lagging_follower().await;

    cluster.start_node(behind).await;
    let mut feed = cluster.node(behind).applied();
    let installed = timeout(WAIT_TIMEOUT, async {
        loop {
            let change: Change = feed.recv().await.expect("the receiver keeps up");
            if let Change::SnapshotInstalled { log_index, .. } = &change {
                return *log_index;
            }
        }
    });
    assert!(installed.await.expect("a snapshot is installed") > 100);
    cluster.settle().await;
    assert_eq!(held_claim_state(cluster.node(behind)).await, Some(ClaimState::Held { token }));
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_leader_does_not_read_its_snapshot_for_a_follower_that_is_down() {
    let (cluster, ..) = cluster_with_lagging_follower().await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    // Delete the snapshot file, so that reading it would crash the leader. The leader retries the
    // transfer while the next ten entries are appended.
    cluster.disks[&leader].lose("snapshot").expect("the leader has one");
    let index = node.status().applied_index.map(|index| index + 10);
    tokio::select! {
        failure = node.failed() => panic!("{failure}"),
        _ = until(node, "ten stamps", |status| status.applied_index >= index) => {}
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_single_node_restarts_after_the_first_entry_of_its_term_was_purged() {
    let snapshots = SnapshotPolicy { entries: 5, keep_entries: 0, ..SnapshotPolicy::default() };
    let mut cluster = Cluster::start(Options { nodes: 1, snapshots, ..Options::default() }).await;
    let first = grant(cluster.node(1), "held", 600_000).await;
    append_many_entries(&cluster, 1, 30).await;
    until(cluster.node(1), "a snapshot", |status| status.snapshot_index > Some(20)).await;
    for _ in 0..2 {
        cluster.stop(1).await;
        cluster.start_node(1).await;
        cluster.leader().await;
    }
    let next = grant(cluster.node(1), "next", 10_000).await;
    assert!(next > first);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_cluster_recovers_all_leases_when_it_restarts_from_snapshots() {
    let mut cluster = Cluster::start(frequent_snapshots()).await;
    let leader = cluster.leader().await;
    let mut tokens = Vec::new();
    for n in 0..60 {
        tokens.push(grant(cluster.node(leader), &format!("r/{n:02}"), 600_000).await);
    }
    for id in 1..=3 {
        cluster.kill(id).await;
        cluster.disks[&id].crash();
    }
    for id in 1..=3 {
        cluster.start_node(id).await;
    }
    let leader = cluster.leader().await;
    cluster.node(leader).barrier().await.expect("a majority answers");
    let held =
        cluster.node(leader).query(|state| state.list("r/", None, 100)).await.expect("initialised");
    let held: Vec<_> =
        held.iter().map(|view| view.lease.as_ref().expect("held").claim.state).collect();
    let expected: Vec<_> = tokens.iter().map(|token| ClaimState::Held { token: *token }).collect();
    assert_eq!(held, expected);
    cluster.shutdown().await;
}

#[tokio::test]
async fn the_byte_limit_triggers_a_snapshot_before_the_entry_limit() {
    let snapshots = SnapshotPolicy { entries: 1_000_000, bytes: 4_000, keep_entries: 5 };
    let cluster = Cluster::start(Options { nodes: 1, snapshots, ..Options::default() }).await;
    for n in 0..100 {
        ask(cluster.node(1), acquire(&format!("r/{n}"), 600_000)).await;
    }
    until(cluster.node(1), "a snapshot", |status| status.snapshot_index.is_some()).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_damaged_snapshot_is_reported_and_the_node_does_not_start() {
    let snapshots = SnapshotPolicy { entries: 5, keep_entries: 0, ..SnapshotPolicy::default() };
    let mut cluster = Cluster::start(Options { nodes: 1, snapshots, ..Options::default() }).await;
    append_many_entries(&cluster, 1, 30).await;
    until(cluster.node(1), "a snapshot", |status| status.snapshot_index > Some(20)).await;
    cluster.stop(1).await;
    let bytes = cluster.disks[&1].contents("snapshot").expect("the one snapshot file");
    cluster.disks[&1].flip_bit("snapshot", bytes.len() as u64 * 4).expect("it is there");
    let error = cluster.try_start_node(1).await.expect_err("it is damaged");
    assert!(error.to_string().contains("snapshot"), "{error}");
}

#[tokio::test]
async fn a_snapshot_installed_from_the_leader_survives_a_power_cut() {
    let (mut cluster, behind, token) = cluster_with_lagging_follower().await;
    cluster.start_node(behind).await;
    cluster.settle().await;
    until(cluster.node(behind), "the snapshot", |status| status.snapshot_index > Some(100)).await;

    cluster.kill(behind).await;
    cluster.disks[&behind].crash();
    for other in cluster.others(behind) {
        cluster.net.cut(other, behind);
        cluster.net.cut(behind, other);
    }
    // The node is isolated, so no other node can send the snapshot again.
    cluster.start_node(behind).await;
    assert_eq!(held_claim_state(cluster.node(behind)).await, Some(ClaimState::Held { token }));
    cluster.net.heal();
    cluster.shutdown().await;
}

#[tokio::test]
async fn the_state_of_a_stopped_node_can_be_read_from_its_disk() {
    let mut cluster = Cluster::start(frequent_snapshots()).await;
    let leader = cluster.leader().await;
    for (round, wants_snapshot) in [(0, false), (1, true)] {
        for n in 0..if wants_snapshot { 50 } else { 5 } {
            grant(cluster.node(leader), &format!("{round}/{n}"), 600_000).await;
        }
        let follower = cluster.others(leader)[round];
        if wants_snapshot {
            let taken = |status: &NodeStatus| status.snapshot_index.is_some();
            until(cluster.node(follower), "a snapshot", taken).await;
        }
        cluster.node(follower).barrier().await.expect("there is a leader");
        cluster.settle().await;
        let cluster_id = cluster.node(follower).cluster_id();
        // The comparison ignores lease time, because a pulse may still arrive before the kill.
        let summary = |state: &LeaseState| state.freeze().summary(100);
        let before = cluster.node(follower).query(summary).await.unwrap();
        cluster.kill(follower).await;
        let disk = cluster.disks[&follower].mount();
        let files = |disk: &Arc<dyn Disk>| -> Vec<_> {
            let names = disk.list().unwrap();
            names.into_iter().map(|name| (disk.read(&name).unwrap(), name)).collect()
        };
        let untouched = files(&disk);
        let (id, state) = read_offline_state(&disk).unwrap().expect("it belongs to a cluster");
        assert_eq!((Some(id), summary(&state)), (cluster_id, before));
        assert_eq!(files(&disk), untouched);
        drop(disk);
        cluster.start_node(follower).await;
    }
    let empty: Arc<dyn Disk> = FakeDisk::new(9).mount();
    assert!(read_offline_state(&empty).unwrap().is_none());
    cluster.shutdown().await;
}

/// Appends enough entries for a snapshot, and returns the leader's snapshot.
async fn take_snapshot(sim: &SimCluster, leader: u64) -> Vec<u8> {
    for _ in 0..50 {
        sim.nodes[&leader].propose(Source::NODE, Command::Pulse).unwrap().await.unwrap();
    }
    SimRuntime::sleep(Duration::from_secs(2)).await;
    read_checked(&*sim.disks[&leader].mount(), "snapshot").unwrap().expect("a snapshot")
}

/// A deposed leader may install its successor's snapshot just before a transfer reads the file.
#[test]
fn a_leader_does_not_send_a_snapshot_from_a_later_term() {
    for terms_ahead in [0, 1] {
        SimRuntime::with_seed(1).block_on(async {
            let mut sim = SimCluster::start_with(1, frequent_snapshots()).await;
            let [leader, behind, _] = sim.settle().await;
            sim.kill(behind).await;
            let mut bytes = take_snapshot(&sim, leader).await;
            // `crates/raft/src/state_machine/snapshot.rs` describes the format.
            let end = 10 + u32::from_le_bytes(bytes[6..10].try_into().unwrap()) as usize;
            let mut head = pb::SnapshotHead::decode(&bytes[10..end]).unwrap();
            head.last_log_id.as_mut().unwrap().term += terms_ahead;
            bytes[10..end].copy_from_slice(&head.encode_to_vec());
            let checksum = crc32c::crc32c(&bytes[4..]);
            bytes[..4].copy_from_slice(&checksum.to_le_bytes());
            replace_atomically(&*sim.disks[&leader].mount(), "snapshot", &bytes).unwrap();
            sim.start_node(behind).await;
            SimRuntime::sleep(Duration::from_secs(3)).await;
            assert_eq!(sim.net.snapshot_targets.lock().contains(&behind), terms_ahead == 0);
        });
    }
}

#[test]
fn a_follower_seals_its_log_before_it_acknowledges_a_snapshot() {
    SimRuntime::with_seed(1).block_on(async {
        let sim = SimCluster::start_with(1, frequent_snapshots()).await;
        let [leader, behind, _] = sim.settle().await;
        (1..=3).for_each(|from| sim.net.cut(from, behind));
        let data = take_snapshot(&sim, leader).await;
        let seals = || {
            let log = sim.disks[&behind].contents("segment-00000000000000000001").unwrap();
            log.chunks(4_096).filter(|block| block.starts_with(b"LhRc\xff")).count()
        };
        let (before, from, to) = (seals(), &sim.nodes[&leader], &sim.nodes[&behind]);
        // The follower has stored this vote already, so it writes no seal for the vote.
        let vote = Some(pb::Vote { term: from.status().term, node_id: leader, committed: true });
        let chunk =
            pb::SnapshotChunk { vote, size: data.len() as u64, offset: 0, data: data.into() };
        let install = rpc::InstallSnapshot(stream::iter([Ok(chunk)]).boxed());
        to.peer_handler().answer(call(from, to.own()), install).await.expect("is installed");
        sim.disks[&behind].crash_keeping(|_| false);
        assert_eq!(seals(), before + 1);
    });
}
