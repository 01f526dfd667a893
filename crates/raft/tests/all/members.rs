//! Membership changes.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::any_runtime::SimCluster;
use crate::support::{
    Cluster, Options, WAIT_TIMEOUT, acquire, ask, config, grant, host_of, init, renew, token,
    try_ask, until,
};
use futures_util::future::join;
use leasehold_api::Problem;
use leasehold_core::{Answer, Command};
use leasehold_raft::{
    AsyncRuntime, Change, Member, MembersChange, Node, NodeFailure, NodeStatus, SnapshotPolicy,
    Timing,
};
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::{FencingToken, MembersRefusal, NodeId, Source};
use tokio::time::timeout;

pub(crate) fn ids(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

/// Takes one step of a membership change. `add` lists hosts, and `remove` lists node ids.
async fn step(
    cluster: &Cluster,
    leader: u64,
    add: &[u64],
    remove: &[u64],
) -> Result<MembersChange, Problem> {
    let add = add.iter().map(|host| cluster.node(*host).own().clone()).collect();
    cluster.node(leader).change_members(add, &ids(remove.iter().copied())).await
}

/// Repeats the steps of a change until it is done.
async fn change(cluster: &Cluster, add: &[u64], remove: &[u64]) {
    let mut last = None;
    let done = timeout(WAIT_TIMEOUT, async {
        while last != Some(Ok(MembersChange::Done)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
            last = Some(step(cluster, cluster.leader().await, add, remove).await);
        }
    });
    let done = done.await.is_ok();
    assert!(done, "{last:?}: {:#?}", cluster.statuses());
}

async fn renewed(node: &Node, token: FencingToken) {
    let outcome = ask(node, renew(token)).await;
    let held = matches!(&outcome.answer, Answer::Renewed(items) if items[0].is_ok());
    assert!(held, "{outcome:?}");
}

/// Renews a lease forever.
async fn keep_renewing(node: Node, token: FencingToken) -> ! {
    loop {
        renewed(&node, token).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn assert_stops_as_removed(node: &Node) {
    let failure = timeout(WAIT_TIMEOUT, node.failed()).await;
    assert_eq!(failure, Ok(NodeFailure::Removed), "{:#?}", node.status());
}

#[tokio::test]
async fn a_lease_survives_scaling_from_one_member_to_five_and_down_to_three() {
    let mut cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await;
    let first = cluster.node(1).clone();
    let token = grant(&first, "kept", 5_000).await;
    let changes = async {
        for (add, remove) in [([2, 3], [].as_slice()), ([4, 5], &[]), ([4, 5], &[2, 3])] {
            for host in add {
                if !cluster.nodes.contains_key(&host) {
                    cluster.start_node(host).await;
                }
            }
            change(&cluster, &add, remove).await;
        }
        for removed in [2, 3] {
            assert_stops_as_removed(cluster.node(removed)).await;
        }
        until(cluster.node(1), "three voters", |status| status.voters == ids([1, 4, 5])).await;
    };
    tokio::select! {
        never = keep_renewing(first.clone(), token) => match never {},
        () = changes => {}
    }
    renewed(&first, token).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_dead_member_is_replaced_and_stops_when_it_comes_back() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let token = grant(cluster.node(leader), "held", 600_000).await;
    let [dead, other] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.kill(dead).await;
    cluster.start_node(4).await;
    change(&cluster, &[4], &[dead]).await;
    cluster.start_node(dead).await;
    assert_stops_as_removed(cluster.node(dead)).await;
    cluster.kill(other).await;
    renewed(cluster.node(4), token).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_leader_transfers_leadership_before_it_is_removed() {
    let cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let token = grant(cluster.node(leader), "held", 600_000).await;
    change(&cluster, &[], &[leader]).await;
    assert_stops_as_removed(cluster.node(leader)).await;
    renewed(cluster.node(cluster.others(leader)[0]), token).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn the_member_of_a_single_node_cluster_can_be_replaced() {
    let mut cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await;
    let token = grant(cluster.node(1), "held", 600_000).await;
    cluster.start_node(2).await;
    change(&cluster, &[2], &[1]).await;
    assert_stops_as_removed(cluster.node(1)).await;
    renewed(cluster.node(2), token).await;
    cluster.shutdown().await;
}

/// Repeats the steps of a change in virtual time, until it is done.
pub(crate) async fn change_sim_members(
    sim: &SimCluster,
    add: &[Member],
    remove: &BTreeSet<NodeId>,
) {
    let mut last = None;
    for _ in 0..1_000 {
        last = Some(sim.nodes[&sim.leader().await].change_members(add.to_vec(), remove).await);
        if last == Some(Ok(MembersChange::Done)) {
            return;
        }
        SimRuntime::sleep(Duration::from_millis(10)).await;
    }
    panic!("{last:?}");
}

#[test]
fn a_retried_membership_change_is_not_done_until_its_last_entry_is_committed() {
    SimRuntime::with_seed(1).block_on(async {
        let mut sim = SimCluster::start_with(1, Options::default()).await;
        sim.empty_disk(4);
        sim.start_node(4).await;
        let (at, learner) = (sim.leader().await, sim.nodes[&4].own().clone());
        let (leader, remove) = (&sim.nodes[&at], BTreeSet::from([learner.node_id()]));
        leader.change_members(vec![learner], &ids([])).await.expect("all nodes are up");
        SimRuntime::sleep(Duration::from_secs(1)).await;
        assert_eq!(leader.status().members.len(), 4);
        // Heartbeats still arrive, so the leader is not replaced, but it cannot commit.
        (1..=3).for_each(|node| sim.net.hold_entries(node));
        for _ in 0..3 {
            assert_ne!(leader.change_members(Vec::new(), &remove).await, Ok(MembersChange::Done));
            assert_eq!(leader.status().members.len(), 3, "the leader has appended the list");
        }
        sim.net.heal();
        change_sim_members(&sim, &[], &remove).await;

        // A partitioned leader cannot know whether its committed membership is current.
        let at = sim.leader().await;
        (1..=3).for_each(|node| sim.net.cut(at, node));
        let answer = sim.nodes[&at].change_members(Vec::new(), &remove).await;
        assert!(matches!(answer, Err(Problem::Fault(_))), "{answer:?}");
        for node in sim.nodes.values() {
            node.shutdown().await;
        }
    });
}

#[test]
fn a_new_node_does_not_mistake_a_lost_membership_entry_for_its_removal() {
    SimRuntime::with_seed(1).block_on(async {
        let mut sim = SimCluster::start_with(1, Options::default()).await;
        sim.empty_disk(4);
        sim.start_node(4).await;
        let (dead, new) = (sim.leader().await, [sim.nodes[&4].own().clone()]);
        SimRuntime::sleep(Duration::from_secs(1)).await;
        (1..=3).for_each(|node| sim.net.hold_entries(node));
        let unknown = sim.nodes[&dead].change_members(new.to_vec(), &ids([])).await;
        assert_eq!(sim.nodes[&4].status().members.len(), 4, "{unknown:?}");
        sim.kill(dead).await;
        (1..=3).for_each(|node| sim.net.cut(dead, node));
        (1..=3).for_each(|node| sim.net.pass_entries(node));
        // Now the other nodes have a newer membership without the new node.
        change_sim_members(&sim, &[], &ids([dead])).await;
        SimRuntime::sleep(Duration::from_secs(20)).await;
        assert_eq!(sim.nodes[&sim.leader().await].status().members.len(), 2);
        assert_eq!(sim.nodes[&4].status().failed, None);
        change_sim_members(&sim, &new, &ids([])).await;
        for node in sim.nodes.values() {
            node.shutdown().await;
        }
    });
}

#[tokio::test]
async fn a_membership_change_that_would_lose_the_quorum_is_refused() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let [dead, other] = cluster.others(leader)[..] else { panic!("three nodes") };
    let numbers = MembersRefusal::MajorityWouldBeLost { voters: 2, needed: 2, answering: 1 };
    let refused = Err(Problem::Members(numbers));
    cluster.net.hold_entries(dead);
    assert_eq!(
        step(&cluster, leader, &[], &[other]).await,
        refused,
        "it answers, but stores nothing"
    );
    cluster.kill(dead).await;
    assert_eq!(step(&cluster, leader, &[], &[other]).await, refused);
    grant(cluster.node(leader), "goes on", 10_000).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_member_rejoins_after_moving_to_another_host() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let [moved, other] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.stop(moved).await;
    let disk = cluster.disks.remove(&moved).expect("its disk");
    cluster.disks.insert(4, disk);
    cluster.start_node(4).await;
    let known = |status: &NodeStatus| status.members.iter().any(|member| host_of(member) == 4);
    until(cluster.node(leader), "the new address", known).await;
    assert_eq!(cluster.node(4).own().node_id(), NodeId(moved));
    cluster.kill(other).await;
    grant(cluster.node(4), "by the two", 10_000).await;
    cluster.shutdown().await;
}

#[test]
fn the_leader_replaces_a_wiped_member_only_after_the_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(6);
    let timing = Timing { replace_emptied_after: TIMEOUT, ..Timing::quick() };
    let options = Options { timing, ..Options::default() };
    SimRuntime::with_seed(1).block_on(async {
        let mut sim = SimCluster::start_with(1, options.clone()).await;
        let leader = sim.leader().await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        let [emptied, away] = others[..] else { panic!("three nodes") };
        sim.kill(away).await;
        SimRuntime::sleep(TIMEOUT * 2).await;
        sim.start_node(away).await;
        SimRuntime::sleep(TIMEOUT).await;
        assert_eq!(sim.nodes[&leader].status().voters, ids(1..=3), "it kept its disk");

        sim.kill(emptied).await;
        sim.empty_disk(emptied);
        sim.start_node(emptied).await;
        SimRuntime::sleep(TIMEOUT / 2).await;
        assert_eq!(sim.nodes[&leader].status().voters, ids(1..=3), "its timeout has not ended");
        // The new node has become a learner, and its disk is wiped as well.
        while sim.nodes[&leader].status().members.len() == 3 {
            SimRuntime::sleep(Duration::from_millis(1)).await;
        }
        sim.kill(emptied).await;
        sim.empty_disk(emptied);
        sim.start_node(emptied).await;
        SimRuntime::sleep(TIMEOUT).await;
        let new = sim.nodes[&emptied].own().node_id();
        assert_eq!(sim.nodes[&emptied].status().voters, ids([leader, away, new.0]));
        let members = sim.nodes[&leader].status().members;
        assert_eq!(members.len(), 3);

        sim.kill(away).await;
        sim.empty_disk(away);
        let mut attacker = config(away, &options);
        attacker.name = config(9, &options).name;
        sim.start_configured(away, attacker).await;
        SimRuntime::sleep(TIMEOUT * 3 / 2).await;
        assert_eq!(sim.nodes[&leader].status().members, members, "it has another name");
        for node in sim.nodes.values() {
            node.shutdown().await;
        }
    });
}

#[tokio::test]
async fn a_second_initialisation_is_refused_and_committed_grants_survive() {
    let mut cluster = Cluster::prepare(Options::default());
    for host in [1, 2, 3] {
        cluster.start_node(host).await;
    }
    cluster.net.hold_entries(3);
    init(cluster.nodes.values()).await;
    let dead = cluster.leader().await;
    let token = grant(cluster.node(dead), "held", 600_000).await;
    cluster.kill(dead).await;
    cluster.net.hold_entries(3);
    cluster.empty_disk(dead);
    cluster.start_node(dead).await;
    let members: Vec<Member> = cluster.nodes.values().map(|node| node.own().clone()).collect();
    for host in [1, 2, 3] {
        let refused = cluster.node(host).init(members.clone()).await;
        assert!(matches!(refused, Err(Problem::Members(_))), "{host}: {refused:?}");
    }
    cluster.net.heal();
    renewed(cluster.node(3), token).await;
    assert!(grant(cluster.node(3), "next", 10_000).await > token);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_new_member_installs_a_snapshot_from_before_it_joined() {
    // With jitter, a snapshot is due after 75 to 100 entries. So no second one is due at the join.
    let snapshots = SnapshotPolicy { entries: 100, keep_entries: 2, ..SnapshotPolicy::default() };
    let mut cluster = Cluster::start(Options { snapshots, ..Options::default() }).await;
    let leader = cluster.leader().await;
    for _ in 0..100 {
        ask(cluster.node(leader), Command::Pulse).await;
    }
    for node in cluster.nodes.values() {
        until(node, "a snapshot", |status| status.snapshot_index.is_some()).await;
    }
    let before = cluster.settle().await;
    cluster.start_node(4).await;
    let mut feed = cluster.node(4).applied();
    change(&cluster, &[4], &[]).await;
    let first = feed.recv().await.expect("the receiver keeps up");
    let older =
        matches!(&first, Change::SnapshotInstalled { log_index, .. } if *log_index <= before);
    assert!(older, "{first:?}");
    until(cluster.node(4), "its vote", |status| status.voters == ids(1..=4)).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_restarted_member_accepts_a_peer_that_was_added_during_its_downtime() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let [away, removed] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.kill(away).await;
    cluster.start_node(4).await;
    change(&cluster, &[4], &[removed]).await;
    let token = grant(cluster.node(4), "held", 600_000).await;
    cluster.kill(leader).await;
    cluster.start_node(away).await;
    renewed(cluster.node(away), token).await;
    assert_stops_as_removed(cluster.node(removed)).await;
    cluster.shutdown().await;
}

/// Polls a membership change until it proposes the entry that checks the quorum. Then waits until
/// these followers have applied that entry. The change resumes at its next poll.
async fn commit_the_test_entry(
    cluster: &Cluster,
    change: &mut (impl Future + Unpin),
    followers: &[u64],
) {
    let before = cluster.node(followers[0]).status().applied_index;
    assert!(futures_util::FutureExt::now_or_never(change).is_none(), "the change waits");
    for node in followers {
        until(cluster.node(*node), "the test entry", |status| status.applied_index > before).await;
    }
}

#[tokio::test]
async fn a_new_leader_completes_a_membership_change_interrupted_in_joint_consensus() {
    let mut cluster = Cluster::start(Options { nodes: 5, ..Options::default() }).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    // Remove two voters, because removing a single voter skips joint consensus.
    let removed = [others[0], others[3]];
    cluster.settle().await;
    let mut change = Box::pin(step(&cluster, leader, &[], &removed));
    commit_the_test_entry(&cluster, &mut change, &others).await;
    let before = cluster.settle().await;
    others.iter().for_each(|other| cluster.net.hold_entries(*other));
    let first_step = async {
        let proposed = |status: &NodeStatus| status.last_log_index > Some(before);
        until(cluster.node(leader), "the first step", proposed).await;
        // The leader misses the acknowledgements for the first step, so it does not start the
        // second step.
        for other in &others {
            cluster.net.cut(*other, leader);
            cluster.net.pass_entries(*other);
        }
        for other in &others {
            let stored = |status: &NodeStatus| status.last_log_index > Some(before);
            until(cluster.node(*other), "the first step", stored).await;
        }
    };
    tokio::select! {
        answer = change => panic!("{answer:?}"),
        () = first_step => {}
    }
    cluster.kill(leader).await;
    let stay = ids((1..=5).filter(|id| !removed.contains(id)));
    until(cluster.node(others[1]), "the second step", |status| status.voters == stay).await;
    assert_stops_as_removed(cluster.node(others[0])).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_reverted_membership_change_does_not_cause_split_brain() {
    let mut cluster = Cluster::start(Options::default()).await;
    let old_leader = cluster.leader().await;
    let stay = cluster.others(old_leader);
    cluster.start_node(4).await;
    // The new member catches up, and then receives no further entries.
    while step(&cluster, old_leader, &[4], &[]).await != Ok(MembersChange::InProgress(Vec::new())) {
    }
    until(cluster.node(4), "the log", |status| !status.members.is_empty()).await;
    cluster.settle().await;
    // Until the leader has the new member's acknowledgement, a step proposes nothing.
    let acknowledged = async {
        let peers = || cluster.node(old_leader).measurements().peers.into_values();
        while peers().filter(|peer| peer.lag == Some(0)).count() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(WAIT_TIMEOUT, acknowledged).await.expect("all peers acknowledge the log");
    cluster.net.hold_entries(4);
    // The operator gives up between the two steps of the change.
    let all = ids(1..=4);
    let replaced = [stay[0]];
    let replace = async {
        loop {
            let _ = step(&cluster, old_leader, &[4], &replaced).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let mut replace = Box::pin(replace);
    commit_the_test_entry(&cluster, &mut replace, &stay).await;
    stay.iter().for_each(|node| cluster.net.cut(*node, old_leader));
    let first_step = async {
        for node in &stay {
            until(cluster.node(*node), "the first step", |status| status.voters == all).await;
        }
    };
    tokio::select! {
        () = replace => {}
        () = first_step => {}
    }
    stay.iter().for_each(|node| cluster.net.heal_path(*node, old_leader));
    for node in &stay {
        let knows = |status: &NodeStatus| status.applied_index == status.last_log_index;
        until(cluster.node(*node), "the commit of the first step", knows).await;
        cluster.net.hold_entries(*node);
    }
    // The leader appends the second step automatically, but the entry is not replicated.
    until(cluster.node(old_leader), "the second step", |status| status.voters.len() == 3).await;
    for node in stay.iter().chain(&[4]) {
        cluster.net.cut(*node, old_leader);
        cluster.net.cut(old_leader, *node);
    }
    stay.iter().for_each(|node| cluster.net.pass_entries(*node));
    // The operator reverts the change as soon as there is a new leader.
    let leads = |node: &&u64| cluster.node(**node).status().role == leasehold_raft::Role::Leader;
    let new_leader = timeout(WAIT_TIMEOUT, async {
        loop {
            if let Some(new_leader) = stay.iter().find(leads) {
                return *new_leader;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let new_leader = new_leader.await.expect("there is a new leader");
    assert_ne!(step(&cluster, new_leader, &[], &[4]).await, Ok(MembersChange::Done));
    // Now two nodes are on each side, and each side may believe that it is a majority.
    for node in &stay {
        cluster.net.cut(*node, 4);
        cluster.net.cut(4, *node);
    }
    cluster.net.heal_path(4, old_leader);
    cluster.net.heal_path(old_leader, 4);
    cluster.net.pass_entries(4);
    let there = try_ask(cluster.node(new_leader), acquire("one", 60_000)).await;
    let here = grant(cluster.node(old_leader), "one", 60_000).await;
    assert!(there.is_err(), "granted twice, with {here:?} and by {there:?}");
    cluster.net.heal();
    change(&cluster, &[4], &replaced).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn renewals_are_not_blocked_while_a_second_member_is_catching_up() {
    let mut cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await;
    let token = grant(cluster.node(1), "kept", 60_000).await;
    cluster.start_node(2).await;
    cluster.net.hold_entries(2);
    for _ in 0..20 {
        let under_way = step(&cluster, 1, &[2], &[]).await;
        assert!(matches!(under_way, Ok(MembersChange::InProgress(_))), "{under_way:?}");
        renewed(cluster.node(1), token).await;
    }
    cluster.net.heal();
    change(&cluster, &[2], &[]).await;
    renewed(cluster.node(2), token).await;
    cluster.shutdown().await;
}

#[test]
fn concurrent_initialisations_do_not_cause_split_brain() {
    let mut both = 0;
    for seed in crate::sample(0..24, 4) {
        both += SimRuntime::with_seed(seed).block_on(async move {
            let sim = SimCluster::prepare(seed).await;
            let members: Vec<_> = sim.nodes.values().map(|node| node.own().clone()).collect();
            let second = async {
                SimRuntime::sleep(Duration::from_micros(10) * seed as u32).await;
                sim.nodes[&2].init(members.clone()).await
            };
            let initialised = join(sim.nodes[&1].init(members.clone()), second).await;
            SimRuntime::sleep(Duration::from_secs(2)).await;
            let mut granted = BTreeSet::new();
            for (id, node) in &sim.nodes {
                let proposal = node.propose(Source::NODE, acquire(&format!("r/{id}"), 60_000));
                if proposal
                    .expect("the queue has room")
                    .await
                    .is_ok_and(|one| token(&one).is_some())
                {
                    granted.insert(node.cluster_id().expect("it grants").to_string());
                }
                node.shutdown().await;
            }
            assert!(granted.len() < 2, "seed {seed}: {initialised:?}, {granted:?}");
            u32::from(initialised.0.is_ok() && initialised.1.is_ok())
        });
    }
    assert!(both > 0, "the initialisations never overlapped");
}
