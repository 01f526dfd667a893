//! Pauses nodes, stores and clients with SIGSTOP and SIGCONT.

use std::time::Duration;

use crate::Outcome;
use crate::client::TTL;
use crate::testbed::Testbed;
use leasehold_testkit::Process;

/// Pauses the leader for a random time, from less than one election timeout to several.
pub(super) async fn pause_leader(testbed: &mut Testbed) -> Outcome<()> {
    let Some(at) = testbed.wait_for_leader().await? else { return Ok(()) };
    let time = testbed.random_duration(200, 2_500);
    pause(testbed, "pauses of the leader", time, |testbed| &testbed.cluster.nodes[at]).await
}

pub(super) async fn pause_follower(testbed: &mut Testbed) -> Outcome<()> {
    let Some(leader) = testbed.wait_for_leader().await? else { return Ok(()) };
    let count = testbed.cluster.nodes.len();
    let at = (leader + testbed.random.usize(1..count)) % count;
    let time = testbed.random_duration(200, 2_500);
    pause(testbed, "pauses of a follower", time, |testbed| &testbed.cluster.nodes[at]).await
}

/// Pauses a client for longer than its ttl.
pub(super) async fn pause_client(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.clients.slots.len());
    let late = 1.1 + testbed.random.f64();
    let time = TTL.mul_f64(late);
    pause(testbed, "pauses of a client", time, |testbed| &testbed.clients.slots[at].daemon).await
}

/// Pauses a store. Requests wait in its sockets, and the store processes them afterwards.
pub(super) async fn pause_store(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.cluster.stores.len());
    let time = testbed.random_duration(200, 2_500);
    pause(testbed, "pauses of a store", time, |testbed| &testbed.cluster.stores[at]).await
}

async fn pause(
    testbed: &mut Testbed,
    what: &str,
    time: Duration,
    target: impl Fn(&Testbed) -> &Process,
) -> Outcome<()> {
    let had_effect = target(testbed).pause();
    testbed.tally.add("pauses", u64::from(had_effect));
    testbed.tally.add(what, u64::from(had_effect));
    testbed.sleep(time).await?;
    target(testbed).resume();
    Ok(())
}
