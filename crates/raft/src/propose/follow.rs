//! The proposer on a follower: forwards commands to the leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_core::{DataVersion, Outcome, decode_outcomes, encode_commands};
use leasehold_types::Fault;
use openraft_rt::{AsyncRuntime, Instant, Select2};

use super::in_flight::{BatchResult, PendingBatch, Target};
use super::queued::QueuedCommand;
use super::{Proposer, refuse_too_new};
use crate::config::Member;
use crate::library::wire::fault_from_wire;
use crate::peer::transport::{Lane, PeerFault, rpc};
use crate::replica::Replica;

impl<RT: AsyncRuntime> Proposer<RT> {
    /// Forwards the queued commands to `leader`.
    pub(super) fn follow(&mut self, leader: &Member) {
        while self.forwarding < self.limits.forwards_in_flight_max && !self.is_paused() {
            let batch = self.queue.take_if_due(RT::Instant::now());
            if batch.is_empty() {
                return;
            }
            let version = self.version_supported_by(leader);
            let batch = refuse_too_new(batch, version);
            if batch.is_empty() {
                continue;
            }
            let (commands, waiters) = batch.into_iter().map(|it| (it.command, it.waiter)).unzip();
            let pending = PendingBatch { commands, waiters };
            let batch = forward(self.replica.clone(), leader.clone(), version, pending);
            self.forwarding += 1;
            self.in_flight.push(Box::pin(batch));
        }
    }

    /// The newest data version that this leader is known to read. The log may still use an older
    /// one.
    fn version_supported_by(&self, leader: &Member) -> DataVersion {
        let logged = self.progress.borrow().summary.map(|summary| summary.version);
        let heard = self.replica.directory.version(leader.node_id());
        logged.map_or(heard, |logged| logged.max(heard))
    }
}

/// How the call to the leader ended.
enum CallEnd {
    /// The leader has sent its last response.
    Answered,
    /// The leader definitely did not accept the commands.
    NotAccepted(PeerFault),
    /// The leader may have accepted the commands.
    Unknown(String),
}

/// Forwards a batch to the leader, and answers each caller as soon as the leader has answered its
/// command. Stops waiting when another node becomes the leader.
async fn forward<RT: AsyncRuntime>(
    replica: Arc<Replica<RT>>,
    leader: Member,
    version: DataVersion,
    pending: PendingBatch<RT::Instant>,
) -> BatchResult<RT::Instant> {
    let Replica { peers, latencies, leader_view, timing, .. } = &*replica;
    let timeout = timing.proposal_deadline;
    let deadline = pending.deadline(timeout);
    let left = deadline.saturating_duration_since(RT::Instant::now());
    let sources = || pending.waiters.iter().map(|waiter| waiter.source);
    let request = pb::ForwardRequest {
        commands: encode_commands(version, &pending.commands).into(),
        waited_ms: u64::try_from((timeout - left.min(timeout)).as_millis()).unwrap_or(u64::MAX),
        callers: sources().map(|source| source.caller.number()).collect(),
        connections: sources().map(|source| source.connection).collect(),
    };
    let mut forwarded = ForwardedBatch::new(pending);
    let answered = latencies.timeout_at(deadline, async {
        let sent = peers.call(&leader, Lane::Forward, rpc::Forward(request), timing.rpc_timeout);
        let mut replies = match sent.await {
            Ok(replies) => replies,
            Err(fault) if is_not_accepted(&fault) => return CallEnd::NotAccepted(fault),
            Err(fault) => return CallEnd::Unknown(fault.to_string()),
        };
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(reply) => forwarded.answer(reply),
                Err(fault) => return CallEnd::Unknown(fault.to_string()),
            }
        }
        CallEnd::Answered
    });
    let ended = match RT::select2(answered, leader_view.superseded(&leader)).await {
        Select2::First(answered) => {
            answered.unwrap_or_else(|| CallEnd::Unknown(latencies.explain("timed out")))
        }
        Select2::Second(()) => CallEnd::Unknown("another node is now the leader".to_owned()),
    };
    match ended {
        CallEnd::Answered => forwarded.finish("the leader did not respond to this command"),
        CallEnd::Unknown(why) => forwarded.finish(&format!("the leader did not respond: {why}")),
        CallEnd::NotAccepted(fault) => {
            tracing::debug!(%fault, leader = %leader.name, "commands could not be forwarded");
            forwarded.return_all()
        }
    }
}

fn is_not_accepted(fault: &PeerFault) -> bool {
    match fault {
        PeerFault::NotDelivered { .. }
        | PeerFault::Rejected { .. }
        | PeerFault::Misdirected { .. }
        | PeerFault::Malformed { .. } => true,
        PeerFault::NoAnswer { .. }
        | PeerFault::AnswerRejected { .. }
        | PeerFault::Stopping { .. } => false,
    }
}

/// The commands of a forwarded batch, by their position in it.
struct ForwardedBatch<I> {
    unanswered: Vec<Option<QueuedCommand<I>>>,
    /// Commands that the other node refused because it was no longer the leader. They are sent
    /// again.
    unsent: BTreeMap<usize, QueuedCommand<I>>,
}

impl<I> ForwardedBatch<I> {
    fn new(pending: PendingBatch<I>) -> Self {
        let unanswered = pending.into_queued().into_iter().map(Some).collect();
        Self { unanswered, unsent: BTreeMap::new() }
    }

    fn answer(&mut self, reply: pb::ForwardReply) {
        for outcome in reply.outcomes {
            let position = outcome.position as usize;
            let Some(queued) = self.unanswered.get_mut(position).and_then(Option::take) else {
                tracing::warn!(position, "the leader sent a response for an unknown command");
                continue;
            };
            match outcome_from_wire(outcome) {
                Err(Fault::NoLeader { .. }) => drop(self.unsent.insert(position, queued)),
                outcome => queued.waiter.answer(outcome),
            }
        }
    }

    /// Ends the call. Commands without a response get [`Fault::OutcomeUnknown`] with the reason
    /// `why`.
    fn finish(self, why: &str) -> BatchResult<I> {
        let mut refused = !self.unsent.is_empty();
        for queued in self.unanswered.into_iter().flatten() {
            refused = true;
            queued.waiter.answer(Err(Fault::OutcomeUnknown { why: why.to_owned() }));
        }
        let unsent = self.unsent.into_values().collect();
        BatchResult { refused, unsent, ..BatchResult::done(Target::Leader) }
    }

    fn return_all(self) -> BatchResult<I> {
        let unsent = self.unanswered.into_iter().flatten().collect();
        BatchResult::refused(Target::Leader, unsent)
    }
}

fn outcome_from_wire(outcome: pb::ForwardedOutcome) -> Result<Outcome, Fault> {
    use pb::forwarded_outcome::Outcome as Wire;
    match outcome.outcome {
        Some(Wire::Fault(fault)) => Err(fault_from_wire(&fault)),
        Some(Wire::Applied(bytes)) => {
            let decoded =
                decode_outcomes(&bytes).ok().and_then(|outcomes| outcomes.into_iter().next());
            decoded.map_or_else(missing, Ok)
        }
        None => missing(),
    }
}

fn missing() -> Result<Outcome, Fault> {
    Err(Fault::OutcomeUnknown { why: "the leader's response cannot be read".to_owned() })
}
