//! This node's view of the leadership: the node leads, follows another leader, or knows no leader.
//!
//! The view may be outdated. That is safe, because proposals are bound to the term in this view,
//! and openraft refuses them once that term is over.

use leasehold_types::Address;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft_rt::{AsyncRuntime, Instant};

use super::directory::Directory;
use super::failure_detector::LeaderDetector;
use crate::config::Member;
use crate::library::types::{Types, Vote};

/// The leadership, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaderView {
    /// This node is the leader, in this term.
    Leading { term: u64 },
    /// Another node is the leader, and this node heard from it recently.
    Following { leader: Member },
    /// This node knows no leader.
    Leaderless,
}

impl LeaderView {
    /// The leader's client address, if the leader is another node.
    pub(crate) fn leader_address(&self) -> Option<Address> {
        match self {
            Self::Following { leader } => Some(leader.client_address.clone()),
            Self::Leading { .. } | Self::Leaderless => None,
        }
    }
}

/// A watch on this node's [`LeaderView`].
pub(crate) struct LeaderWatch<RT: AsyncRuntime> {
    pub(crate) metrics: ServerMetricsWatch<RT>,
    pub(crate) detector: LeaderDetector<RT::Instant>,
    pub(crate) directory: Directory,
}

/// Openraft's metrics for role, vote and members. On a follower, they also change with each message
/// from the leader.
pub(crate) type ServerMetricsWatch<RT> = WatchReceiverOf<Types<RT>, RaftServerMetrics<Types<RT>>>;

impl<RT: AsyncRuntime> LeaderWatch<RT> {
    /// Records that an append from the leader named in `vote` has arrived. Ignores leaders of
    /// earlier terms.
    pub(crate) fn record_leader_contact(&self, vote: &Vote) {
        if vote.leader_id.term >= self.metrics.borrow_watched().vote.leader_id.term {
            self.detector.record_contact(RT::Instant::now());
        }
    }

    pub(crate) fn now(&self) -> LeaderView {
        let metrics = self.metrics.borrow_watched();
        let vote = metrics.vote;
        if metrics.state == ServerState::Leader
            && vote.committed
            && vote.leader_id.voted_for == metrics.id
        {
            return LeaderView::Leading { term: vote.leader_id.term };
        }
        let leader = metrics
            .current_leader
            .filter(|leader| *leader != metrics.id && self.detector.trusts())
            .and_then(|leader| {
                let logged = metrics.membership_config.get_node(&leader)?;
                Some(self.directory.member(&logged.member))
            });
        leader.map_or(LeaderView::Leaderless, |leader| LeaderView::Following { leader })
    }

    /// Waits until this node knows a new leader in place of `leader`. The new leader may be this
    /// node itself.
    pub(crate) async fn superseded(&self, leader: &Member) {
        let mut metrics = self.metrics.clone();
        loop {
            match self.now() {
                LeaderView::Leaderless => {}
                LeaderView::Following { leader: now } if now == *leader => {}
                LeaderView::Following { .. } | LeaderView::Leading { .. } => return,
            }
            if metrics.changed().await.is_err() {
                // The node has stopped, so no new leader will be known.
                std::future::pending().await
            }
        }
    }
}
