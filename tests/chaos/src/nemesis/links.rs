//! Faults on single links, which the proxies inject.

use super::kills;
use crate::Outcome;
use crate::rig::Rig;
use crate::rig::network::Host;
use crate::rig::proxy::Fault;

/// Injects faults into a few links for a while. In one of four cases, also kills a node.
pub(super) async fn disturb(rig: &mut Rig) -> Outcome<()> {
    for _ in 0..rig.random.usize(1..=4) {
        let (from, to, peers) = direction(rig);
        let fault = draw(rig, peers);
        rig.proxies.set(&from, &to, fault);
        if rig.random.bool() {
            rig.proxies.set(&to, &from, fault);
        }
    }
    let time = rig.between(300, 2_000);
    rig.pass(time).await?;
    if rig.random.u8(..4) == 0 {
        kills::any(rig).await?;
    }
    rig.proxies.calm();
    Ok(())
}

/// Picks a link: its source, its destination, and whether both are nodes.
fn direction(rig: &mut Rig) -> (Host, Host, bool) {
    let nodes = rig.network.hosts_of("node");
    let mut pair = nodes.clone();
    rig.random.shuffle(&mut pair);
    let peers = rig.random.u8(..3) > 0;
    if !peers {
        let servers = if rig.random.bool() { nodes } else { rig.network.hosts_of("store") };
        let clients = rig.network.hosts_of("client");
        pair = vec![
            clients[rig.random.usize(..clients.len())].clone(),
            servers[rig.random.usize(..servers.len())].clone(),
        ];
        rig.random.shuffle(&mut pair);
    }
    let to = pair.swap_remove(1);
    (pair.swap_remove(0), to, peers)
}

/// Picks a fault. Bytes are changed only between nodes, because only those messages carry a
/// checksum that detects the change.
fn draw(rig: &mut Rig, peers: bool) -> Fault {
    match rig.random.u8(..if peers { 7 } else { 5 }) {
        0 | 1 => Fault::Delay(rig.between(1, 60), rig.between(1, 120)),
        2 => Fault::Hold,
        3 => Fault::Swallow,
        4 => Fault::Reset,
        _ => Fault::Corrupt,
    }
}
