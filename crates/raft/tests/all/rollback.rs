//! A cluster whose disks all go back issues no token twice, because each new leader skips to the
//! token of the current time. This needs data version 2.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_clock::{Clock, MachineClock, Reading};
use leasehold_core::{Answer, Command, DataVersion, LeaseState, Settings};
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::transport::{PeerHandler, PeerReply, PeerRequest, ReplyFuture};
use leasehold_raft::{ClusterInit, pb};
use leasehold_types::{Fault, FencingToken};

use crate::support::{Cluster, Options, ask, grant, try_ask, until};

/// The token of a time in the year 2027, at which each cluster is initialised.
pub(crate) const START: u64 = 1_800_000_000 << 20;
pub(crate) const MINUTE: u64 = 60 << 20;

/// The machine's clock, with a wall-clock time that only the test changes.
#[derive(Debug)]
pub(crate) struct WallClock(AtomicU64);

impl WallClock {
    pub(crate) fn set(&self, token: u64) {
        self.0.store(token, Ordering::Relaxed);
    }
}

impl Clock for WallClock {
    fn read(&self) -> Reading {
        MachineClock.read()
    }

    fn time_token(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A node that reports only data version 1 in its responses.
struct OldNode(Arc<dyn PeerHandler>);

impl PeerHandler for OldNode {
    fn peer_info(&self) -> pb::PeerInfo {
        pb::PeerInfo { data_version: 1, ..self.0.peer_info() }
    }

    fn handle(&self, call: pb::Call, request: PeerRequest) -> ReplyFuture<PeerReply> {
        self.0.handle(call, request)
    }
}

/// Starts a node whose wall clock shows the time of this token.
pub(crate) async fn start_at(cluster: &mut Cluster, id: u64, token: u64) -> Arc<WallClock> {
    let clock = Arc::new(WallClock(token.into()));
    cluster.options.clock = clock.clone();
    cluster.start_node(id).await;
    clock
}

/// Initialises a cluster. With `version` 1, node 3 is old, and is then stopped.
pub(crate) async fn cluster_of(nodes: u64, version: DataVersion) -> (Cluster, Vec<Arc<WallClock>>) {
    let mut cluster = Cluster::prepare(Options { nodes, ..Options::default() });
    let mut clocks = Vec::new();
    for id in 1..=nodes {
        clocks.push(start_at(&mut cluster, id, START).await);
    }
    if version == DataVersion::OLDEST {
        cluster.net.attach(3, Arc::new(OldNode(cluster.node(3).peer_handler())));
        // Only node 1 talks to node 3, because the calls of node 3 show its real version.
        cluster.net.cut(2, 3);
        cluster.net.cut(3, 2);
    }
    let members = Vec::from_iter(cluster.nodes.values().map(|node| node.own().clone()));
    let first = FencingToken::new(START).unwrap();
    let state = Some(LeaseState::after_lost_cluster(Settings::default(), first, 0));
    cluster.node(1).init(ClusterInit { state, ..members.into() }).await.unwrap();
    for node in cluster.nodes.values() {
        until(node, "the first entry", |status| status.last_token.is_some()).await;
    }
    if version == DataVersion::OLDEST {
        cluster.stop(3).await;
        cluster.net.heal();
    }
    cluster.leader().await;
    (cluster, clocks)
}

/// Grants a lease, stops all nodes, and reverts their disks to before that grant.
async fn grant_and_go_back(cluster: &mut Cluster) {
    let images: BTreeMap<u64, FakeDisk> =
        cluster.disks.iter().map(|(id, disk)| (*id, disk.image())).collect();
    assert_eq!(grant(cluster.node(1), "forgotten", 60_000).await.get(), START);
    for id in cluster.others(0) {
        cluster.kill(id).await;
    }
    cluster.disks = images;
}

#[tokio::test]
async fn a_cluster_that_went_back_issues_no_token_twice_even_if_a_minority_is_down() {
    for (nodes, running) in [(1, 1), (3, 3), (3, 2)] {
        let (mut cluster, _) = cluster_of(nodes, DataVersion::V2).await;
        grant_and_go_back(&mut cluster).await;
        for id in 1..=running {
            start_at(&mut cluster, id, START + MINUTE).await;
        }
        assert_eq!(grant(cluster.node(1), "next", 60_000).await.get(), START + MINUTE);
        cluster.shutdown().await;
    }
}

#[tokio::test]
async fn a_leader_skips_only_to_a_time_that_a_majority_has_reached() {
    let (mut cluster, clocks) = cluster_of(3, DataVersion::V2).await;
    clocks.iter().for_each(|clock| clock.set(START + MINUTE));
    let ahead = cluster.others(cluster.leader().await)[0];
    cluster.stop(ahead).await;
    start_at(&mut cluster, ahead, START + 1_000 * MINUTE).await;
    while let leader = cluster.leader().await
        && leader != ahead
    {
        tokio::time::sleep(Duration::from_millis(5)).await;
        cluster.node(leader).transfer_leadership_to(|id| id.0 == ahead).await;
    }
    assert_eq!(grant(cluster.node(ahead), "r", 60_000).await.get(), START + MINUTE);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_cluster_that_went_back_to_version_1_issues_no_token_twice() {
    let (mut cluster, _) = cluster_of(3, DataVersion::OLDEST).await;
    grant_and_go_back(&mut cluster).await;
    for id in 1..=3 {
        start_at(&mut cluster, id, START + MINUTE).await;
    }
    assert_eq!(grant(cluster.node(1), "next", 60_000).await.get(), START + MINUTE);
    cluster.shutdown().await;
}

#[tokio::test]
async fn new_commands_are_refused_until_the_last_member_is_upgraded_and_an_idle_leader_then_skips()
{
    let (mut cluster, clocks) = cluster_of(3, DataVersion::OLDEST).await;
    for id in [1, 2] {
        ask(cluster.node(id), Command::Pulse).await;
        let refused = loop {
            match try_ask(cluster.node(id), Command::RotateProofKey).await {
                Err(Fault::NoLeader { .. }) => {}
                answer => break answer,
            }
        };
        assert_eq!(refused, Err(Fault::OutdatedMember));
    }
    clocks.iter().for_each(|clock| clock.set(START + MINUTE));
    start_at(&mut cluster, 3, START + MINUTE).await;
    let skipped = FencingToken::new(START + MINUTE - 1);
    for (id, epoch) in [(1, 1), (2, 2), (3, 3)] {
        let node = cluster.node(id);
        until(node, "the skip", |status| status.last_token == skipped).await;
        assert_eq!(ask(node, Command::RotateProofKey).await.answer, Answer::Rotated { epoch });
        node.barrier().await.unwrap();
        assert_eq!(node.proof_epoch(), epoch);
    }
    cluster.shutdown().await;
}
