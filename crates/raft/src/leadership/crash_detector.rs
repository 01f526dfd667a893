//! Notices that the leader's process has died, without waiting for a timeout.
//!
//! When a process dies, the OS closes its connections, and refuses new ones. A follower suspects
//! its leader only if it sees both symptoms, because a proxy can close a connection to a healthy
//! leader.
//!
//! A firewall can cause the same symptoms. The follower's pre-vote then fails, because the other
//! nodes still trust the leader. A refused connection counts as evidence only shortly after the old
//! connection closed. So this follower soon trusts the leader's heartbeats again, and then refuses
//! the pre-votes of other nodes.

use std::future::pending;

use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};
use tokio::sync::Notify;

use crate::library::types::MemberRecord;
use crate::peer::transport::{Lane, PeerFault};
use crate::replica::Replica;

/// Watches each leader that this node follows, until the consensus task ends.
pub(super) async fn run<RT: AsyncRuntime>(replica: &Replica<RT>, refusals: &Notify) {
    let mut metrics = replica.leader_view.metrics.clone();
    loop {
        let now = metrics.borrow_watched().clone();
        let leader = now.current_leader.filter(|leader| *leader != now.id);
        let leader = leader.and_then(|leader| now.membership_config.get_node(&leader));
        let changed = metrics.wait_until(|new| {
            new.vote != now.vote || new.membership_config != now.membership_config
        });
        tokio::select! {
            biased;
            changed = changed => if changed.is_err() { return },
            () = watch(replica, leader, refusals) => {}
        }
    }
}

/// Notifies `refusals` of every refused connection shortly after the old connection closed. One
/// notification is not enough: the first pre-vote may come before another follower has noticed the
/// crash, and late appends can make the dead leader look alive again.
async fn watch<RT: AsyncRuntime>(
    replica: &Replica<RT>,
    leader: Option<&MemberRecord>,
    refusals: &Notify,
) {
    let Some(leader) = leader else { return pending().await };
    let Replica { peers, latencies, timing, .. } = replica;
    let mut closed_at = None;
    loop {
        let leader = replica.member(leader);
        let Err(fault) = replica.introduce_to(&leader, Lane::Forward).await else {
            let closed = peers.link(&leader, Lane::Forward).closed();
            closed.await;
            closed_at = Some(RT::Instant::now());
            continue;
        };
        if let PeerFault::NoAnswer { .. } = fault {
            // No response may mean that the connection closed during the first call.
            closed_at.get_or_insert_with(RT::Instant::now);
        }
        let moment = timing.election_min + latencies.majority();
        let recently = closed_at.map(|at| at.elapsed()).filter(|since| *since < moment);
        if recently.is_some() && matches!(fault, PeerFault::NotDelivered { .. }) {
            refusals.notify_one();
        }
        RT::sleep(recently.map_or(timing.probe, |since| timing.heartbeat / 10 + since / 2)).await;
    }
}
