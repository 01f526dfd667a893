//! The prober task: calls every other member at intervals, and measures the round trips.
//!
//! Heartbeats go only from the leader to its followers. The probes add the other directions. They
//! measure every link, keep connections open for a failover, and show which members can reach each
//! other. A leader that the majority cannot call gets no forwarded requests, so it transfers
//! leadership to a member that is better connected. A leader whose disk hangs also transfers
//! leadership.

use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_types::NodeId;
use openraft_rt::{AsyncRuntime, Instant};

use crate::config::Member;
use crate::log::store::Sealer;
use crate::peer::leader_view::LeaderView;
use crate::peer::transport::{Lane, PeerFault};
use crate::replica::Replica;
use crate::status::NodeFailure;

/// A leader transfers leadership after this many consecutive probe rounds have found a
/// better-connected member. One round is not enough, because peers recover at different times after
/// an outage.
const ROUNDS_BEFORE_TRANSFER: u32 = 3;

/// Decides when a leader transfers leadership to a member with a higher priority.
#[derive(Debug, Default)]
pub(super) struct TransferTrigger {
    /// The number of consecutive probe rounds that have found such a member.
    rounds: u32,
    last_transfer_term: Option<u64>,
}

impl TransferTrigger {
    /// Records which `better` member a probe round has found. Returns it if the transfer is due.
    pub(super) fn step(&mut self, better: Option<NodeId>, term: u64) -> Option<NodeId> {
        self.rounds = if better.is_some() { self.rounds + 1 } else { 0 };
        // Transfer at most once per term, because a second successor would split the votes.
        if self.rounds < ROUNDS_BEFORE_TRANSFER || self.last_transfer_term == Some(term) {
            return None;
        }
        self.last_transfer_term = Some(term);
        better
    }
}

/// Runs until the node stops. A slow probe stays in flight while the next ones start.
pub(crate) async fn run<RT: AsyncRuntime>(replica: Arc<Replica<RT>>, sealer: Arc<Sealer<RT>>) {
    let (mut probes, mut next_round) = (FuturesUnordered::new(), RT::Instant::now());
    let (mut transfer, mut next_warm_up) = (TransferTrigger::default(), next_round);
    loop {
        tokio::select! {
            biased;
            () = replica.stopped() => return,
            Some(()) = probes.next() => continue,
            () = RT::sleep_until(next_round) => {}
        }
        next_round = RT::Instant::now() + replica.timing.probe;
        let peers = replica.others();
        replica.latencies.track(&peers);
        if RT::Instant::now() >= next_warm_up && !peers.is_empty() {
            next_warm_up = next_round + replica.timing.rpc_timeout;
            probes.extend(peers.iter().map(|peer| warm_up(&replica, peer.clone()).boxed()));
        }
        probes.extend(peers.into_iter().map(|peer| probe(&replica, peer).boxed()));
        probes.push(probe_disk(&replica, &sealer).boxed());
        let better = better_leader(&replica);
        if let Some(successor) = transfer.step(better, replica.metrics().current_term) {
            tracing::warn!(
                %successor,
                "transferring leadership: a majority cannot reach this leader, or its disk hangs"
            );
            replica.transfer_leadership(successor);
        }
    }
}

/// Opens the connections for a failover in advance, because connecting takes several round trips.
async fn warm_up<RT: AsyncRuntime>(replica: &Replica<RT>, peer: Member) {
    let call = |lane| replica.introduce_to(&peer, lane);
    // Errors are ignored, because the probes already report unreachable peers.
    let _ = tokio::join!(call(Lane::Log), call(Lane::Forward));
}

/// Measures the latency of an idle disk again after a slow write. A node without a leader writes
/// nothing else, so the stale measurement would otherwise delay its election.
async fn probe_disk<RT: AsyncRuntime>(replica: &Replica<RT>, sealer: &Sealer<RT>) {
    if replica.latencies.syncs.needs_probe(replica.timing.election_max)
        && let Err(error) = sealer.seal().await
    {
        replica.failure.record(NodeFailure::Storage { why: error.to_string() });
    }
}

async fn probe<RT: AsyncRuntime>(replica: &Replica<RT>, peer: Member) {
    let (id, sent) = (peer.node_id(), RT::Instant::now());
    // The leader is probed on the connection for forwarded requests, because clients depend on that
    // connection.
    let lane = match replica.leader_view.now() {
        LeaderView::Following { leader } if leader.node_id() == id => Lane::Forward,
        _ => Lane::Urgent,
    };
    let reply = match replica.introduce_to(&peer, lane).await {
        Ok(reply) => reply,
        Err(fault) => {
            // The peer's host name may resolve to a new address by now.
            if let PeerFault::Rejected { .. } | PeerFault::AnswerRejected { .. } = fault {
                replica.peers.reconnect(id);
            }
            replica.latencies.record_probe_failure(id, fault.to_string());
            // This call lets two members that have swapped addresses find each other.
            if let PeerFault::Misdirected { node_id, address } = fault
                && let Some(moved) = replica.others().into_iter().find(|it| it.node_id() == node_id)
            {
                let moved = Member { peer_address: address, ..moved };
                drop(replica.introduce_to(&moved, lane).await);
            }
            return;
        }
    };
    replica.latencies.record_probe_response(id, sent, &reply);
    // Only an explicit removal counts. The peer's membership may lack this node just because the
    // entry that adds it was lost or has not arrived.
    let own = replica.own().node_id();
    let was_removed = reply.removed_node_ids.contains(&own.0);
    if was_removed && replica.leader_view.now() == LeaderView::Leaderless {
        replica.failure.record(NodeFailure::Removed);
    }
}

/// The voter with the highest priority, if it exceeds this leader's priority. Otherwise this node
/// stays the leader, because it can still serve some clients.
fn better_leader<RT: AsyncRuntime>(replica: &Replica<RT>) -> Option<NodeId> {
    let own = Some(replica.latencies.own_priority());
    replica.successor(&replica.metrics(), |id| replica.latencies.priority(id) > own)
}
