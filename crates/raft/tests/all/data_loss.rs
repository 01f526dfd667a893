//! Nodes that lost data, because their disk was wiped or replaced by an old copy. Such a node must
//! not form a majority with a node that was down meanwhile.

use leasehold_types::{MembersRefusal, NodeId};
use std::time::Duration;

use crate::support::{Cluster, Options, WAIT_TIMEOUT, acquire, grant, init, try_ask, until};
use leasehold_api::Problem;
use leasehold_core::{LeaseState, Settings};
use leasehold_disk::{BootId, Identity, PeerMemory, RecordStream, StreamOptions};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::transport::{PeerFault, rpc};
use leasehold_raft::{Limits, Member, Role, pb};
use tokio::time::timeout;

/// Several election timeouts.
const ELECTIONS: Duration = Duration::from_millis(2_000);

/// Starts a node that has lost no data. This node completes a majority, so the cluster grants
/// leases again.
async fn assert_recovers_with(mut cluster: Cluster, node: u64) {
    cluster.start_node(node).await;
    grant(cluster.node(node), "after", 10_000).await;
    cluster.shutdown().await;
}

/// Checks that no node becomes the leader for some time, and that no node accepts a command.
async fn assert_unavailable(cluster: &Cluster) {
    let watched = cluster.others(0).into_iter().map(|id| {
        let mut status = cluster.node(id).watch_status();
        async move { status.wait_for(|status| status.role == Role::Leader).await }
    });
    let led = timeout(ELECTIONS, futures_util::future::select_all(watched.map(Box::pin))).await;
    assert!(led.is_err(), "somebody leads: {:#?}", cluster.statuses());
    for id in cluster.others(0) {
        let answer = try_ask(cluster.node(id), acquire("by those who forgot", 10_000)).await;
        assert!(answer.is_err(), "{answer:?}");
    }
}

async fn wipe(cluster: &mut Cluster, id: u64) {
    cluster.kill(id).await;
    cluster.empty_disk(id);
    cluster.start_node(id).await;
}

/// Waits until `node` has persisted `start`, another node's boot record.
async fn wait_until_start_is_recorded(cluster: &Cluster, node: u64, start: &pb::PeerInfo) {
    let heard = timeout(WAIT_TIMEOUT, async {
        loop {
            let known =
                PeerMemory::open(cluster.disks[&node].image().mount()).expect("a peers file");
            let mut seen = known.seen();
            if seen.any(|(id, seen)| {
                id == NodeId(start.node_id) && seen.incarnation == start.incarnation
            }) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    heard.await.expect("the leader reports the starts of the other followers");
}

/// Stops one follower, and then grants five leases. Returns the leader, the other follower, and the
/// stopped one.
async fn grant_with_one_follower_down(cluster: &mut Cluster) -> (u64, u64, u64) {
    let leader = cluster.leader().await;
    cluster.settle().await;
    let [knows, away] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.kill(away).await;
    for n in 0..5 {
        grant(cluster.node(leader), &format!("acknowledged/{n}"), 600_000).await;
    }
    (leader, knows, away)
}

#[tokio::test]
async fn a_wiped_follower_and_a_lagging_follower_cannot_form_a_quorum() {
    let mut cluster = Cluster::start(Options::default()).await;
    let (leader, knows, away) = grant_with_one_follower_down(&mut cluster).await;
    cluster.kill(leader).await;
    wipe(&mut cluster, knows).await;
    cluster.start_node(away).await;
    assert_unavailable(&cluster).await;
    // The old leader has lost no data, so it completes a majority.
    cluster.start_node(leader).await;
    let granted = grant(cluster.node(leader), "after", 10_000).await;
    assert!(granted.get() > 5, "{granted}");
    cluster.shutdown().await;
}

/// The first entry of the log, as the leader sends it to a member with an empty log.
fn init_entry(cluster: &Cluster, leader: u64) -> pb::AppendRequest {
    let node = cluster.node(leader);
    let status = node.status();
    let listed = |member: &Member| pb::Member {
        disk_id: member.disk_id.0.to_vec().into(),
        name: member.name.to_string(),
        client_address: member.client_address.to_string(),
        peer_address: member.peer_address.to_string(),
    };
    let members = pb::Membership {
        voter_sets: vec![pb::VoterSet { node_ids: status.voters.iter().map(|id| id.0).collect() }],
        members: status.members.iter().map(listed).collect(),
        cluster_id: node.cluster_id().expect("initialised").to_string(),
        secret: node.identity().secret().expect("initialised").to_vec().into(),
        initial_state: LeaseState::new(Settings::default()).snapshot().into(),
        leavers: Vec::new(),
    };
    let log_id = Some(pb::LogId { term: 0, index: 0 });
    let payload = Some(pb::entry::Payload::Membership(members));
    pb::AppendRequest {
        vote: Some(pb::Vote { term: status.term, node_id: leader, committed: true }),
        entries: vec![pb::Entry { log_id, payload }],
        committed: log_id,
        ..pb::AppendRequest::default()
    }
}

#[tokio::test]
async fn a_wiped_follower_with_a_partially_replicated_log_is_not_elected() {
    let mut cluster = Cluster::start(Options::default()).await;
    let (leader, knows, away) = grant_with_one_follower_down(&mut cluster).await;
    wipe(&mut cluster, knows).await;
    let append = rpc::Append(init_entry(&cluster, leader));
    let wiped = cluster.node(knows).peer_handler();
    let answer = wiped.answer(cluster.call(leader, knows), append).await;
    answer.expect("it belongs to no cluster yet");
    until(cluster.node(knows), "the list of members", |status| status.members.len() == 3).await;
    cluster.kill(leader).await;
    cluster.start_node(away).await;
    assert_unavailable(&cluster).await;
    assert_recovers_with(cluster, leader).await;
}

#[tokio::test]
async fn two_wiped_members_do_not_initialise_the_cluster_again() {
    let mut cluster = Cluster::start(Options::default()).await;
    cluster.settle().await;
    for id in [1, 2, 3] {
        cluster.kill(id).await;
    }
    for id in [1, 2] {
        cluster.empty_disk(id);
    }
    for id in [1, 2, 3] {
        cluster.start_node(id).await;
    }
    let members: Vec<_> = cluster.nodes.values().map(|node| node.own().clone()).collect();
    for id in [1, 2] {
        let refused = cluster.node(id).init(members.clone()).await;
        let by_the_third = matches!(
            &refused,
            Err(Problem::Members(MembersRefusal::CannotJoin { name, .. })) if name == "node-3"
        );
        assert!(by_the_third, "{refused:?}");
    }
    assert_unavailable(&cluster).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn cluster_initialisation_fails_until_all_members_are_up() {
    let mut cluster = Cluster::prepare(Options::default());
    for id in [1, 2, 3] {
        cluster.start_node(id).await;
    }
    let members: Vec<_> = cluster.nodes.values().map(|node| node.own().clone()).collect();
    cluster.stop(3).await;
    let refused = cluster.node(1).init(members).await;
    let missed = matches!(&refused, Err(Problem::Members(MembersRefusal::CannotJoin { .. })));
    assert!(missed, "{refused:?}");
    assert_unavailable(&cluster).await;
    assert!(cluster.statuses().iter().all(|status| status.last_log_index.is_none()));
    cluster.start_node(3).await;
    init(cluster.nodes.values()).await;
    let leader = cluster.leader().await;
    grant(cluster.node(leader), "first", 10_000).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_follower_detects_a_peer_disk_rollback_from_incarnations_reported_by_the_leader() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    cluster.settle().await;
    let [copied, witness] = cluster.others(leader)[..] else { panic!("three nodes") };
    // These two nodes must not communicate, so that `witness` learns of the restart only from the
    // leader.
    let deaf = |cluster: &Cluster| {
        cluster.net.cut(copied, witness);
        cluster.net.cut(witness, copied);
    };
    cluster.kill(copied).await;
    let copy = cluster.disks[&copied].image();
    deaf(&cluster);
    cluster.start_node(copied).await;
    let later = cluster.node(copied).peer_handler().peer_info();
    wait_until_start_is_recorded(&cluster, witness, &later).await;
    cluster.kill(witness).await;
    deaf(&cluster);
    grant(cluster.node(leader), "acknowledged", 600_000).await;
    cluster.kill(leader).await;
    cluster.kill(copied).await;
    cluster.disks.insert(copied, copy);
    cluster.start_node(copied).await;
    cluster.start_node(witness).await;
    assert_unavailable(&cluster).await;
    assert_recovers_with(cluster, leader).await;
}

#[tokio::test]
async fn an_old_disk_copy_is_still_refused_after_many_restarts() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    cluster.settle().await;
    let [copied, away] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.kill(copied).await;
    let copy = cluster.disks[&copied].image();
    cluster.start_node(copied).await;
    let later = cluster.node(copied).peer_handler().peer_info();
    wait_until_start_is_recorded(&cluster, away, &later).await;
    cluster.kill(away).await;
    grant(cluster.node(leader), "acknowledged", 600_000).await;
    cluster.kill(leader).await;
    cluster.kill(copied).await;
    cluster.disks.insert(copied, copy);
    for _ in 0..3 {
        cluster.start_node(copied).await;
        cluster.kill(copied).await;
    }
    cluster.start_node(copied).await;
    assert!(cluster.node(copied).peer_handler().peer_info().incarnation > later.incarnation);
    cluster.start_node(away).await;
    assert_unavailable(&cluster).await;
    let answer = cluster
        .node(away)
        .peer_handler()
        .answer(cluster.call(copied, away), rpc::Introduce(pb::IntroduceRequest::default()))
        .await;
    let refused = matches!(&answer, Err(PeerFault::Rejected { why }) if why.contains("old copy"));
    assert!(refused, "{answer:?}");
    assert_recovers_with(cluster, leader).await;
}

/// Whether the disk of `node` has enough information to refuse `copy`, an old copy of the disk of
/// `copied`.
fn would_refuse(cluster: &Cluster, node: u64, copied: u64, copy: &FakeDisk) -> bool {
    let (mount, disk_id) = (copy.image().mount(), cluster.node(copied).own().disk_id);
    let claimed = Identity::claim(&*mount, disk_id, BootId([0xCC; 16]));
    let mut claimed = claimed.expect("a copy of the disk of a node");
    let opened = RecordStream::open(mount.clone(), StreamOptions::new(disk_id));
    let (stream, _, _) = opened.expect("a copy of a whole log");
    claimed.opened(&*mount, stream.synced_group()).expect("the disk works");
    let memory = PeerMemory::open(cluster.disks[&node].image().mount());
    memory.expect("a peers file").admit(NodeId(copied), claimed.start).is_err()
}

#[tokio::test]
async fn the_leader_refuses_a_disk_copy_that_lacks_acknowledged_entries() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    cluster.settle().await;
    let [copied, away] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.kill(away).await;
    let copy = cluster.disks[&copied].image();
    grant(cluster.node(leader), "acknowledged", 600_000).await;
    cluster.kill(copied).await;
    let original = cluster.disks.insert(copied, copy).expect("its disk");
    cluster.start_node(copied).await;
    let answer = cluster
        .node(leader)
        .peer_handler()
        .answer(cluster.call(copied, leader), rpc::ReadIndex(pb::ReadIndexRequest {}))
        .await;
    let refused = matches!(&answer, Err(PeerFault::Rejected { why }) if why.contains("old copy"));
    assert!(refused, "{answer:?}");
    // The node is accepted again when it has its original disk.
    cluster.kill(copied).await;
    cluster.disks.insert(copied, original);
    cluster.start_node(copied).await;
    let leader = cluster.leader().await;
    grant(cluster.node(leader), "after", 10_000).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_restarted_follower_detects_a_peer_disk_rollback_from_reported_log_positions() {
    let limits = Limits { groups_unsaved_max: 1, ..Limits::default() };
    let mut cluster = Cluster::start(Options { limits, ..Options::default() }).await;
    let leader = cluster.leader().await;
    cluster.settle().await;
    let [copied, witness] = cluster.others(leader)[..] else { panic!("three nodes") };
    let copy = cluster.disks[&copied].image();
    cluster.net.cut(copied, witness);
    cluster.net.cut(witness, copied);
    grant(cluster.node(leader), "known to all", 600_000).await;
    let noted = timeout(WAIT_TIMEOUT, async {
        while !would_refuse(&cluster, witness, copied, &copy) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    noted.await.expect("the leader reports the log positions of the other followers");
    cluster.kill(witness).await;
    grant(cluster.node(leader), "acknowledged", 600_000).await;
    cluster.kill(leader).await;
    cluster.kill(copied).await;
    cluster.disks.insert(copied, copy);
    // More starts and writes must not make the old copy acceptable.
    for _ in 0..2 {
        cluster.start_node(copied).await;
        cluster.kill(copied).await;
    }
    cluster.start_node(copied).await;
    cluster.start_node(witness).await;
    assert_unavailable(&cluster).await;
    assert_recovers_with(cluster, leader).await;
}

#[tokio::test]
async fn a_power_cut_is_not_mistaken_for_a_disk_rollback() {
    let limits = Limits { groups_unsaved_max: 1, ..Limits::default() };
    let mut cluster = Cluster::start(Options { limits, ..Options::default() }).await;
    for round in 0..4 {
        let leader = cluster.leader().await;
        for n in 0..5 {
            grant(cluster.node(leader), &format!("{round}/{n}"), 600_000).await;
        }
        let cut = 1 + (leader + round) % 3;
        cluster.kill(cut).await;
        cluster.disks[&cut].crash_keeping(|_| false);
        cluster.start_node(cut).await;
        cluster.leader().await;
        cluster.settle().await;
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_node_without_its_peers_file_does_not_start() {
    let mut cluster = Cluster::start(Options::default()).await;
    cluster.kill(3).await;
    cluster.disks[&3].lose("peers").expect("it was made at the first start");
    let refused = cluster.try_start_node(3).await.expect_err("the peers file is missing");
    assert!(refused.to_string().contains("peers is damaged: it is missing"), "{refused}");
    cluster.shutdown().await;
}
