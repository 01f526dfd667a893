//! The prober task: calls every other member at intervals, and records the answers in
//! [`Latencies`].
//!
//! Heartbeats go only from the leader to its followers. The probes add the other directions. They
//! measure every link, keep the connections open that a failover needs, and show which member can
//! call which. A leader that the majority cannot call gets no forwarded requests, so it hands over
//! to a member that is better connected. So does a leader whose disk hangs.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_types::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};

use super::election::is_majority;
use crate::config::Member;
use crate::membership::Members;
use crate::peer::leader_view::LeaderView;
use crate::peer::transport::{Lane, PeerFault, rpc};
use crate::status::NodeFailure;
use crate::watched::Watched;

/// A leader hands over when this many rounds in a row found a better member. After an outage the
/// answers return one by one, so a single round can mislead.
const ROUNDS_BEFORE_HAND_OVER: u32 = 3;

/// Runs until the node stops. A probe that is not answered in one interval goes on beside the next
/// ones.
pub(crate) async fn run<RT: AsyncRuntime>(members: Arc<Members<RT>>, mut stop: Watched<bool>) {
    let (mut probes, mut next_round, mut rounds) = (FuturesUnordered::new(), RT::Instant::now(), 0);
    let (mut next_hand_over, mut next_warm_up) = (next_round, next_round);
    loop {
        let stopped = async { drop(stop.wait_for(|stop| *stop).await) };
        tokio::select! {
            biased;
            () = stopped => return,
            Some(()) = probes.next() => continue,
            () = RT::sleep_until(next_round) => {}
        }
        next_round = RT::Instant::now() + members.timing.probe;
        let peers = members.others();
        members.latencies.track(&peers);
        if RT::Instant::now() >= next_warm_up && !peers.is_empty() {
            next_warm_up = next_round + members.timing.answer_max;
            probes.extend(peers.iter().map(|peer| warm_up(&members, peer.clone()).left_future()));
        }
        probes.extend(peers.into_iter().map(|peer| probe(&members, peer).right_future()));
        let better = better_leader(&members);
        rounds = if better.is_some() { rounds + 1 } else { 0 };
        let is_due = rounds >= ROUNDS_BEFORE_HAND_OVER && next_round >= next_hand_over;
        if let Some(successor) = better.filter(|_| is_due) {
            // A second successor would split the votes while the first one still writes its own.
            next_hand_over = next_round + members.timing.hand_over + members.latencies.allowance();
            tracing::warn!(%successor, "the majority cannot call this leader, or its disk hangs: it hands over");
            // Fails only if this node is stopping.
            let _ = members.raft.trigger().transfer_leader(successor).await;
        }
    }
}

/// Opens the connections that a new leader and its followers need, because that takes several round
/// trips.
async fn warm_up<RT: AsyncRuntime>(members: &Members<RT>, peer: Member) {
    let (hello, within) = (|| rpc::Introduce(pb::IntroduceRequest {}), members.timing.answer_max);
    let call = |lane| members.peers.call(&peer, lane, hello(), within);
    // The probes report a peer that does not answer.
    let _ = tokio::join!(call(Lane::Log), call(Lane::Forward));
}

async fn probe<RT: AsyncRuntime>(members: &Members<RT>, peer: Member) {
    let (id, sent) = (peer.node_id(), RT::Instant::now());
    // The leader is probed on the connection that forwarded requests use, because this one must
    // work.
    let lane = match members.leader_view.now() {
        LeaderView::Following { leader } if leader.node_id() == id => Lane::Forward,
        _ => Lane::Urgent,
    };
    let call = rpc::Introduce(pb::IntroduceRequest {});
    let reply = match members.peers.call(&peer, lane, call, members.timing.answer_max).await {
        Ok(reply) => reply,
        Err(fault) => {
            // Another node may answer at an address that the peer's name no longer has.
            if let PeerFault::Rejected { .. } | PeerFault::AnswerRejected { .. } = fault {
                members.peers.reconnect(id);
            }
            return members.latencies.failed(id, fault.to_string());
        }
    };
    let unreachable = reply.unreachable_node_ids.into_iter().map(NodeId).collect();
    let sync = Duration::from_micros(reply.sync_us);
    members.latencies.answered(id, sent.elapsed(), sync, unreachable);
    // A list that only lacks this node proves nothing, because the entry that adds this node may be
    // lost or still to come.
    let own = members.auth.own().node_id();
    let was_removed = reply.members.is_some_and(|list| list.removed_node_ids.contains(&own.0));
    if was_removed && members.leader_view.now() == LeaderView::Leaderless {
        members.failure.record(NodeFailure::Removed);
    }
}

/// A voter that should lead in place of this node. A leader needs a working disk, and connections
/// in both directions to a majority. Without such a voter the leader stays, because it can still
/// serve some clients.
fn better_leader<RT: AsyncRuntime>(members: &Members<RT>) -> Option<NodeId> {
    let metrics = members.raft.metrics().borrow_watched().clone();
    let can_call = |from, to| members.latencies.can_call(from, to);
    let is_connected = |node| {
        let voters = metrics.membership_config.membership();
        is_majority(voters, |other| can_call(node, other) && can_call(other, node))
    };
    members
        .successor(&metrics, is_connected)
        .filter(|_| !is_connected(metrics.id) || members.latencies.disk_hangs(metrics.id))
}
