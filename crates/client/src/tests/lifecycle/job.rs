//! One acquire of the application, and the oracle for its result and its messages.

use std::task::Context;
use std::time::Duration;

use futures_util::FutureExt;
use leasehold_api::Problem;
use leasehold_types::{Acquire, ClaimState, EndReason, LeaseKind, Refusal, RequestId};

use super::events::{End, Habit, Options};
use super::lease::{Call, Lease, poll};
use super::network::lease_time;
use super::{Facts, REQUEST_TIMEOUT};
use crate::lease::rules::claim::WorkReport;
use crate::tests::support::ms;
use crate::{Client, Error, LeaseGuard, LeaseState, LostReason};

const LOCK_DELAY: u64 = 7;

pub struct Job {
    options: Options,
    pub client: Client,
    asked_at: u64,
    acquire_call: Call<Result<LeaseGuard, Error>>,
    /// The latest request id that the client has sent.
    pub request: Option<RequestId>,
    pub lease: Option<Lease>,
    is_refused: bool,
    /// The latest request id that the cluster has refused.
    refused: Option<RequestId>,
    is_denied: bool,
    /// The token that a refusal has named, until the world has checked it.
    pub held_by: Option<usize>,
    /// A request id that was reported as revoked before the job had its lease.
    revoked: Option<RequestId>,
    /// When the job stopped needing its claim. It then calls `flush`, unless it calls `close`.
    over_at: Option<u64>,
    flush_call: Call<Result<(), Error>>,
}

impl Job {
    /// The holder name is `number`, which identifies the job's Acquires.
    pub fn start(client: &Client, number: usize, options: Options, now: u64) -> Self {
        let mut acquire = client
            .acquire("r")
            .holder(&number.to_string())
            .note("note")
            .ttl(ms(options.ttl))
            .wait(ms(options.wait))
            .lock_delay(ms(LOCK_DELAY))
            .hold_at_least(ms(options.hold_at_least));
        acquire = match options.kind {
            LeaseKind::Exclusive => acquire,
            LeaseKind::Shared => acquire.shared(),
            LeaseKind::Slot { of } => acquire.slots(of.get()),
        };
        if let Some(notice) = options.notice {
            acquire = acquire.notice(ms(notice));
        }
        if let Some(max_hold) = options.max_hold {
            acquire = acquire.max_hold(ms(max_hold));
        }
        let mut call = acquire.into_future();
        assert!((&mut call).now_or_never().is_none());
        Self {
            options,
            client: client.clone(),
            asked_at: now,
            acquire_call: Some(call),
            request: None,
            lease: None,
            is_refused: false,
            refused: None,
            is_denied: false,
            held_by: None,
            revoked: None,
            over_at: None,
            flush_call: None,
        }
    }

    pub fn end(&mut self, end: End, facts: &Facts<'_>) {
        if let Some(lease) = &mut self.lease {
            lease.end(end, facts);
        } else if self.acquire_call.take().is_some() {
            facts.states.reach(match self.claim_state(facts) {
                Some(ClaimState::Held { .. }) => "drop of a granted acquire",
                Some(ClaimState::Waiting { .. }) => "drop of a waiting acquire",
                None => "drop of an acquire without a claim",
            });
        }
    }

    /// Closes the client. The background task must run before time passes.
    pub fn close(&mut self, facts: &Facts<'_>) {
        let client = self.client.clone();
        let mut call = async move { client.close().await }.boxed();
        assert!((&mut call).now_or_never().is_none());
        self.flush_call = Some(call);
        self.over_at = self.over_at.or(self.lease.is_none().then_some(facts.now));
        if let Some(lease) = &mut self.lease {
            facts.states.reach_if(lease.lost.is_none(), "close with a lease");
            lease.on_close(facts.now);
        }
    }

    /// Whether the job had stopped needing its claim before `other` asked.
    pub fn was_over_before(&self, other: &Self) -> bool {
        self.over_at.is_some_and(|at| at < other.asked_at)
    }

    pub const fn is_waiting(&self) -> bool {
        self.acquire_call.is_some()
    }

    pub fn on_acquire_sent(&mut self, sent: &Acquire, facts: &Facts<'_>) {
        assert!(self.acquire_call.is_some() && !self.client.is_closed(), "an unwanted Acquire");
        let (Options { kind, ttl, wait, hold_at_least, .. }, terms) = (self.options, &sent.terms);
        assert_eq!((sent.ttl.as_ms(), terms.kind, terms.note.as_str()), (ttl, kind, "note"));
        assert_eq!(
            (terms.lock_delay.as_ms(), terms.hold_at_least.as_ms()),
            (LOCK_DELAY, hold_at_least)
        );
        let is_last_try = sent.wait.is_none() && wait > 0;
        facts.states.reach_if(is_last_try, "last try of a waiter");
        assert!(wait > 0 || sent.wait.is_none());
        assert!(
            !is_last_try
                || lease_time(facts.now) >= lease_time(self.asked_at) + wait
                || facts.now >= self.asked_at + wait
        );
        assert!(
            sent.wait.as_ms() <= 1
                || facts.now + sent.wait.as_ms() <= self.asked_at + wait + facts.paused,
            "a retry extends the wait"
        );
        if let Some(old) = self.request.replace(sent.request).filter(|old| *old != sent.request) {
            facts.states.reach("new request id");
            let has_ended = facts.cluster.end_reason(old).is_some();
            facts.states.reach_if(!has_ended, "retry behind a pending release");
            assert!(has_ended || self.refused == Some(old), "one acquire has two claims");
        }
    }

    pub fn on_renewal_sent(&self, max_commit_delay: Duration, facts: &Facts<'_>) {
        if !max_commit_delay.is_zero() {
            self.check_commit_delay(max_commit_delay, facts);
        }
        match &self.lease {
            Some(lease) => lease.on_renewal_sent(facts),
            None => assert!(
                self.acquire_call.is_some() || self.claim_state(facts).is_none(),
                "an unwanted claim is renewed"
            ),
        }
    }

    fn check_commit_delay(&self, delay: Duration, facts: &Facts<'_>) {
        let ttl = ms(self.options.ttl);
        assert!(delay <= ttl / 100, "a commit delay of {delay:?}");
        let Some(lease) = &self.lease else {
            let marked_for = self.request.and_then(|id| facts.cluster.disconnected_for(id));
            // After a fault, the client may not have heard of the mark.
            let is_known = marked_for.is_some_and(|time| facts.is_calm_for(time + REQUEST_TIMEOUT));
            assert!(!is_known, "the renewal of a disconnected waiter is delayed");
            return facts.states.reach("commit delay for a waiter");
        };
        assert!(!matches!(lease.published(), LeaseState::Uncertain { .. }), "a retry is delayed");
        let left = lease.left(facts);
        assert!(left.is_none_or(|left| left >= ttl * 2 / 3 + delay), "a late renewal is delayed");
        facts.states.reach("commit delay for a lease");
    }

    pub fn on_end_sent(&mut self, by_token: bool, report: WorkReport, facts: &Facts<'_>) {
        assert!(!by_token || self.options.kind != LeaseKind::Shared, "readers share their token");
        // The background task cannot know that the guard still waits in the acquire's future.
        let may_seem_used = self.options.habit == Habit::NeverAwaits
            && !facts.is_calm_for(facts.now - self.asked_at);
        match &mut self.lease {
            Some(lease) => lease.on_release_sent(report, facts),
            None => assert!(
                report == WorkReport::UNUSED || may_seem_used,
                "an unused lease: {report:?}"
            ),
        }
    }

    /// Call this after the client has read a response that reports a revocation.
    pub fn on_revocation(&mut self, must_accept: bool, facts: &Facts<'_>) {
        match &mut self.lease {
            Some(lease) => lease.on_revocation(must_accept, facts),
            None if must_accept && self.options.habit != Habit::NeverAwaits => {
                facts
                    .states
                    .reach_if(self.acquire_call.is_some(), "revocation before the grant is known");
                self.revoked = self.request;
            }
            None => {}
        }
    }

    /// Call this after the client has read a response. `valid_until` is the send time plus
    /// `valid_for`.
    pub fn on_response(
        &mut self,
        valid_until: Result<u64, &Problem>,
        must_accept: bool,
        facts: &Facts<'_>,
    ) {
        if let Err(Problem::Refusal(Refusal::Held { .. })) = valid_until {
            self.refused = self.request;
        }
        let Some(lease) = &mut self.lease else { return };
        match (valid_until, lease.left(facts)) {
            (Ok(until), Some(left)) if must_accept && lease.published().may_act() => {
                let margin = self.options.ttl / 500 + 3;
                assert!(ms(facts.now + margin) + left >= ms(until), "a renewal is ignored");
            }
            (Ok(until), None) if lease.lost == Some(LostReason::ValidityExpired) => {
                facts.states.reach_if(until > facts.now, "renewal confirmed after the loss");
            }
            (Err(&Problem::Refusal(Refusal::Ended { why })), Some(_))
                if must_accept || !lease.published().may_act() =>
            {
                facts
                    .states
                    .reach_if(why == EndReason::Forced, "renewal discovers a forced release");
                lease.expect_loss(LostReason::Ended(why));
            }
            _ => {}
        }
    }

    pub fn poll(&mut self, context: &mut Context<'_>, facts: &Facts<'_>) {
        if self.options.habit != Habit::NeverAwaits {
            match poll(&mut self.acquire_call, context) {
                Some(Ok(guard)) => {
                    assert_ne!(
                        Some(guard.request_id()),
                        self.revoked,
                        "a revoked lease is granted"
                    );
                    self.lease = Some(Lease::new(guard, self.options, facts));
                }
                Some(Err(error)) => self.on_failure(&error, facts),
                None => {}
            }
        }
        if let Some(lease) = &mut self.lease {
            lease.poll(context, facts);
        }
        let is_over = self.lease.as_ref().map_or(self.acquire_call.is_none(), |it| it.is_over());
        if is_over && self.over_at.is_none() {
            let client = self.client.clone();
            self.flush_call = Some(async move { client.flush().await }.boxed());
            self.over_at = Some(facts.now);
        }
        if let Some(result) = poll(&mut self.flush_call, context) {
            self.check_flush(&result, facts);
        }
    }

    /// Call this when the background task is idle.
    pub fn check(&self, facts: &Facts<'_>) {
        if let Some(lease) = &self.lease {
            lease.check(facts);
        } else if self.is_refused {
            assert_eq!(self.claim_state(facts), None, "a claim exists after its refusal");
        } else if self.acquire_call.is_some() && self.options.habit != Habit::NeverAwaits {
            assert!(
                !self.client.is_closed() && !facts.is_overdue(self.deadline()),
                "`acquire` still waits"
            );
            let marked_for = self.request.and_then(|id| facts.cluster.disconnected_for(id));
            assert!(
                marked_for < Some(50) || !facts.is_calm_for(REQUEST_TIMEOUT),
                "a waiter stays disconnected"
            );
            let denied_for =
                facts.now.saturating_sub(facts.unauthenticated.start.max(self.asked_at));
            assert!(
                !facts.unauthenticated.contains(&facts.now)
                    || denied_for < 2_500
                    || facts.had_pause
                    || facts.had_network_fault,
                "`acquire` waits without a credential"
            );
            if facts.is_calm_for(facts.now - self.asked_at + REQUEST_TIMEOUT)
                && facts.now > self.asked_at + 100
            {
                let is_waiting =
                    matches!(self.claim_state(facts), Some(ClaimState::Waiting { .. }));
                let is_wait_over = (self.asked_at + self.options.wait).abs_diff(facts.now) < 100;
                assert!(
                    is_waiting || is_wait_over || facts.now < facts.granted_at + 100,
                    "`acquire` is slow without a fault"
                );
            }
        }
    }

    fn on_failure(&mut self, error: &Error, facts: &Facts<'_>) {
        let wait = self.options.wait;
        self.is_refused = matches!(error, Error::Refused(_) | Error::WaitOver(_));
        self.is_denied = matches!(error, Error::Denied(_));
        self.held_by = error.metadata().get("token").and_then(|token| token.parse().ok());
        facts.states.reach(match error {
            Error::Denied(_) if facts.unauthenticated.contains(&facts.now) => {
                if self.claim_state(facts).is_some() { "denial of a waiter" } else { "denial" }
            }
            Error::Refused(Refusal::Held { .. }) if wait == 0 => "refusal",
            Error::Refused(Refusal::Ended { why: EndReason::Forced }) => "refusal",
            Error::WaitOver(_)
                if wait > 0 && lease_time(facts.now) >= lease_time(self.asked_at) + wait =>
            {
                "wait over"
            }
            Error::Fault(fault) if fault.to_string().contains("this client has lost") => {
                self.is_refused = true;
                "blocked by a lost lease"
            }
            Error::Fault(fault) if facts.now >= self.deadline() => {
                assert!(
                    !fault.surely_not_applied() || self.claim_state(facts).is_none(),
                    "{fault}"
                );
                "acquire times out"
            }
            Error::Closed if self.client.is_closed() => "acquire on a closed client",
            _ => panic!("`acquire` failed after {} ms: {error:?}", facts.now - self.asked_at),
        });
    }

    fn check_flush(&self, result: &Result<(), Error>, facts: &Facts<'_>) {
        if result.is_err() {
            facts.states.reach("flush times out");
            return assert!(!facts.is_calm_for(3 * REQUEST_TIMEOUT), "{result:?} without a fault");
        }
        if self.over_at.is_none() {
            return facts.states.reach("close returns while the work runs");
        }
        let is_detached = matches!(self.lease, Some(Lease { end: Some((End::Detach, _)), .. }));
        facts.states.reach_if(is_detached, "leave");
        let has_given_up = facts.now >= self.over_at.unwrap() + self.options.ttl + REQUEST_TIMEOUT;
        assert!(
            is_detached
                || has_given_up
                || self.is_denied
                || self.options.habit == Habit::NeverAwaits && !facts.unauthenticated.is_empty()
                || self.claim_state(facts).is_none(),
            "a claim outlives `flush` or `close`"
        );
    }

    fn claim_state(&self, facts: &Facts<'_>) -> Option<ClaimState> {
        Some(facts.cluster.answer(self.request?)?.state)
    }

    const fn deadline(&self) -> u64 {
        self.asked_at + self.options.wait + REQUEST_TIMEOUT
    }
}
