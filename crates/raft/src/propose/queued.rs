//! A queued command, and the caller that waits for its outcome.

use std::time::Duration;

use leasehold_core::{Command, Outcome};
use leasehold_types::{Fault, Renew, Source};
use openraft_rt::Instant;

use super::proposal::Reply;
use super::relay::Relay;

/// A queued command. `I` is the runtime's type for instants.
#[derive(Debug)]
pub(crate) struct QueuedCommand<I> {
    pub(crate) command: Command,
    pub(crate) waiter: Waiter<I>,
}

/// The caller that waits for the outcome of a command.
#[derive(Debug)]
pub(crate) struct Waiter<I> {
    /// The client connection that the command came from, on this node or on the one that forwarded
    /// it.
    pub(crate) source: Source,
    pub(crate) origin: Origin,
    /// When the command arrived on this node, plus `commit_delay`. Timeouts count from here.
    pub(crate) since: I,
    /// The part of the wait that the client has allowed. It shrinks if the command leaves early.
    commit_delay: Duration,
    /// How long the command had waited on another node before it arrived here.
    pub(crate) before: Duration,
    reply: Reply,
    /// Upper bound of the command's size in a batch.
    pub(super) bytes: usize,
}

impl<I: Instant> Waiter<I> {
    /// When the command arrived on this node.
    pub(super) fn arrival(&self) -> I {
        self.since - self.commit_delay
    }

    /// Ends the commit delay, because the command leaves the queue.
    pub(super) fn end_commit_delay(&mut self, now: I) {
        self.commit_delay =
            self.commit_delay.saturating_sub(self.since.saturating_duration_since(now));
        self.since = self.since.min(now);
    }

    pub(crate) fn waited(&self, now: I) -> Duration {
        now.saturating_duration_since(self.since) + self.before
    }

    /// The instant at which the command's total waiting time reaches `timeout`.
    pub(crate) fn deadline(&self, timeout: Duration) -> I {
        self.since + timeout.saturating_sub(self.before)
    }
}

impl<I> Waiter<I> {
    /// The relay that wakes the proposer for this command, if it comes from another thread.
    pub(super) fn relay(&self) -> Option<&Relay> {
        self.reply.relay()
    }

    /// Whether this is a delayed renewal that its caller has withdrawn.
    pub(super) fn is_withdrawn(&self) -> bool {
        !self.commit_delay.is_zero() && self.reply.withdraws_delayed()
    }

    pub(crate) fn answer(self, mut outcome: Result<Outcome, Fault>) {
        if let Ok(outcome) = &mut outcome {
            outcome.commit_delay_us =
                u64::try_from(self.commit_delay.as_micros()).unwrap_or(u64::MAX);
        }
        self.reply.send(outcome);
    }

    /// Sends no response, because [`super::queue::Queue::put`] returns the refusal to the caller.
    pub(super) fn dismiss(self) {
        self.reply.dismiss();
    }
}

/// Where a command came from. A command that a peer forwarded is never forwarded again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Client,
    Peer,
}

impl<I: Instant> QueuedCommand<I> {
    pub(crate) fn new(
        command: Command,
        source: Source,
        origin: Origin,
        since: I,
        before: Duration,
        reply: Reply,
    ) -> Self {
        let (bytes, commit_delay) = (command.bytes_at_most(), Duration::ZERO);
        Self {
            command,
            waiter: Waiter { source, origin, since, commit_delay, before, reply, bytes },
        }
    }

    /// Allows a renewal to wait this long for other commands. Other commands never wait.
    pub(crate) fn with_commit_delay(mut self, delay: Duration) -> Self {
        if self.command.is_renewal() {
            (self.waiter.since, self.waiter.commit_delay) = (self.waiter.since + delay, delay);
        }
        self
    }

    /// Splits off the first items of a renewal, as many as fit in `bytes`. The caller gets one
    /// response for all parts. `None` for other commands, and if one of the two parts would be
    /// empty.
    pub(super) fn split_off(&mut self, bytes: usize) -> Option<Self> {
        let Command::Renew(renew) = &mut self.command else { return None };
        let items = (bytes / Command::BASE_BYTES).saturating_sub(1);
        if items == 0 || items >= renew.tokens.len() + renew.requests.len() {
            return None;
        }
        let tokens: Vec<_> = renew.tokens.drain(..items.min(renew.tokens.len())).collect();
        let requests = renew.requests.drain(..items - tokens.len()).collect();
        self.waiter.bytes -= Command::BASE_BYTES * items;
        let reply = self.waiter.reply.split_off(items);
        let command = Command::Renew(Renew { tokens, requests, caller: renew.caller });
        let waiter = Waiter { reply, bytes: command.bytes_at_most(), ..self.waiter };
        Some(Self { command, waiter })
    }
}
