//! A sequential model of a lease server with one resource.
//!
//! The model has no clock. A claim may expire at any time after its promised validity. It never has
//! to expire, because no client can observe that.

use super::super::record::Token;
use super::calls::{AcquireResult, Call, Op, RenewResult, ResourceCalls};

/// The state of the resource: the holder, the queue, and the claims that have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    holder: Option<Holder>,
    queue: Vec<Waiter>,
    /// A bit for each claim that has ended.
    over: u64,
    last_token: Option<Token>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Holder {
    claim: usize,
    /// `None` if no response has reported the token so far.
    token: Option<Token>,
    valid_until_ns: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiter {
    claim: usize,
    valid_until_ns: u64,
    /// How the claim must leave the queue to match the responses of the calls that wait for it.
    expects: Option<ExpectedWaitOutcome>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ExpectedWaitOutcome {
    Granted,
    Over,
}

impl State {
    /// Whether a call that has begun still waits for its claim.
    pub(super) fn keeps_waiting(&self, call: &Call) -> bool {
        let Op::Acquire { claim, answer, .. } = call.op else { return false };
        expectation(answer).is_some() && self.waiter(claim).is_some()
    }

    /// The state after a call. `None` if the server would have given another response.
    pub(super) fn after(&self, call: &Call, calls: &ResourceCalls) -> Option<Self> {
        let mut next = self.clone();
        next.apply(&call.op, calls).then_some(next)
    }

    /// The states after one claim has expired, for each claim that can have expired by this time.
    pub(super) fn after_one_expiry(&self, horizon: u64, calls: &ResourceCalls) -> Vec<Self> {
        let mut states = Vec::new();
        if self.holder.as_ref().is_some_and(|holder| holder.valid_until_ns <= horizon) {
            let mut next = self.clone();
            if next.end_lease(calls) {
                states.push(next);
            }
        }
        for (at, waiter) in self.queue.iter().enumerate() {
            if waiter.valid_until_ns <= horizon {
                let mut next = self.clone();
                if next.end_waiter(at) {
                    states.push(next);
                }
            }
        }
        states
    }

    fn apply(&mut self, op: &Op, calls: &ResourceCalls) -> bool {
        match *op {
            Op::Acquire { claim, waits, valid_until_ns, answer } => {
                self.acquire(claim, waits, valid_until_ns, answer, calls)
            }
            Op::RenewClaim { claim, valid_until_ns, answer } => match answer {
                RenewResult::Gone => !self.is_live(claim),
                RenewResult::Queued => self.is_waiting(claim, valid_until_ns),
                RenewResult::Token(token) => self.prolong_lease(token, valid_until_ns),
            },
            Op::RenewToken { token, valid_until_ns, ok: true } => {
                self.prolong_lease(token, valid_until_ns)
            }
            Op::RenewToken { token, ok: false, .. } => !self.holds(token),
            Op::Release { token, was_held } => {
                let holds = self.holds(token);
                was_held.is_none_or(|was_held| was_held == holds)
                    && (!holds || self.end_lease(calls))
            }
            Op::Cancel { claim, answer } => self.cancel(claim, answer, calls),
            Op::Get { token: None } => self.holder.is_none(),
            Op::Get { token: Some(token) } => self.match_token(token),
        }
    }

    fn acquire(
        &mut self,
        claim: usize,
        waits: bool,
        valid_until_ns: u64,
        answer: AcquireResult,
        calls: &ResourceCalls,
    ) -> bool {
        if self.over & (1 << claim) != 0 {
            return matches!(answer, AcquireResult::Ended | AcquireResult::Unknown);
        }
        if self.holder.as_ref().is_some_and(|holder| holder.claim == claim) {
            return match answer {
                AcquireResult::Token(token) => self.prolong_lease(token, valid_until_ns),
                answer => answer == AcquireResult::Unknown,
            };
        }
        if let Some(at) = self.waiter(claim) {
            return self.queue[at].join(valid_until_ns, answer);
        }
        if self.holder.is_none() {
            return match answer {
                AcquireResult::Token(_) | AcquireResult::Unknown => {
                    self.grant(claim, valid_until_ns, calls)
                }
                _ => false,
            };
        }
        if !waits {
            return match answer {
                AcquireResult::Held(token) => token.is_none_or(|token| self.match_token(token)),
                answer => answer == AcquireResult::Unknown,
            };
        }
        let mut waiter = Waiter { claim, valid_until_ns: 0, expects: None };
        let joined = waiter.join(valid_until_ns, answer);
        self.queue.push(waiter);
        joined
    }

    fn cancel(
        &mut self,
        claim: usize,
        answer: Option<(bool, Option<Token>)>,
        calls: &ResourceCalls,
    ) -> bool {
        let is_lease = self.holder.as_ref().is_some_and(|holder| holder.claim == claim);
        let fits = match answer {
            None => true,
            Some((was_live, None)) => !is_lease && was_live == self.is_live(claim),
            Some((was_live, Some(token))) => was_live && is_lease && self.match_token(token),
        };
        if !fits {
            return false;
        }
        if is_lease {
            return self.end_lease(calls);
        }
        match self.waiter(claim) {
            Some(at) => self.end_waiter(at),
            None => {
                self.over |= 1 << claim;
                true
            }
        }
    }

    /// Grants the free resource. If the token is known, it must be larger than all earlier ones.
    fn grant(&mut self, claim: usize, valid_until_ns: u64, calls: &ResourceCalls) -> bool {
        let token = calls.token_of[claim];
        self.holder = Some(Holder { claim, token, valid_until_ns });
        token.is_none_or(|token| self.issue(token))
    }

    fn issue(&mut self, token: Token) -> bool {
        let grows = self.last_token.is_none_or(|last| last < token);
        self.last_token = Some(token);
        grows
    }

    fn end_lease(&mut self, calls: &ResourceCalls) -> bool {
        let Some(holder) = self.holder.take() else { return false };
        self.over |= 1 << holder.claim;
        if self.queue.is_empty() {
            return true;
        }
        let first = self.queue.remove(0);
        first.expects != Some(ExpectedWaitOutcome::Over)
            && self.grant(first.claim, first.valid_until_ns, calls)
    }

    fn end_waiter(&mut self, at: usize) -> bool {
        let waiter = self.queue.remove(at);
        self.over |= 1 << waiter.claim;
        waiter.expects != Some(ExpectedWaitOutcome::Granted)
    }

    fn prolong_lease(&mut self, token: Token, valid_until_ns: u64) -> bool {
        if !self.match_token(token) {
            return false;
        }
        if let Some(holder) = &mut self.holder {
            holder.valid_until_ns = holder.valid_until_ns.max(valid_until_ns);
        }
        true
    }

    /// Returns whether the claim is waiting. A renewal does not change how long a claim waits.
    fn is_waiting(&mut self, claim: usize, _valid_until_ns: u64) -> bool {
        self.waiter(claim).is_some()
    }

    /// Whether the lease has this token. If the lease's token is still unknown, sets it to `token`.
    fn match_token(&mut self, token: Token) -> bool {
        let Some(holder) = &mut self.holder else { return false };
        if holder.token.is_none() {
            holder.token = Some(token);
            return self.issue(token);
        }
        holder.token == Some(token)
    }

    fn holds(&self, token: Token) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.token == Some(token))
    }

    fn is_live(&self, claim: usize) -> bool {
        let holds = self.holder.as_ref().is_some_and(|holder| holder.claim == claim);
        holds || self.waiter(claim).is_some()
    }

    fn waiter(&self, claim: usize) -> Option<usize> {
        self.queue.iter().position(|waiter| waiter.claim == claim)
    }
}

impl Waiter {
    /// Adds a call to a waiting claim. Returns false if its result is impossible for this claim.
    fn join(&mut self, valid_until_ns: u64, answer: AcquireResult) -> bool {
        if let AcquireResult::Held(_) = answer {
            return false;
        }
        // The call waited until the grant, so its promised validity applies to the lease.
        if let AcquireResult::Token(_) = answer {
            self.valid_until_ns = self.valid_until_ns.max(valid_until_ns);
        }
        let Some(expected) = expectation(answer) else { return true };
        let fits = self.expects.is_none_or(|other| other == expected);
        self.expects = Some(expected);
        fits
    }
}

/// What must happen to the claim before a call with this response ends.
fn expectation(answer: AcquireResult) -> Option<ExpectedWaitOutcome> {
    match answer {
        AcquireResult::Token(_) => Some(ExpectedWaitOutcome::Granted),
        AcquireResult::WaitOver | AcquireResult::Ended => Some(ExpectedWaitOutcome::Over),
        AcquireResult::Queued | AcquireResult::Held(_) | AcquireResult::Unknown => None,
    }
}
