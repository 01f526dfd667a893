//! Partitions of the network. A partition is counted only if it dropped packets.

use std::time::Duration;

use super::kills;
use crate::Outcome;
use crate::testbed::Testbed;
use crate::testbed::network::Host;
use crate::testbed::partition::{self, HostPair, between};

fn shuffled_nodes(testbed: &mut Testbed) -> Vec<Host> {
    let mut hosts = testbed.network.hosts_of("node");
    testbed.random.shuffle(&mut hosts);
    hosts
}

/// Separates a minority of the nodes from the majority.
pub(super) async fn isolate_minority(testbed: &mut Testbed) -> Outcome<()> {
    let hosts = shuffled_nodes(testbed);
    let (minority, majority) = hosts.split_at(hosts.len() / 2);
    hold(testbed, "partitions in two", &between(minority, majority)).await
}

/// Cuts one direction between one node and some or all of the others.
pub(super) async fn one_way(testbed: &mut Testbed) -> Outcome<()> {
    let hosts = shuffled_nodes(testbed);
    let (one, others) = hosts.split_first().expect("a cluster has nodes");
    let others = &others[..testbed.random.usize(1..=others.len())];
    let deaf = testbed.random.bool();
    let pair = |other: &Host| {
        let (from, to) = if deaf { (other, one) } else { (one, other) };
        (from.clone(), to.clone())
    };
    let pairs: Vec<HostPair> = others.iter().map(pair).collect();
    hold(testbed, "partitions one way", &pairs).await
}

/// Separates two groups of nodes. One node stays connected to both groups.
pub(super) async fn bridge(testbed: &mut Testbed) -> Outcome<()> {
    let hosts = shuffled_nodes(testbed);
    let (left, rest) = hosts.split_at(hosts.len() / 2);
    hold(testbed, "partitions with a bridge", &between(left, &rest[1..])).await
}

/// Cuts the leader off from other nodes, but not from clients. The leader keeps either just enough
/// followers for a majority or one fewer.
pub(super) async fn leader_to_minority(testbed: &mut Testbed) -> Outcome<()> {
    let Some(leader) = testbed.wait_for_leader().await? else { return Ok(()) };
    let hosts = testbed.network.hosts_of("node");
    let mut others = hosts.clone();
    let leader = others.remove(leader);
    let kept = hosts.len() / 2 - testbed.random.usize(0..=1).min(hosts.len() / 2);
    let away = &others[kept.min(others.len() - 1)..];
    hold(testbed, "partitions of the leader to a minority", &between(&[leader], away)).await
}

/// Cuts some clients off from all nodes or from all stores. Stores are clients of the nodes too.
pub(super) async fn isolate_clients(testbed: &mut Testbed) -> Outcome<()> {
    let mut clients = testbed.network.hosts_of("client");
    testbed.random.shuffle(&mut clients);
    clients.truncate(testbed.random.usize(1..=clients.len()));
    let servers = if testbed.random.bool() {
        clients.extend(
            testbed.network.hosts_of("store").into_iter().filter(|_| testbed.random.bool()),
        );
        testbed.network.hosts_of("node")
    } else {
        testbed.network.hosts_of("store")
    };
    hold(testbed, "partitions of clients", &between(&clients, &servers)).await
}

/// Cuts and heals the network repeatedly, too fast for the nodes to adapt.
pub(super) async fn flapping(testbed: &mut Testbed) -> Outcome<()> {
    let hosts = shuffled_nodes(testbed);
    let (minority, majority) = hosts.split_at(hosts.len() / 2);
    let pairs = between(minority, majority);
    let mut dropped = 0;
    for _ in 0..testbed.random.usize(4..10) {
        partition::cut(&pairs)?;
        let (closed, open) = (testbed.random_duration(50, 400), testbed.random_duration(20, 300));
        testbed.sleep(closed).await?;
        dropped += partition::heal()?;
        testbed.sleep(open).await?;
    }
    count(testbed, "partitions that flap", dropped);
    Ok(())
}

/// Keeps a partition for a while. In one of four cases, also kills a node.
async fn hold(testbed: &mut Testbed, what: &str, pairs: &[HostPair]) -> Outcome<()> {
    partition::cut(pairs)?;
    let time = testbed.random_duration(400, 2_500);
    testbed.sleep(time).await?;
    if testbed.random.u8(..4) == 0 {
        kills::kill_any_node(testbed).await?;
        testbed.sleep(Duration::from_millis(300)).await?;
    }
    let dropped = partition::heal()?;
    count(testbed, what, dropped);
    Ok(())
}

fn count(testbed: &mut Testbed, what: &str, dropped: u64) {
    testbed.tally.add("partitions", u64::from(dropped > 0));
    testbed.tally.add(what, u64::from(dropped > 0));
    testbed.tally.add("packets dropped", dropped);
}
