//! Kills nodes, stores and clients with SIGKILL.

use std::time::Duration;

use crate::Outcome;
use crate::testbed::Testbed;

fn count_kill(testbed: &mut Testbed, target: &str, had_effect: bool) {
    testbed.tally.add("sigkills", u64::from(had_effect));
    testbed.tally.add(target, u64::from(had_effect));
}

pub(super) async fn kill_any_node(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.cluster.nodes.len());
    let down = testbed.random_duration(0, 800);
    kill_node(testbed, at, "kills of a node", down).await
}

pub(super) async fn kill_leader(testbed: &mut Testbed) -> Outcome<()> {
    let Some(at) = testbed.wait_for_leader().await? else { return Ok(()) };
    let down = testbed.random_duration(0, 1_500);
    kill_node(testbed, at, "kills of the leader", down).await
}

async fn kill_node(testbed: &mut Testbed, at: usize, target: &str, down: Duration) -> Outcome<()> {
    let had_effect = testbed.cluster.nodes[at].kill()?;
    count_kill(testbed, target, had_effect);
    testbed.sleep(down).await?;
    Ok(testbed.cluster.nodes[at].start()?)
}

/// Kills all nodes simultaneously. Unlike a power cut, this loses no written data.
pub(super) async fn kill_all_nodes(testbed: &mut Testbed) -> Outcome<()> {
    for at in 0..testbed.cluster.nodes.len() {
        let had_effect = testbed.cluster.nodes[at].kill()?;
        count_kill(testbed, "kills of all nodes at once", had_effect);
    }
    let down = testbed.random_duration(0, 300);
    testbed.sleep(down).await?;
    Ok(testbed.cluster.start_daemons()?)
}

pub(super) async fn kill_store(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.cluster.stores.len());
    let had_effect = testbed.cluster.stores[at].kill()?;
    count_kill(testbed, "kills of a store", had_effect);
    let down = testbed.random_duration(0, 400);
    testbed.sleep(down).await?;
    Ok(testbed.cluster.stores[at].start()?)
}

/// Kills up to three clients while they may hold leases. New clients replace them.
pub(super) async fn kill_clients(testbed: &mut Testbed) -> Outcome<()> {
    for _ in 0..testbed.random.u8(1..=3) {
        let at = testbed.random.usize(..testbed.clients.slots.len());
        let had_effect = testbed.clients.slots[at].daemon.kill()?;
        count_kill(testbed, "kills of a client", had_effect);
        testbed.clients.start(at, &testbed.network)?;
    }
    Ok(())
}
