//! Futures for the outcomes of proposed commands: [`Proposal`] for one command, [`Outcomes`] for
//! many.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use leasehold_core::{Answer, Outcome};
use leasehold_types::Fault;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::propose::relay::Relay;

/// A future that resolves to the outcome of a proposed command.
///
/// It always resolves, normally within [`crate::Timing::proposal_deadline`]. Without an outcome it
/// resolves to a [`Fault`]; [`Fault::surely_not_applied`] tells whether the command may have had an
/// effect.
///
/// # Cancel safety
/// Dropping this future does not cancel the command, which may still be applied. To learn the
/// outcome, repeat the command with the same request id.
#[derive(Debug)]
#[must_use = "await the proposal to learn the outcome of the command"]
pub struct Proposal {
    outcome: oneshot::Receiver<Result<Outcome, Fault>>,
}

pub(crate) type CommandResult = Result<Outcome, Fault>;

impl Proposal {
    pub(crate) fn promised() -> (Reply, Self) {
        let (reply, outcome) = oneshot::channel();
        (Reply::to(To::One(reply)), Self { outcome })
    }
}

impl Future for Proposal {
    type Output = CommandResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CommandResult> {
        let result = Pin::new(&mut self.outcome).poll(context);
        result.map(|result| result.unwrap_or_else(|_| Err(node_stopped())))
    }
}

/// Receives the outcomes of many commands, each with the number that the caller gave to the
/// command. Cheaper than one [`Proposal`] per command.
#[derive(Debug)]
pub struct Outcomes {
    /// Unbounded, but it never holds more than one message per command in flight.
    result: mpsc::UnboundedReceiver<(usize, CommandResult)>,
    replies: mpsc::UnboundedSender<(usize, CommandResult)>,
}

impl Outcomes {
    /// Creates an empty channel.
    #[must_use]
    pub fn new() -> Self {
        let (replies, result) = mpsc::unbounded_channel();
        Self { result, replies }
    }

    pub(crate) fn promise(&self, number: usize) -> Reply {
        Reply::to(To::Number(number, self.replies.clone()))
    }

    /// Waits for the next outcome and returns it with its number. Waits forever if no command is in
    /// flight.
    ///
    /// # Cancel safety
    /// Dropping this future loses no outcome.
    pub async fn next(&mut self) -> (usize, Result<Outcome, Fault>) {
        self.result.recv().await.expect("`self.replies` keeps the channel open")
    }
}

impl Default for Outcomes {
    fn default() -> Self {
        Self::new()
    }
}

/// Sends the outcome of one command to its caller. If the `Reply` is dropped unused, the node has
/// stopped, and the caller gets [`Fault::OutcomeUnknown`].
#[derive(Debug)]
pub(crate) struct Reply {
    to: Option<To>,
    pub(crate) relay: Option<Arc<ReplyRelay>>,
}

pub(crate) type ReplyRelay = Relay<(Reply, CommandResult)>;

#[derive(Debug)]
enum To {
    One(oneshot::Sender<CommandResult>),
    Number(usize, mpsc::UnboundedSender<(usize, CommandResult)>),
    /// One part of a split renewal, with the index of its first item.
    Part(usize, Arc<Mutex<Parts>>),
}

/// Collects the answers to the parts of a split renewal, because its caller gets a single answer.
#[derive(Debug)]
struct Parts {
    whole: Reply,
    unanswered: usize,
    /// The answers so far, each with the index of its part's first item.
    answered: Vec<(usize, CommandResult)>,
}

impl Parts {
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

/// Joins the answers to the parts of a renewal. The result has the smallest revision, so that a
/// watch that starts there misses no event. It has the smallest lease time, so that a deadline
/// counted from there is never too late.
fn join(parts: impl Iterator<Item = CommandResult>) -> CommandResult {
    let mut whole: Option<Outcome> = None;
    let mut fault: Option<Fault> = None;
    for part in parts {
        match (part, &mut whole) {
            (Err(other), _) => {
                fault = Some(fault.map_or(other.clone(), |fault| worse(fault, other)))
            }
            (Ok(part), None) => whole = Some(part),
            (Ok(part), Some(whole)) => match (part.answer, &mut whole.answer) {
                (Answer::Renewed(items), Answer::Renewed(all)) => {
                    all.extend(items);
                    whole.revision = whole.revision.min(part.revision);
                    whole.at = whole.at.min(part.at);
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
                why: format!("the renewal was split, and one part got no answer{why}"),
            })
        }
    }
}

/// Returns the fault that leaves open whether the command was applied, if there is one.
fn worse(one: Fault, other: Fault) -> Fault {
    if one.surely_not_applied() { other } else { one }
}

impl Reply {
    const fn to(to: To) -> Self {
        Self { to: Some(to), relay: None }
    }

    /// Sends the outcome to the caller, if it still waits.
    pub(crate) fn send(mut self, outcome: CommandResult) {
        self.deliver(outcome);
    }

    /// Sends nothing, because the caller gets the error as a return value.
    pub(crate) fn dismiss(mut self) {
        self.to = None;
    }

    /// Splits the reply to a renewal. The returned part answers the first `items`, `self` the
    /// others.
    pub(crate) fn split_off(&mut self, items: usize) -> Self {
        let (first, parts) = match self.to.take() {
            Some(To::Part(first, parts)) => (first, parts),
            whole => {
                let whole = Self { to: whole, relay: self.relay.take() };
                let parts = Parts { whole, unanswered: 1, answered: Vec::new() };
                (0, Arc::new(Mutex::new(parts)))
            }
        };
        parts.lock().unanswered += 1;
        self.to = Some(To::Part(first + items, parts.clone()));
        Self::to(To::Part(first, parts))
    }

    fn deliver(&mut self, outcome: CommandResult) {
        if let Some(relay) = self.relay.take() {
            return relay.on_outcome((Self { to: self.to.take(), relay: None }, outcome));
        }
        match self.to.take() {
            Some(To::One(one)) => drop(one.send(outcome)),
            Some(To::Number(number, all)) => drop(all.send((number, outcome))),
            Some(To::Part(first, parts)) => {
                parts.lock().answer(first, outcome);
            }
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

    fn unknown(result: &CommandResult) -> bool {
        matches!(result, Err(Fault::OutcomeUnknown { .. }))
    }

    #[test]
    fn every_number_is_told_once_and_one_that_was_dismissed_never() {
        let mut outcomes = Outcomes::new();
        let [first, second, third] = [1, 2, 3].map(|number| outcomes.promise(number));
        assert!(outcomes.next().now_or_never().is_none());
        drop(third);
        first.send(Err(Fault::ShuttingDown));
        second.dismiss();
        let (number, result) = outcomes.next().now_or_never().expect("result");
        assert!(number == 3 && unknown(&result));
        let (number, result) = outcomes.next().now_or_never().expect("result");
        assert!(number == 1 && matches!(result, Err(Fault::ShuttingDown)));
        assert!(outcomes.next().now_or_never().is_none());
    }

    fn renewed(revision: u64, items: usize) -> CommandResult {
        let token = |item| FencingToken::new(item as u64 + 1).expect("a token");
        let refusal = |item| Err(Refusal::TokenNotFound { token: token(item) });
        let answer = Answer::Renewed((0..items).map(refusal).collect());
        Ok(Outcome { revision: Revision(revision), at: LeaseTime(10 * revision), answer })
    }

    #[test]
    fn the_parts_of_a_renewal_are_answered_once_in_the_order_of_its_items() {
        let (mut last, proposal) = Proposal::promised();
        let mut first = last.split_off(5);
        let second = last.split_off(2);
        let start = first.split_off(1);
        second.send(renewed(7, 2));
        last.send(renewed(9, 3));
        start.send(renewed(8, 1));
        first.send(renewed(8, 4));
        let whole = proposal.now_or_never().expect("result").expect("an outcome");
        assert_eq!((whole.revision, whole.at), (Revision(7), LeaseTime(70)));
        let Answer::Renewed(items) = whole.answer else { panic!("{whole:?}") };
        let tokens = items.into_iter().map(|item| match item {
            Err(Refusal::TokenNotFound { token }) => token.get(),
            other => panic!("{other:?}"),
        });
        assert_eq!(tokens.collect::<Vec<_>>(), [1, 1, 2, 3, 4, 1, 2, 1, 2, 3]);
    }

    #[test]
    fn a_renewal_of_which_a_part_was_applied_is_never_called_not_applied() {
        let full = || Err(leasehold_limits::table::QUEUE_COMMANDS.exceeded());
        for (first, second, is_known) in [
            (full(), full(), true),
            (renewed(1, 1), full(), false),
            (Err(node_stopped()), full(), false),
        ] {
            let (mut rest, proposal) = Proposal::promised();
            rest.split_off(1).send(first);
            rest.send(second);
            let fault = proposal.now_or_never().expect("result").expect_err("no outcome");
            assert_eq!(fault.surely_not_applied(), is_known, "{fault:?}");
        }
    }

    #[test]
    fn a_proposal_whose_command_was_dropped_resolves_to_not_knowing() {
        let (reply, proposal) = Proposal::promised();
        drop(reply);
        assert!(unknown(&proposal.now_or_never().expect("result")));
    }
}
