//! A queued command, and the caller that waits for its outcome.

use std::time::Duration;

use leasehold_core::{Command, Outcome};
use leasehold_types::{Fault, Renew, Source};
use openraft_rt::Instant;

use super::proposal::Reply;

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
    /// When the command arrived on this node.
    pub(crate) since: I,
    /// How long the command had waited on another node before it arrived here.
    pub(crate) before: Duration,
    reply: Reply,
    /// Upper bound of the command's size in a batch.
    pub(super) bytes: usize,
}

impl<I: Instant> Waiter<I> {
    pub(crate) fn waited(&self, now: I) -> Duration {
        now.saturating_duration_since(self.since) + self.before
    }

    /// The instant at which the command's total waiting time reaches `timeout`.
    pub(crate) fn deadline(&self, timeout: Duration) -> I {
        self.since + timeout.saturating_sub(self.before)
    }
}

impl<I> Waiter<I> {
    /// Whether a relay wakes the proposer for this command.
    pub(super) fn is_relayed(&self) -> bool {
        self.reply.is_relayed()
    }

    pub(crate) fn answer(self, outcome: Result<Outcome, Fault>) {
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

impl<I: Copy> QueuedCommand<I> {
    pub(crate) fn new(
        command: Command,
        source: Source,
        origin: Origin,
        since: I,
        before: Duration,
        reply: Reply,
    ) -> Self {
        let bytes = command.bytes_at_most();
        Self { command, waiter: Waiter { source, origin, since, before, reply, bytes } }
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
        let Waiter { source, origin, since, before, .. } = self.waiter;
        let reply = self.waiter.reply.split_off(items);
        let command = Command::Renew(Renew { tokens, requests, caller: renew.caller });
        Some(Self::new(command, source, origin, since, before, reply))
    }
}
