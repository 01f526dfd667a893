//! Pauses nodes, stores and clients with SIGSTOP and SIGCONT.

use std::time::Duration;

use crate::Outcome;
use crate::rig::Rig;
use leasehold_testkit::Process;

/// Pauses the leader for less than one election, or for several.
pub(super) async fn leader(rig: &mut Rig) -> Outcome<()> {
    let Some(at) = rig.wait_for_leader().await? else { return Ok(()) };
    let time = rig.between(200, 2_500);
    pause(rig, "pauses of the leader", time, |rig| &rig.cluster.nodes[at]).await
}

pub(super) async fn follower(rig: &mut Rig) -> Outcome<()> {
    let Some(leader) = rig.wait_for_leader().await? else { return Ok(()) };
    let count = rig.cluster.nodes.len();
    let at = (leader + rig.random.usize(1..count)) % count;
    let time = rig.between(200, 2_500);
    pause(rig, "pauses of a follower", time, |rig| &rig.cluster.nodes[at]).await
}

/// Pauses a client for longer than its ttl.
pub(super) async fn client(rig: &mut Rig) -> Outcome<()> {
    let at = rig.random.usize(..rig.crew.slots.len());
    let late = 1.1 + rig.random.f64();
    let time = rig.crew.workload.ttl.mul_f64(late);
    pause(rig, "pauses of a client", time, |rig| &rig.crew.slots[at].daemon).await
}

/// Pauses a store. Requests wait in its sockets, and the store processes them afterwards.
pub(super) async fn store(rig: &mut Rig) -> Outcome<()> {
    let at = rig.random.usize(..rig.cluster.stores.len());
    let time = rig.between(200, 2_500);
    pause(rig, "pauses of a store", time, |rig| &rig.cluster.stores[at]).await
}

async fn pause(
    rig: &mut Rig,
    what: &str,
    time: Duration,
    whom: impl Fn(&Rig) -> &Process,
) -> Outcome<()> {
    let really = whom(rig).pause();
    rig.tally.add("pauses", u64::from(really));
    rig.tally.add(what, u64::from(really));
    rig.pass(time).await?;
    whom(rig).resume();
    Ok(())
}
