//! The observer task: updates the node's status, requests snapshots when the log grows large, and
//! detects that the node has failed.

use std::sync::Arc;

use leasehold_host::TaskFailure;
use leasehold_types::FencingToken;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant, ServerState};
use openraft_rt::AsyncRuntime;

use super::compactor::{Compactor, Position};
use crate::config::timing::IDLE_MAX;
use crate::config::{Member, SnapshotPolicy};
use crate::leadership::quorum_gate::Majority;
use crate::library::types::{Metrics, Types};
use crate::peer::leader_view::LeaderView;
use crate::replica::Replica;
use crate::state_machine::progress::Progress;
use crate::status::{NodeFailure, NodeStatus, Role};
use crate::watch::{Publisher, Subscriber, watch_channel};

pub(crate) struct Observer<RT: AsyncRuntime> {
    replica: Arc<Replica<RT>>,
    metrics: WatchReceiverOf<Types<RT>, Metrics<RT>>,
    progress: Subscriber<Progress>,
    status: Publisher<NodeStatus>,
    compactor: Compactor<RT>,
    /// When the observer first noticed that the consensus task or the state machine has ended.
    task_exited_at: Option<RT::Instant>,
    outage: Outage<RT::Instant>,
}

/// Whether, and since when, this node refuses requests for lack of a leader with a quorum.
#[derive(Clone, Copy, Debug)]
enum Outage<I> {
    No,
    /// The outage is not logged yet, because most elections end quickly.
    Began(I),
    Logged(I),
}

impl<RT: AsyncRuntime> Observer<RT> {
    pub(crate) fn new(
        replica: Arc<Replica<RT>>,
        snapshots: SnapshotPolicy,
    ) -> (Self, Subscriber<NodeStatus>) {
        let (status, watched) = watch_channel(build_status(&replica));
        let observer = Self {
            metrics: replica.raft.metrics(),
            progress: replica.progress.clone(),
            replica,
            status,
            compactor: Compactor::new(snapshots),
            task_exited_at: None,
            outage: Outage::Began(RT::Instant::now()),
        };
        (observer, watched)
    }

    /// Runs until the node stops or has failed, then shuts down the consensus task.
    pub(crate) async fn run(mut self) {
        let mut next_update = RT::Instant::now();
        while self.wait().await {
            // Limits the rate under load. An idle node needs no timer for that.
            if RT::Instant::now() < next_update {
                RT::sleep_until(next_update).await;
            }
            next_update = RT::Instant::now() + self.replica.timing.heartbeat / 10;
            self.publish();
            self.compact_log().await;
            let failed = self.status.borrow().failed.clone();
            if let Some(failed) = failed {
                if failed != NodeFailure::Removed {
                    tracing::error!(?failed, "the node has failed and is stopping");
                }
                break;
            }
        }
        self.replica.shutdown().await;
        self.status.send_if_modified(|status| {
            status.role = Role::Stopped;
            true
        });
    }

    /// Waits for the next event. Returns false when the node stops.
    async fn wait(&mut self) -> bool {
        let watched = tokio::select! {
            biased;
            () = self.replica.stopped() => return false,
            changed = self.metrics.changed() => changed.is_ok(),
            changed = self.progress.changed() => changed.is_ok(),
            () = RT::sleep(IDLE_MAX) => true,
        };
        if !watched {
            self.on_task_exit();
        }
        true
    }

    /// Called when the consensus task or the state machine has ended although the node was not
    /// stopped. The metrics may report the cause a little later. If they report no cause within
    /// `election_max`, this function records that the consensus task failed.
    fn on_task_exit(&mut self) {
        let now = RT::Instant::now();
        let since = *self.task_exited_at.get_or_insert(now);
        if now.saturating_duration_since(since) > self.replica.timing.election_max {
            self.replica.failure.record(TaskFailure::returned("consensus").into());
        }
    }

    fn publish(&mut self) {
        let mut now = build_status(&self.replica);
        self.log_outage(&now);
        if let Some(failure) = now.failed.take() {
            self.replica.failure.record(failure);
        }
        now.failed = self.replica.failure.get();
        self.status.send_if_modified(|status| {
            let changed = *status != now;
            *status = now;
            changed
        });
    }

    /// Logs once when this node starts to refuse requests, and once when it accepts them again.
    fn log_outage(&mut self, status: &NodeStatus) {
        let now = RT::Instant::now();
        self.outage = match self.outage {
            // Having no cluster yet is not an outage, and was logged at startup.
            _ if status.members.is_empty() => Outage::No,
            Outage::No if !status.serving => Outage::Began(now),
            Outage::Began(_) if status.serving => Outage::No,
            Outage::Logged(since) if status.serving => {
                let after = now.saturating_duration_since(since);
                let leader = status.leader.as_ref().map(|leader| leader.name.to_string());
                tracing::info!(?after, leader, "a leader with a majority is available again");
                Outage::No
            }
            Outage::Began(since)
                if now.saturating_duration_since(since)
                    >= self.replica.timing.leaderless_timeout =>
            {
                let cause = match status.role {
                    Role::Leader => "this leader cannot reach a majority",
                    _ => "no leader is known",
                };
                if status.role != Role::Stopped {
                    tracing::warn!("{cause}: requests are refused with NO_LEADER");
                }
                Outage::Logged(since)
            }
            same => same,
        };
    }

    async fn compact_log(&mut self) {
        let NodeStatus { applied_index, snapshot_index: snapshot, claims, .. } =
            *self.status.borrow();
        if let Some(applied) = applied_index {
            self.compactor.step(&self.replica, Position { applied, snapshot, claims }).await;
        }
    }
}

/// Builds the status from openraft's metrics and the state machine's progress.
fn build_status<RT: AsyncRuntime>(replica: &Replica<RT>) -> NodeStatus {
    let (majority, metrics) = (replica.quorum.majority(), &replica.metrics());
    let progress = *replica.progress.borrow();
    let listed = metrics.membership_config.nodes();
    let members: Vec<Member> = listed.map(|(_, record)| replica.member(record)).collect();
    let role = role_from_metrics(metrics);
    let is_anchored = progress.anchor.is_some_and(|anchor| anchor.term == metrics.current_term);
    let has_majority = majority == Majority::Answers;
    let leads = role == Role::Leader;
    let leader_view = replica.leader_view.now();
    let follows = role != Role::Stopped && matches!(leader_view, LeaderView::Following { .. });
    let leader = match leader_view {
        // This leader has lost its majority, so clients should ask another node.
        LeaderView::Leading { .. } if majority == Majority::Lost => None,
        LeaderView::Leading { .. } => members.iter().find(|it| it.node_id() == metrics.id).cloned(),
        LeaderView::Following { leader } => Some(leader),
        LeaderView::Leaderless => None,
    };
    let summary = progress.summary;
    NodeStatus {
        node_id: metrics.id,
        role,
        term: metrics.current_term,
        last_log_index: metrics.last_log_index,
        applied_index: progress.applied.map(|at| at.index),
        snapshot_index: metrics.snapshot.map(|at| at.index),
        revision: summary.map(|summary| summary.revision).unwrap_or_default(),
        at: summary.map(|summary| summary.at).unwrap_or_default(),
        grace_period_end: summary.map(|summary| summary.grace_period_end),
        claims: summary.map_or(0, |summary| summary.claims),
        last_token: summary.and_then(|summary| FencingToken::new(summary.next_token.get() - 1)),
        has_quorum: if leads { has_majority } else { follows },
        serving: if leads { is_anchored && summary.is_some() && has_majority } else { follows },
        members,
        voters: metrics.membership_config.voter_ids().collect(),
        leader,
        failed: failure_from_metrics(metrics),
    }
}

fn role_from_metrics<RT: AsyncRuntime>(metrics: &Metrics<RT>) -> Role {
    if metrics.running_state.is_err() {
        return Role::Stopped;
    }
    match metrics.state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}

fn failure_from_metrics<RT: AsyncRuntime>(metrics: &Metrics<RT>) -> Option<NodeFailure> {
    match metrics.running_state.as_ref().err()? {
        Fatal::StorageError(error) => Some(NodeFailure::Storage { why: error.to_string() }),
        Fatal::Panicked => Some(TaskFailure::returned("consensus").into()),
        Fatal::Stopped => None,
    }
}
