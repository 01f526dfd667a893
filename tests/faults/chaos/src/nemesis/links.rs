//! Faults on single links, which the proxies inject.

use super::kills;
use crate::Outcome;
use crate::testbed::Testbed;
use crate::testbed::network::Host;
use crate::testbed::proxy::Fault;

/// Injects faults into a few links for a while. In one of four cases, also kills a node.
pub(super) async fn disturb(testbed: &mut Testbed) -> Outcome<()> {
    for _ in 0..testbed.random.usize(1..=4) {
        let (from, to, peers) = pick_link(testbed);
        let fault = random_fault(testbed, peers);
        testbed.proxies.set(&from, &to, fault);
        if testbed.random.bool() {
            testbed.proxies.set(&to, &from, fault);
        }
    }
    let time = testbed.random_duration(300, 2_000);
    testbed.sleep(time).await?;
    if testbed.random.u8(..4) == 0 {
        kills::kill_any_node(testbed).await?;
    }
    testbed.proxies.heal();
    Ok(())
}

/// Picks a link: its source, its destination, and whether both are nodes.
fn pick_link(testbed: &mut Testbed) -> (Host, Host, bool) {
    let nodes = testbed.network.hosts_of("node");
    let mut pair = nodes.clone();
    testbed.random.shuffle(&mut pair);
    let peers = testbed.random.u8(..3) > 0;
    if !peers {
        let servers = if testbed.random.bool() { nodes } else { testbed.network.hosts_of("store") };
        let clients = testbed.network.hosts_of("client");
        pair = vec![
            clients[testbed.random.usize(..clients.len())].clone(),
            servers[testbed.random.usize(..servers.len())].clone(),
        ];
        testbed.random.shuffle(&mut pair);
    }
    let to = pair.swap_remove(1);
    (pair.swap_remove(0), to, peers)
}

/// Picks a fault. Bytes are changed only between nodes, because only those messages carry a
/// checksum that detects the change.
fn random_fault(testbed: &mut Testbed, peers: bool) -> Fault {
    match testbed.random.u8(..if peers { 7 } else { 5 }) {
        0 | 1 => Fault::Delay(testbed.random_duration(1, 60), testbed.random_duration(1, 120)),
        2 => Fault::Hold,
        3 => Fault::Blackhole,
        4 => Fault::Reset,
        _ => Fault::Corrupt,
    }
}
