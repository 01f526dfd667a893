//! A batch in flight: it was sent to the log or to the leader, and its outcomes are not known yet.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use leasehold_core::{Command, Outcome};
use leasehold_types::Fault;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::ClientWriteResult;
use openraft::type_config::alias::OneshotReceiverOf;
use openraft_rt::{AsyncRuntime, Instant};

use super::queued::{QueuedCommand, Waiter};
use crate::library::types::Types;
use crate::peer::latency::Latencies;

pub(super) type InFlight<I> = Pin<Box<dyn Future<Output = BatchResult<I>> + Send>>;

/// Where a batch was sent: to the log, or to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Log,
    Leader,
}

/// The commands of a batch, and the callers that wait for them, in the same order.
#[derive(Debug)]
pub(super) struct PendingBatch<I> {
    pub(super) commands: Vec<Command>,
    pub(super) waiters: Vec<Waiter<I>>,
}

impl<I> Default for PendingBatch<I> {
    fn default() -> Self {
        Self { commands: Vec::new(), waiters: Vec::new() }
    }
}

/// The result of a batch that was in flight.
#[derive(Debug)]
pub(super) struct BatchResult<I> {
    pub(super) target: Target,
    /// Whether the batch was refused or lost. The proposer then pauses, because the next batch
    /// would probably fail too.
    pub(super) refused: bool,
    /// Commands that definitely had no effect and may be sent again.
    pub(super) unsent: Vec<QueuedCommand<I>>,
    /// How long the log took to report the result. Zero if it has reported none in time.
    pub(super) commit_latency: Duration,
}

impl<I> BatchResult<I> {
    pub(super) fn done(target: Target) -> Self {
        Self { target, refused: false, unsent: Vec::new(), commit_latency: Duration::ZERO }
    }

    pub(super) fn refused(target: Target, unsent: Vec<QueuedCommand<I>>) -> Self {
        Self { refused: true, unsent, ..Self::done(target) }
    }
}

impl<I: Instant> PendingBatch<I> {
    /// The deadline for answering all callers: the earliest deadline of any caller, but at least
    /// half of `timeout` from now. Otherwise one old command would leave the others too little
    /// time.
    pub(super) fn deadline(&self, timeout: Duration) -> I {
        let first = self.waiters.iter().map(|waiter| waiter.deadline(timeout)).min();
        let least = I::now() + timeout / 2;
        first.map_or_else(|| I::now() + timeout, |first| first.max(least))
    }
}

impl<I> PendingBatch<I> {
    /// Responds to every caller with [`Fault::OutcomeUnknown`].
    pub(super) fn fail_as_unknown(self, why: &str) {
        for waiter in self.waiters {
            waiter.answer(Err(Fault::OutcomeUnknown { why: why.to_owned() }));
        }
    }

    /// Turns the batch back into queued commands.
    pub(super) fn into_queued(self) -> Vec<QueuedCommand<I>> {
        let pairs = self.commands.into_iter().zip(self.waiters);
        pairs.map(|(command, waiter)| QueuedCommand { command, waiter }).collect()
    }

    fn deliver(self, outcomes: Vec<Outcome>) {
        let mut outcomes = outcomes.into_iter();
        for waiter in self.waiters {
            let missing = || Fault::OutcomeUnknown {
                why: "the batch returned fewer results than it had commands".to_owned(),
            };
            waiter.answer(outcomes.next().ok_or_else(missing));
        }
    }
}

/// Waits for the outcome of a proposed entry. The callers get a response by `deadline`, or later if
/// disks or links are slow.
pub(super) async fn propose<RT: AsyncRuntime>(
    taken: Result<(), Fatal<Types<RT>>>,
    mut outcome: OneshotReceiverOf<Types<RT>, ClientWriteResult<Types<RT>>>,
    pending: PendingBatch<RT::Instant>,
    deadline: RT::Instant,
    latencies: Arc<Latencies<RT>>,
) -> BatchResult<RT::Instant> {
    if taken.is_err() {
        return BatchResult::refused(Target::Log, pending.into_queued());
    }
    let began = RT::Instant::now();
    match latencies.timeout_at(deadline, &mut outcome).await {
        Some(Ok(result)) => {
            let commit_latency = began.elapsed();
            latencies.commits.observe(commit_latency);
            BatchResult { commit_latency, ..settle::<RT>(result, pending) }
        }
        Some(Err(_)) => {
            pending.fail_as_unknown("the node stopped");
            BatchResult::refused(Target::Log, Vec::new())
        }
        None => {
            pending
                .fail_as_unknown(&latencies.explain("no majority confirmed the command in time"));
            // The entry counts as in flight until openraft reports its result.
            let _ = outcome.await;
            BatchResult::done(Target::Log)
        }
    }
}

fn settle<RT: AsyncRuntime>(
    result: ClientWriteResult<Types<RT>>,
    pending: PendingBatch<RT::Instant>,
) -> BatchResult<RT::Instant> {
    match result {
        Ok(response) => {
            pending.deliver(response.data.0);
            BatchResult::done(Target::Log)
        }
        // The entry was never appended, so it had no effect.
        Err(ClientWriteError::ForwardToLeader(_)) => {
            BatchResult::refused(Target::Log, pending.into_queued())
        }
        // This node has discarded the entry, because it follows a new leader. The new leader may
        // still commit the entry.
        Err(ClientWriteError::LogEntryDiscarded(_)) => {
            pending.fail_as_unknown("another node became the leader");
            BatchResult::refused(Target::Log, Vec::new())
        }
        // Openraft returns these errors only for other calls. If one occurs here, the outcome is
        // unknown.
        Err(
            error @ (ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_)),
        ) => {
            tracing::error!(%error, "unexpected error from the consensus library");
            pending.fail_as_unknown("the consensus library returned an unexpected error");
            BatchResult::refused(Target::Log, Vec::new())
        }
    }
}
