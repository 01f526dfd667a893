//! The in-flight requests of one session.
//!
//! Renewals have a separate limit, so that a client that floods its stream with acquires can still
//! renew what it holds.

use std::collections::BTreeSet;
use std::time::Duration;

use leasehold_access::rpcs::Rpc;
use leasehold_api::Problem;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_core::{Command, Outcome};
use leasehold_limits::{Limit, NodeLimits};
use leasehold_raft::{Node, Outcomes};
use leasehold_types::{Fault, FencingToken, RequestId, Source};
use slab::Slab;
use tokio::time::Instant;

use crate::pipeline::renewed_by_token;

/// Builds the response to a request from its outcome.
pub(super) type Encode = fn(&Outcome) -> Result<Message, Problem>;

/// A request whose command was proposed.
pub(super) struct Attempt {
    /// The client's number for the request.
    pub(super) number: u64,
    pub(super) encode: Encode,
    /// The RPC and the start time, for metrics.
    pub(super) counted: (&'static Rpc, Instant),
    /// See [`renewed_by_token`].
    pub(super) by_token: usize,
    /// See [`token_released_by`].
    pub(super) releases: Option<FencingToken>,
    /// See [`renewed_claim_count`].
    claims: usize,
    /// The waiting claims that the request renews.
    waiters: Vec<RequestId>,
}

/// How many claims a command renews.
fn renewed_claim_count(command: &Command) -> usize {
    match command {
        Command::Renew(renew) => renew.tokens.len() + renew.requests.len(),
        _ => 0,
    }
}

/// The token of the lease that a command releases.
pub(super) fn token_released_by(command: &Command) -> Option<FencingToken> {
    if let Command::Release { token, .. } = command { Some(*token) } else { None }
}

pub(super) type Completion = (Attempt, Result<Outcome, Fault>);

/// The unanswered requests of one session, and their limits.
pub(super) struct Attempts {
    /// Keyed by slab index, because a client may reuse an attempt number.
    in_flight: Slab<Attempt>,
    outcomes: Outcomes,
    renewals: usize,
    /// The total number of claims in the in-flight renewals.
    pub(super) claims: usize,
    renewals_max: Limit,
    others_max: Limit,
}

impl Attempts {
    pub(super) fn new(outcomes: Outcomes, limits: &NodeLimits) -> Self {
        Self {
            in_flight: Slab::new(),
            outcomes,
            renewals: 0,
            claims: 0,
            renewals_max: limits.session_renewals_max(),
            others_max: limits.session_attempts_max(),
        }
    }

    /// Proposes a request's command, if the limit for this kind of request allows another one.
    ///
    /// # Errors
    /// [`Fault::QueueFull`], and the errors of [`Node::propose`].
    pub(super) fn begin(
        &mut self,
        node: &Node,
        source: Source,
        number: u64,
        (command, max_commit_delay, waiters): (Command, Duration, Vec<RequestId>),
        encode: Encode,
        counted: (&'static Rpc, Instant),
    ) -> Result<(), Fault> {
        let (claims, by_token) = (renewed_claim_count(&command), renewed_by_token(&command));
        let releases = token_released_by(&command);
        self.admit(claims > 0)?;
        // Delayed renewals must not use up the limit, because the next renewal would be refused.
        let has_room = self.renewals < self.renewals_max.value / 2;
        let delay = if has_room { max_commit_delay } else { Duration::ZERO };
        let entry = self.in_flight.vacant_entry();
        node.propose_into(source, command, delay, &self.outcomes, entry.key())?;
        entry.insert(Attempt { number, encode, counted, by_token, releases, claims, waiters });
        self.renewals += usize::from(claims > 0);
        self.claims += claims;
        Ok(())
    }

    /// See [`Outcomes::withdraw_delayed`].
    pub(super) fn withdraw_delayed(&self) {
        self.outcomes.withdraw_delayed();
    }

    /// The waiting claims whose renewal has no outcome yet.
    pub(super) fn renewed_waiters(&self) -> BTreeSet<RequestId> {
        self.in_flight.iter().flat_map(|(_, attempt)| &attempt.waiters).copied().collect()
    }

    fn admit(&self, is_renewal: bool) -> Result<(), Fault> {
        let (count, limit) = match is_renewal {
            true => (self.renewals, self.renewals_max),
            false => (self.in_flight.len() - self.renewals, self.others_max),
        };
        if count < limit.value { Ok(()) } else { Err(limit.exceeded()) }
    }

    /// The memory allocated for requests and their outcomes, in bytes. It never shrinks.
    pub(super) fn bytes(&self) -> usize {
        self.in_flight.capacity() * size_of::<Completion>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Waits for the next outcome. Never returns if there are no unanswered requests.
    pub(super) async fn next(&mut self) -> Completion {
        let next = self.outcomes.next().await;
        self.complete(next)
    }

    /// Returns the next outcome if it has arrived.
    pub(super) fn try_next(&mut self) -> Option<Completion> {
        self.outcomes.try_next().map(|next| self.complete(next))
    }

    fn complete(&mut self, (key, outcome): (usize, Result<Outcome, Fault>)) -> Completion {
        let attempt = self.in_flight.remove(key);
        self.renewals -= usize::from(attempt.claims > 0);
        self.claims -= attempt.claims;
        (attempt, outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_is_admitted_when_acquires_are_at_their_limit() {
        let limits = NodeLimits { session_attempts_max: 1, ..NodeLimits::default() };
        let mut attempts = Attempts::new(Outcomes::default(), &limits);
        let encode: Encode = |_| unreachable!("it gets no outcome");
        let counted = (&leasehold_access::rpcs::ACQUIRE, Instant::now());
        attempts.in_flight.insert(Attempt {
            number: 1,
            encode,
            counted,
            by_token: 0,
            releases: None,
            claims: 0,
            waiters: Vec::new(),
        });
        assert_eq!(attempts.admit(false), Err(limits.session_attempts_max().exceeded()));
        assert_eq!(attempts.admit(true), Ok(()));
    }
}
