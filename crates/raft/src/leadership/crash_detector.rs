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
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};
use tokio::sync::Notify;

use crate::config::timing::Timing;
use crate::library::types::MemberRecord;
use crate::peer::transport::{Lane, PeerFault};
use crate::replica::Replica;

/// Decides whether a failed call to one leader indicates a crash. It reads no clock.
#[derive(Debug)]
pub(super) struct CrashDetector<I> {
    /// When the last connection to the leader closed.
    closed_at: Option<I>,
    timing: Timing,
}

/// What a failed call to the leader means, and when to call again.
#[derive(Debug)]
pub(super) struct Diagnosis {
    pub(super) has_crashed: bool,
    pub(super) retry_after: Duration,
}

impl<I: Instant> CrashDetector<I> {
    pub(super) fn new(timing: Timing) -> Self {
        Self { closed_at: None, timing }
    }

    pub(super) fn record_close(&mut self, now: I) {
        self.closed_at = Some(now);
    }

    /// Records a failed call. `latency` is the majority's latency.
    pub(super) fn diagnose(&mut self, now: I, fault: &PeerFault, latency: Duration) -> Diagnosis {
        let Timing { heartbeat, election_min, probe, .. } = self.timing;
        if let PeerFault::NoAnswer { .. } = fault {
            // No response may mean that the connection closed during the first call.
            self.closed_at.get_or_insert(now);
        }
        let since = self.closed_at.map(|at| now.saturating_duration_since(at));
        let recently = since.filter(|since| *since < election_min + latency);
        Diagnosis {
            has_crashed: recently.is_some() && matches!(fault, PeerFault::NotDelivered { .. }),
            retry_after: recently.map_or(probe, |since| heartbeat / 10 + since / 2),
        }
    }
}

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
    let mut detector = CrashDetector::new(timing.clone());
    loop {
        let leader = replica.member(leader);
        let Err(fault) = replica.introduce_to(&leader, Lane::Forward).await else {
            let closed = peers.link(&leader, Lane::Forward).closed();
            closed.await;
            detector.record_close(RT::Instant::now());
            continue;
        };
        let diagnosis = detector.diagnose(RT::Instant::now(), &fault, latencies.majority());
        if diagnosis.has_crashed {
            refusals.notify_one();
        }
        RT::sleep(diagnosis.retry_after).await;
    }
}
