//! Futures for the outcomes of proposed commands: [`Proposal`] for one command, [`Outcomes`] for
//! many.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use leasehold_core::{Answer, Outcome};
use leasehold_types::Fault;
use parking_lot::Mutex;

use crate::propose::relay::Relay;

/// A future that resolves to the outcome of a proposed command.
///
/// It always resolves, normally within [`crate::Timing::proposal_deadline`]. Without an outcome it
/// resolves to a [`Fault`]; [`Fault::surely_not_applied`] tells whether the command may have had an
/// effect.
///
/// # Cancel safety
/// Dropping this future does not cancel the command, which may still be applied. To learn the
/// outcome, retry the command with the same request id.
#[derive(Debug)]
#[must_use = "await the proposal to learn the outcome of the command"]
pub struct Proposal(pub(crate) Outcomes);

pub(crate) type CommandResult = Result<Outcome, Fault>;

impl Proposal {
    /// Creates a reply and its future, for a caller on the proposer's thread.
    pub(crate) fn with_reply() -> (Reply, Self) {
        let outcomes = Outcomes::default();
        (outcomes.reply_for(0), Self(outcomes))
    }
}

impl Future for Proposal {
    type Output = CommandResult;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CommandResult> {
        self.0.poll_next(context).map(|(_, result)| result)
    }
}

/// Receives the outcomes of many commands, each with the number that the caller gave to the
/// command. Cheaper than one [`Proposal`] per command. [`crate::Node::outcomes`] creates it.
#[derive(Debug)]
pub struct Outcomes(Arc<Channel>);

/// An unbounded channel that wakes its receiver through a relay, which tokio's channels cannot do.
/// It never holds more than one outcome for each command in flight.
#[derive(Debug)]
struct Channel {
    state: Mutex<ChannelState>,
    relay: Option<Arc<Relay>>,
}

#[derive(Debug, Default)]
struct ChannelState {
    outcomes: VecDeque<(usize, CommandResult)>,
    receiver: Option<Waker>,
    is_closed: bool,
    /// See [`Outcomes::withdraw_delayed`].
    withdraws_delayed: bool,
}

impl Channel {
    fn send(&self, number: usize, outcome: CommandResult) {
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        state.outcomes.push_back((number, outcome));
        let Some(receiver) = state.receiver.take() else { return };
        drop(state);
        match &self.relay {
            Some(relay) => relay.wake(receiver),
            None => receiver.wake(),
        }
    }
}

impl Outcomes {
    pub(crate) fn new(relay: Option<Arc<Relay>>) -> Self {
        let state = ChannelState { outcomes: VecDeque::with_capacity(1), ..Default::default() };
        Self(Arc::new(Channel { state: Mutex::new(state), relay }))
    }

    pub(crate) fn reply_for(&self, number: usize) -> Reply {
        Reply { to: Some(Recipient::Caller(number, self.0.clone())) }
    }

    /// Waits for the next outcome and returns it with its number. Waits forever if no command is in
    /// flight.
    ///
    /// # Cancel safety
    /// Dropping this future loses no outcome.
    pub async fn next(&mut self) -> (usize, Result<Outcome, Fault>) {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Returns the next outcome if it has arrived.
    pub fn try_next(&mut self) -> Option<(usize, Result<Outcome, Fault>)> {
        self.0.state.lock().outcomes.pop_front()
    }

    /// Withdraws the renewals that still wait for the end of their commit delay, because their client
    /// is gone. They fail when the next batch leaves.
    pub fn withdraw_delayed(&self) {
        self.0.state.lock().withdraws_delayed = true;
    }

    fn poll_next(&self, context: &Context<'_>) -> Poll<(usize, CommandResult)> {
        let mut state = self.0.state.lock();
        let Some(next) = state.outcomes.pop_front() else {
            state.receiver = Some(context.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(next)
    }
}

/// Creates a channel without a relay, for a caller on the proposer's thread.
impl Default for Outcomes {
    fn default() -> Self {
        Self::new(None)
    }
}

/// Frees the buffered outcomes immediately, because a command in flight may keep the channel alive
/// for seconds.
impl Drop for Outcomes {
    fn drop(&mut self) {
        let closed = ChannelState { is_closed: true, ..Default::default() };
        // The waker is dropped after the lock is released, because dropping a waker can drop its
        // task.
        let _old = std::mem::replace(&mut *self.0.state.lock(), closed);
    }
}

/// Sends the outcome of one command to its caller. If the `Reply` is dropped unused, the node has
/// stopped, and the caller gets [`Fault::OutcomeUnknown`].
#[derive(Debug)]
pub(crate) struct Reply {
    to: Option<Recipient>,
}

#[derive(Debug)]
enum Recipient {
    /// The caller, with its number for the command.
    Caller(usize, Arc<Channel>),
    /// One part of a split renewal, with the index of its first item.
    Part(usize, Arc<Mutex<SplitRenewal>>),
}

/// Collects the responses to the parts of a split renewal, because its caller gets a single
/// response.
#[derive(Debug)]
struct SplitRenewal {
    whole: Reply,
    unanswered: usize,
    /// The responses so far, each with the index of its part's first item.
    answered: Vec<(usize, CommandResult)>,
}

impl SplitRenewal {
    fn answer(&mut self, first: usize, result: CommandResult) {
        self.answered.push((first, result));
        self.unanswered -= 1;
        if self.unanswered == 0 {
            self.answered.sort_unstable_by_key(|(first, _)| *first);
            let answered = std::mem::take(&mut self.answered);
            self.whole.deliver(join(answered.into_iter().map(|(_, result)| result)));
        }
    }
}

/// Joins the responses to the parts of a renewal. The result has the smallest revision of all
/// parts, so that a watch that starts there misses no event. It has the smallest lease time, so
/// that a deadline counted from there is never too late.
fn join(parts: impl Iterator<Item = CommandResult>) -> CommandResult {
    let mut whole: Option<Outcome> = None;
    let mut fault: Option<Fault> = None;
    for part in parts {
        match (part, &mut whole) {
            (Err(other), _) => {
                fault =
                    Some(fault.map_or(other.clone(), |fault| more_uncertain_fault(fault, other)))
            }
            (Ok(part), None) => whole = Some(part),
            (Ok(part), Some(whole)) => match (part.answer, &mut whole.answer) {
                (Answer::Renewed(items), Answer::Renewed(all)) => {
                    all.extend(items);
                    whole.revision = whole.revision.min(part.revision);
                    whole.last_revision = whole.last_revision.max(part.last_revision);
                    whole.at = whole.at.min(part.at);
                    whole.commit_delay_us = whole.commit_delay_us.max(part.commit_delay_us);
                }
                (other, Answer::Renewed(_)) => whole.answer = other,
                (_, _) => {}
            },
        }
    }
    match (whole, fault) {
        (Some(whole), None) => Ok(whole),
        (None, Some(fault)) => Err(fault),
        (_, fault) => {
            let why = fault.map_or_else(String::new, |fault| format!(": {fault}"));
            Err(Fault::OutcomeUnknown {
                why: format!("the renewal was split, and one part got no response{why}"),
            })
        }
    }
}

/// Picks the fault with an unknown outcome, if there is one.
fn more_uncertain_fault(one: Fault, other: Fault) -> Fault {
    if one.surely_not_applied() { other } else { one }
}

impl Reply {
    /// The relay, if the caller is on a different thread than the proposer.
    pub(super) fn relay(&self) -> Option<&Relay> {
        let Some(Recipient::Caller(_, channel)) = &self.to else { return None };
        channel.relay.as_deref()
    }

    /// Whether the caller has called [`Outcomes::withdraw_delayed`].
    pub(super) fn withdraws_delayed(&self) -> bool {
        match &self.to {
            Some(Recipient::Caller(_, channel)) => channel.state.lock().withdraws_delayed,
            Some(Recipient::Part(_, parts)) => parts.lock().whole.withdraws_delayed(),
            None => false,
        }
    }

    /// Sends the outcome to the caller, if it still waits.
    pub(crate) fn send(mut self, outcome: CommandResult) {
        self.deliver(outcome);
    }

    /// Drops the reply without sending, because the caller gets the error as a return value.
    pub(crate) fn dismiss(mut self) {
        self.to = None;
    }

    /// Splits the reply to a renewal. The returned part covers the first `items` items, and `self`
    /// covers the rest.
    pub(crate) fn split_off(&mut self, items: usize) -> Self {
        let (first, parts) = match self.to.take() {
            Some(Recipient::Part(first, parts)) => (first, parts),
            whole => {
                let parts =
                    SplitRenewal { whole: Self { to: whole }, unanswered: 1, answered: Vec::new() };
                (0, Arc::new(Mutex::new(parts)))
            }
        };
        parts.lock().unanswered += 1;
        self.to = Some(Recipient::Part(first + items, parts.clone()));
        Self { to: Some(Recipient::Part(first, parts)) }
    }

    fn deliver(&mut self, outcome: CommandResult) {
        match self.to.take() {
            Some(Recipient::Caller(number, channel)) => channel.send(number, outcome),
            Some(Recipient::Part(first, parts)) => parts.lock().answer(first, outcome),
            None => {}
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if self.to.is_some() {
            self.deliver(Err(node_stopped()));
        }
    }
}

fn node_stopped() -> Fault {
    Fault::OutcomeUnknown { why: "the node stopped".to_owned() }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use leasehold_types::{FencingToken, LeaseTime, Refusal, Revision};

    use super::*;

    fn is_outcome_unknown(result: &CommandResult) -> bool {
        matches!(result, Err(Fault::OutcomeUnknown { .. }))
    }

    #[test]
    fn each_outcome_is_delivered_once_unless_dismissed() {
        let mut outcomes = Outcomes::default();
        let [first, second, third] = [1, 2, 3].map(|number| outcomes.reply_for(number));
        assert!(outcomes.next().now_or_never().is_none());
        drop(third);
        first.send(Err(Fault::ShuttingDown));
        second.dismiss();
        let (number, result) = outcomes.next().now_or_never().expect("result");
        assert!(number == 3 && is_outcome_unknown(&result));
        let (number, result) = outcomes.next().now_or_never().expect("result");
        assert!(number == 1 && matches!(result, Err(Fault::ShuttingDown)));
        assert!(outcomes.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn the_outcome_receiver_is_woken_only_when_the_relay_task_runs() {
        let relay = Arc::<Relay>::default();
        let mut outcomes = Outcomes::new(Some(relay.clone()));
        let replies = [1, 2].map(|number| outcomes.reply_for(number));
        let mut receiver =
            tokio::spawn(async move { [outcomes.next().await.0, outcomes.next().await.0] });
        tokio::task::yield_now().await;
        drop(replies);
        tokio::task::yield_now().await;
        assert!((&mut receiver).now_or_never().is_none(), "the relay has not run yet");
        tokio::spawn(relay.run(|| {}));
        assert_eq!(receiver.await.expect("no panic"), [1, 2]);
    }

    fn renewed(revision: u64, items: usize) -> CommandResult {
        let token = |item| FencingToken::new(item as u64 + 1).expect("a token");
        let refusal = |item| Err(Refusal::TokenNotFound { token: token(item) });
        let answer = Answer::Renewed((0..items).map(refusal).collect());
        let (at, revision) = (LeaseTime(10 * revision), Revision(revision));
        Ok(Outcome { revision, last_revision: revision, at, commit_delay_us: 0, answer })
    }

    #[test]
    fn results_of_a_split_renewal_are_merged_in_request_order() {
        let (mut last, proposal) = Proposal::with_reply();
        let mut first = last.split_off(5);
        let second = last.split_off(2);
        let start = first.split_off(1);
        second.send(renewed(7, 2));
        last.send(renewed(9, 3));
        start.send(renewed(8, 1));
        first.send(renewed(8, 4));
        let whole = proposal.now_or_never().expect("result").expect("an outcome");
        assert_eq!((whole.revision, whole.at), (Revision(7), LeaseTime(70)));
        assert_eq!(whole.last_revision, Revision(9));
        let Answer::Renewed(items) = whole.answer else { panic!("{whole:?}") };
        let tokens = items.into_iter().map(|item| match item {
            Err(Refusal::TokenNotFound { token }) => token.get(),
            other => panic!("{other:?}"),
        });
        assert_eq!(tokens.collect::<Vec<_>>(), [1, 1, 2, 3, 4, 1, 2, 1, 2, 3]);
    }

    #[test]
    fn a_partly_applied_renewal_is_never_reported_as_not_applied() {
        let full = || Err(leasehold_limits::table::QUEUE_COMMANDS.exceeded());
        for (first, second, is_known) in [
            (full(), full(), true),
            (renewed(1, 1), full(), false),
            (Err(node_stopped()), full(), false),
        ] {
            let (mut rest, proposal) = Proposal::with_reply();
            rest.split_off(1).send(first);
            rest.send(second);
            let fault = proposal.now_or_never().expect("result").expect_err("no outcome");
            assert_eq!(fault.surely_not_applied(), is_known, "{fault:?}");
        }
    }

    #[test]
    fn a_dropped_command_resolves_to_outcome_unknown() {
        let (reply, proposal) = Proposal::with_reply();
        drop(reply);
        assert!(is_outcome_unknown(&proposal.now_or_never().expect("result")));
    }
}
