//! The observer task: updates the node's status, requests snapshots when the log grows large, and
//! detects that the node has failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_host::TaskFailure;
use leasehold_types::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant, Raft, ServerState};
use openraft_rt::AsyncRuntime;

use crate::config::timing::{IDLE_MAX, Timing};
use crate::config::{Member, NodeConfig, SnapshotPolicy};
use crate::library::types::{Metrics, Types};
use crate::log::store::LogReader;
use crate::peer::auth::PeerAuth;
use crate::peer::leader_view::{LeaderView, LeaderWatch};
use crate::peer::quorum_gate::{Majority, QuorumGate};
use crate::state_machine::StateMachine;
use crate::state_machine::progress::Progress;
use crate::status::{Failure, NodeFailure, NodeStatus, Role};
use crate::watched::{Publisher, Watched, watched};

pub(crate) struct Observer<RT: AsyncRuntime> {
    raft: Raft<Types<RT>, StateMachine>,
    leader_view: LeaderWatch<RT>,
    quorum: Arc<QuorumGate<RT>>,
    metrics: WatchReceiverOf<Types<RT>, Metrics<RT>>,
    log: LogReader,
    auth: Arc<PeerAuth>,
    progress: Watched<Progress>,
    stop: Watched<bool>,
    status: Publisher<NodeStatus>,
    failure: Failure,
    timing: Timing,
    snapshots: SnapshotPolicy,
    /// The applied index when the observer last requested a snapshot.
    snapshot_asked: u64,
    /// When the observer first noticed that the consensus task or the state machine has ended.
    orphaned: Option<RT::Instant>,
    outage: Outage<RT::Instant>,
}

/// Whether this node refuses requests, because it knows no leader with a majority, and since when.
#[derive(Clone, Copy, Debug)]
enum Outage<I> {
    No,
    /// Not logged yet, because most elections are over within moments.
    Began(I),
    Logged(I),
}

impl<RT: AsyncRuntime> Observer<RT> {
    #[expect(clippy::too_many_arguments, reason = "the observer reads every part of the node")]
    pub(crate) fn new(
        raft: &Raft<Types<RT>, StateMachine>,
        leader_view: LeaderWatch<RT>,
        quorum: Arc<QuorumGate<RT>>,
        log: LogReader,
        auth: Arc<PeerAuth>,
        progress: Watched<Progress>,
        stop: Watched<bool>,
        failure: Failure,
        config: &NodeConfig,
    ) -> (Self, Watched<NodeStatus>) {
        let metrics = raft.metrics();
        let majority = quorum.majority();
        let first =
            status_of(&metrics.borrow_watched(), &progress.borrow(), &leader_view, majority);
        let (status, told) = watched(first);
        let (timing, snapshots) = (config.timing.clone(), config.snapshots.clone());
        let (snapshot_asked, orphaned) = (0, None);
        let outage = Outage::Began(RT::Instant::now());
        let observer = Self {
            raft: raft.clone(),
            leader_view,
            quorum,
            metrics,
            log,
            auth,
            progress,
            stop,
            status,
            failure,
            timing,
            snapshots,
            snapshot_asked,
            orphaned,
            outage,
        };
        (observer, told)
    }

    /// Runs until the node stops or has failed, then shuts down the consensus task.
    pub(crate) async fn run(mut self) {
        while self.wait().await {
            self.publish();
            self.keep_log_small().await;
            let failed = self.status.borrow().failed.clone();
            if let Some(failed) = failed {
                if failed != NodeFailure::Removed {
                    tracing::error!(?failed, "the node has failed and stops");
                }
                break;
            }
            RT::sleep(self.timing.heartbeat / 10).await;
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the consensus task did not shut down cleanly");
        }
        self.status.send_if_modified(|status| {
            status.role = Role::Stopped;
            true
        });
    }

    /// Waits for the next event. Returns false when the node stops.
    async fn wait(&mut self) -> bool {
        let stopped = async { drop(self.stop.wait_for(|stop| *stop).await) };
        let watched = tokio::select! {
            biased;
            () = stopped => return false,
            changed = self.metrics.changed() => changed.is_ok(),
            changed = self.progress.changed() => changed.is_ok(),
            () = RT::sleep(IDLE_MAX) => true,
        };
        if !watched {
            self.notice_a_death();
        }
        true
    }

    /// Called when the consensus task or the state machine has ended although the node was not
    /// stopped. The metrics may report the cause a little later. If they report none within
    /// `election_max`, records that the consensus task failed.
    fn notice_a_death(&mut self) {
        let now = RT::Instant::now();
        let since = *self.orphaned.get_or_insert(now);
        if now.saturating_duration_since(since) > self.timing.election_max {
            self.failure.record(TaskFailure::returned("consensus").into());
        }
    }

    fn publish(&mut self) {
        let majority = self.quorum.majority();
        let mut now = status_of(
            &self.metrics.borrow_watched(),
            &self.progress.borrow(),
            &self.leader_view,
            majority,
        );
        self.log_outage(&now);
        let forgets = || {
            let why = self.auth.storage_fault()?.to_owned();
            Some(NodeFailure::Storage { why })
        };
        if let Some(failure) = now.failed.take().or_else(forgets) {
            self.failure.record(failure);
        }
        now.failed = self.failure.get();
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
            // A node without a cluster has no leader. It has logged what it waits for.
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
                if now.saturating_duration_since(since) >= self.timing.leaderless_timeout =>
            {
                match status.role {
                    Role::Leader => tracing::warn!(
                        "the majority does not answer this leader: requests are refused with NO_LEADER"
                    ),
                    Role::Stopped => {}
                    Role::Learner | Role::Follower | Role::Candidate => {
                        tracing::warn!("no leader is known: requests are refused with NO_LEADER")
                    }
                }
                Outage::Logged(since)
            }
            same => same,
        };
    }

    /// Requests a snapshot when the log in memory is too large. Every snapshot leaves the last
    /// `keep` entries in the log. So another snapshot makes the log smaller only after more than
    /// `keep` new entries.
    async fn keep_log_small(&mut self) {
        let applied = self.progress.borrow().applied.map_or(0, |at| at.index);
        let entries = applied.saturating_sub(self.snapshot_asked);
        if self.log.bytes() > self.snapshots.bytes && entries > self.snapshots.keep {
            self.snapshot_asked = applied;
            if let Err(error) = self.raft.trigger().snapshot().await {
                tracing::debug!(%error, "no snapshot was taken, because the node is stopping");
            }
        }
    }
}

/// Builds the status from the consensus library's metrics and the state machine's progress.
fn status_of<RT: AsyncRuntime>(
    metrics: &Metrics<RT>,
    progress: &Progress,
    leader_view: &LeaderWatch<RT>,
    majority: Majority,
) -> NodeStatus {
    let directory = leader_view.directory();
    let members: BTreeMap<NodeId, Member> = metrics
        .membership_config
        .nodes()
        .map(|(id, record)| (*id, directory.member(&record.member)))
        .collect();
    let role = role_of(metrics);
    let is_anchored = progress.anchor.is_some_and(|anchor| anchor.term == metrics.current_term);
    let has_majority = majority == Majority::Answers;
    let leads = role == Role::Leader;
    let leader_view = leader_view.now();
    let follows = role != Role::Stopped && matches!(leader_view, LeaderView::Following { .. });
    let leader = match leader_view {
        // This leader has lost its majority, so clients should ask another node.
        LeaderView::Leading { .. } if majority == Majority::Lost => None,
        LeaderView::Leading { .. } => members.get(&metrics.id).cloned(),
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
        claims: summary.map_or(0, |summary| summary.claims),
        last_token: summary.and_then(|summary| summary.last_token),
        has_quorum: if leads { has_majority } else { follows },
        serving: if leads { is_anchored && summary.is_some() && has_majority } else { follows },
        members: members.into_values().collect(),
        voters: metrics.membership_config.voter_ids().collect(),
        leader,
        failed: failure_of(metrics),
    }
}

fn role_of<RT: AsyncRuntime>(metrics: &Metrics<RT>) -> Role {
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

fn failure_of<RT: AsyncRuntime>(metrics: &Metrics<RT>) -> Option<NodeFailure> {
    match metrics.running_state.as_ref().err()? {
        Fatal::StorageError(error) => Some(NodeFailure::Storage { why: error.to_string() }),
        Fatal::Panicked => Some(TaskFailure::returned("consensus").into()),
        Fatal::Stopped => None,
    }
}
