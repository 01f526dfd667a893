//! The proposer: one task that takes commands from a queue and proposes them to the log.
//!
//! On the leader it collects commands into a batch, timestamps the batch with lease time and
//! proposes it as one log entry. On a follower it forwards batches to the leader. Without a leader,
//! commands wait in the queue for a limited time. Several batches are in flight concurrently.
//!
//! The task is a loop. In each iteration, [`Proposer::wait`] waits for the next event, and
//! [`Proposer::step`] reacts to it.
//!
//! Two rules make timestamps safe:
//! * A batch is timestamped *after* its last command was taken from the queue, because a timestamp
//!   that is older than a request would end the lease too early.
//! * The log accepts an entry only in the term in which it was timestamped. So a deposed leader can
//!   neither expire nor renew leases. In etcd, a deposed leader could do both (etcd#12528,
//!   etcd#15247).

mod follow;
pub(crate) mod forwarded;
mod in_flight;
mod lead;
mod lease_clock;
pub(crate) mod proposal;
pub(crate) mod queue;
pub(crate) mod queued;
pub(crate) mod relay;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leasehold_clock::Clock;
use leasehold_core::{Command, DataVersion};
use leasehold_host::requeue;
use leasehold_limits::table::QUEUE_WAIT;
use leasehold_types::{Fault, FencingToken, LeaseTime, Source};
use openraft::async_runtime::WatchReceiver;
use openraft_rt::{AsyncRuntime, Instant};

use self::in_flight::{BatchResult, InFlight, Target};
use self::lease_clock::LeaseClock;
use self::proposal::Reply;
use self::queue::Queue;
use self::queued::{Origin, QueuedCommand};
use crate::config::Limits;
use crate::config::timing::IDLE_MAX;
use crate::leadership::quorum_gate::Majority;
use crate::peer::leader_view::{LeaderView, ServerMetricsWatch};
use crate::replica::Replica;
use crate::state_machine::progress::Progress;
use crate::watch::Subscriber;

impl<I: Instant> Queue<I> {
    /// Queues a command, or fails immediately. `waited` is how long the command has waited on
    /// another node.
    pub(crate) fn submit(
        &self,
        command: Command,
        source: Source,
        origin: Origin,
        waited: Duration,
        reply: Reply,
    ) -> Result<(), Fault> {
        self.put(QueuedCommand::new(command, source, origin, I::now(), waited, reply))
    }
}

pub(crate) struct Proposer<RT: AsyncRuntime> {
    replica: Arc<Replica<RT>>,
    queue: Arc<Queue<RT::Instant>>,
    clock: Arc<dyn Clock>,
    limits: Limits,
    leadership: ServerMetricsWatch<RT>,
    progress: Subscriber<Progress>,
    in_flight: FuturesUnordered<InFlight<RT::Instant>>,
    proposing: usize,
    /// When the last batch was proposed.
    proposed: Option<RT::Instant>,
    /// The commit latency of the last batch.
    commit_latency: Duration,
    forwarding: usize,
    /// `None` until this node leads and has applied the first entry of its term.
    lease_clock: Option<LeaseClock>,
    /// The largest timestamp proposed in this term. Reset after a refusal, because a refused entry
    /// does not expire any claim.
    last_stamp: LeaseTime,
    /// The token to which this leader skips. It is chosen once in each term.
    skip_to: Option<FencingToken>,
    /// After a refusal, nothing is sent until this instant, or until the leader changes.
    hold_until: Option<RT::Instant>,
    /// When the queue was last searched for overdue commands.
    searched: Option<RT::Instant>,
}

impl<RT: AsyncRuntime> Proposer<RT> {
    pub(crate) fn new(
        replica: Arc<Replica<RT>>,
        queue: Arc<Queue<RT::Instant>>,
        clock: Arc<dyn Clock>,
        limits: Limits,
    ) -> Self {
        Self {
            leadership: replica.raft.server_metrics(),
            progress: replica.progress.clone(),
            replica,
            queue,
            clock,
            limits,
            in_flight: FuturesUnordered::new(),
            proposing: 0,
            proposed: None,
            commit_latency: Duration::ZERO,
            forwarding: 0,
            lease_clock: None,
            last_stamp: LeaseTime::default(),
            skip_to: None,
            hold_until: None,
            searched: None,
        }
    }

    /// Runs until the node stops, then refuses the commands that are left in the queue.
    pub(crate) async fn run(mut self) {
        while self.wait().await {
            self.step().await;
        }
        for queued in self.queue.close() {
            queued.waiter.answer(Err(Fault::ShuttingDown));
        }
    }

    /// Waits for the next event. Events that come at the same time are not lost: the next call
    /// sees them. Returns false when the node stops.
    async fn wait(&mut self) -> bool {
        let leader_view = self.replica.leader_view.now();
        let idle = RT::sleep(self.idle_timeout(&leader_view));
        let may_send = self.may_send(&leader_view);
        let awaits_anchor =
            matches!(leader_view, LeaderView::Leading { .. }) && self.lease_clock.is_none();
        tokio::select! {
            biased;
            () = self.replica.stopped() => return false,
            Some(result) = self.in_flight.next() => self.finish(result),
            Ok(()) = self.leadership.changed() => {
                self.hold_until.take_if(|_| self.replica.leader_view.now() != leader_view);
            }
            Ok(()) = self.progress.changed(), if awaits_anchor => {}
            // Yield, so that other ready tasks can add their commands to the same batch.
            () = self.queue.arrived(), if may_send => requeue().await,
            () = idle => {}
        }
        true
    }

    /// Proposes or forwards the queued commands. Waits only for space in openraft's queue, never
    /// for an outcome.
    async fn step(&mut self) {
        let leader_view = self.replica.leader_view.now();
        match &leader_view {
            LeaderView::Leading { term } => self.lead(*term).await,
            LeaderView::Following { leader } => {
                self.leave_leadership();
                self.follow(leader);
            }
            LeaderView::Leaderless => self.leave_leadership(),
        }
        self.refuse_overdue(&leader_view);
    }

    fn leave_leadership(&mut self) {
        if let Some(clock) = self.lease_clock.take() {
            tracing::info!(term = clock.term(), "this node is no longer the leader");
        }
        let fault = self.replica.no_leader();
        for queued in self.queue.take_from_peers() {
            queued.waiter.answer(Err(fault.clone()));
        }
    }

    /// Refuses commands that have waited too long. They were never sent, so they had no effect.
    fn refuse_overdue(&mut self, leader_view: &LeaderView) {
        let now = RT::Instant::now();
        let is_early = |searched| now.saturating_duration_since(searched) < IDLE_MAX;
        if self.searched.is_some_and(is_early) {
            return;
        }
        self.searched = Some(now);
        let (timeout, fault) = if self.is_paused() || *leader_view == LeaderView::Leaderless {
            let leader_address = leader_view.leader_address();
            (self.replica.timing.leaderless_timeout, Fault::NoLeader { leader_address })
        } else {
            let ms = usize::try_from(self.replica.timing.proposal_deadline.as_millis())
                .unwrap_or(usize::MAX);
            (self.replica.timing.proposal_deadline, QUEUE_WAIT.with(ms).exceeded())
        };
        let timeout = timeout + self.replica.latencies.allowance();
        for queued in self.queue.take_overdue(|waiter| waiter.waited(now), timeout) {
            queued.waiter.answer(Err(fault.clone()));
        }
    }

    /// Handles the result of a batch that was in flight.
    fn finish(&mut self, result: BatchResult<RT::Instant>) {
        match result.target {
            Target::Log => {
                self.proposing -= 1;
                self.commit_latency = result.commit_latency;
            }
            Target::Leader => self.forwarding -= 1,
        }
        if result.refused {
            self.hold_until = Some(RT::Instant::now() + self.replica.timing.heartbeat / 2);
            self.last_stamp = LeaseTime::default();
        }
        self.queue.requeue_front(result.unsent);
    }

    /// Whether sending is paused: shortly after a refusal, and while this leader has lost its
    /// majority. Commands that wait too long meanwhile fail with `NO_LEADER`, so that clients ask
    /// another node.
    fn is_paused(&self) -> bool {
        self.hold_until.is_some_and(|until| RT::Instant::now() < until)
            || matches!(self.replica.leader_view.now(), LeaderView::Leading { .. })
                && self.replica.quorum.majority() == Majority::Lost
    }

    /// Whether the next step could send queued commands.
    fn may_send(&self, leader_view: &LeaderView) -> bool {
        !self.is_paused()
            && match leader_view {
                LeaderView::Leading { .. } => {
                    self.lease_clock.is_some() && self.time_until_next_batch().is_zero()
                }
                LeaderView::Following { .. } => {
                    self.forwarding < self.limits.forwards_in_flight_max
                }
                LeaderView::Leaderless => false,
            }
    }

    /// How long the next batch must wait. While other batches are in flight, new ones start at
    /// least a millisecond apart. The pause lets more commands collect, because a small batch costs
    /// every node about as much as a large one.
    ///
    /// If commits are slow, the pause grows with each batch in flight. Otherwise the start of a
    /// burst would use up the limit, and the rest would wait for a whole commit. With a limit of
    /// four, the pauses are 1/12, 1/6 and 1/4 of a commit.
    fn time_until_next_batch(&self) -> Duration {
        let max = self.limits.configured.batches_in_flight_max;
        match (self.proposing, self.proposed) {
            (0, _) | (_, None) => Duration::ZERO,
            (others, _) if others >= max => Duration::MAX,
            (others, Some(last)) => {
                let pause = self.commit_latency * others as u32 / (max * (max - 1)) as u32;
                let waited = RT::Instant::now().saturating_duration_since(last);
                pause.max(BATCH_INTERVAL_MIN).saturating_sub(waited)
            }
        }
    }

    /// How long to sleep if no event comes.
    fn idle_timeout(&self, leader_view: &LeaderView) -> Duration {
        let mut idle = IDLE_MAX;
        if matches!(leader_view, LeaderView::Leading { .. }) {
            let next = self.time_until_next_batch();
            idle = if next.is_zero() { idle } else { idle.min(next) };
        }
        if let Some(until) = self.hold_until {
            let left = until.saturating_duration_since(RT::Instant::now());
            idle = if left.is_zero() { idle } else { idle.min(left) };
        }
        if self.may_send(leader_view) {
            idle = idle.min(self.time_until_pulse());
            if let Some(due) = self.queue.renewals_due() {
                idle = idle.min(due.saturating_duration_since(RT::Instant::now()));
            }
        }
        idle.max(SHORTEST_SLEEP)
    }
}

/// Refuses the commands that `version` does not have, and returns the others.
fn refuse_too_new<I>(
    mut batch: Vec<QueuedCommand<I>>,
    version: DataVersion,
) -> Vec<QueuedCommand<I>> {
    for queued in batch.extract_if(.., |queued| queued.command.since_version() > version) {
        queued.waiter.answer(Err(Fault::OutdatedMember));
    }
    batch
}

/// Shortest interval between two batches while others are in flight.
const BATCH_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Waking up more often is useless, because lease time counts whole milliseconds.
const SHORTEST_SLEEP: Duration = Duration::from_millis(1);
