//! The oracle for a guard: the state that the documentation promises at each moment.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use leasehold_types::{EndReason, FencingToken, LeaseKind, RequestId};
use tokio::sync::watch;

use super::events::{End, Habit, Options};
use super::network::lease_time;
use super::{Facts, REQUEST_TIMEOUT};
use crate::internal::Moment;
use crate::lease::rules::claim::WorkReport;
use crate::tests::support::{log, lost_reason, ms};
use crate::{Error, LeaseGuard, LeaseState, Loss, LostReason};

const REFUSED: LostReason = LostReason::BelowFloor { token: 1, floor: 9, is_from_database: false };

/// A call of the application. `None` if it is not running.
pub type Call<T> = Option<BoxFuture<'static, T>>;

/// Returns the result of a call, once.
pub fn poll<T>(call: &mut Call<T>, context: &mut Context<'_>) -> Option<T> {
    let Poll::Ready(result) = call.as_mut()?.poll_unpin(context) else { return None };
    *call = None;
    Some(result)
}

/// A lease that the application has received.
pub struct Lease {
    options: Options,
    request: RequestId,
    token: FencingToken,
    received_at: u64,
    /// `None` after a drop or `detach`.
    guard: Option<Arc<LeaseGuard>>,
    changes: watch::Receiver<LeaseState>,
    notice_call: Call<()>,
    lost_call: Call<Loss>,
    release_call: Call<Result<(), Error>>,
    release_result: Option<Result<(), Error>>,
    /// When the guard must have given its stop notice.
    notice_at: Option<u64>,
    /// The reason that the guard must report.
    pub lost: Option<LostReason>,
    /// How and when the application ended the lease, while it was valid or after a store's refusal.
    pub end: Option<(End, u64)>,
    releases_sent: u32,
    is_revoked: bool,
    /// Whether the first stop notice came from a recipe.
    is_handed_over: bool,
    /// The end of the validity, as it was when the store refused the token.
    refused_until: Option<Moment>,
}

impl Lease {
    pub fn new(guard: LeaseGuard, options: Options, facts: &Facts<'_>) -> Self {
        let name = if matches!(options.kind, LeaseKind::Slot { .. }) { "r#0" } else { "r" };
        assert_eq!(
            (guard.fenced_as(), guard.kind(), guard.ttl()),
            (name, options.kind, ms(options.ttl))
        );
        assert!(guard.proof().is_some(), "the grant has no proof");
        let (state, guard) = (guard.state(), Arc::new(guard));
        assert!(
            !state.should_stop() || !facts.is_calm_for(options.ttl),
            "a new lease is {state:?}"
        );
        let waiter = || (options.habit == Habit::Waits).then(|| Arc::clone(&guard));
        Self {
            options,
            request: guard.request_id(),
            token: guard.token(),
            received_at: facts.now,
            changes: guard.changes(),
            notice_call: waiter().map(|guard| async move { guard.notice().await }.boxed()),
            lost_call: waiter().map(|guard| async move { guard.lost().await }.boxed()),
            release_call: None,
            release_result: None,
            notice_at: state.should_stop().then_some(facts.now),
            lost: None,
            end: None,
            releases_sent: 0,
            is_revoked: false,
            is_handed_over: false,
            refused_until: None,
            guard: Some(guard),
        }
    }

    /// The remaining validity. `None` if the lease must be lost.
    pub fn left(&self, facts: &Facts<'_>) -> Option<Duration> {
        let guard = self.guard.as_ref().filter(|_| self.lost.is_none())?;
        Some(guard.bound().remaining(&facts.reading))
    }

    /// The first reason is final.
    pub fn expect_loss(&mut self, reason: LostReason) {
        self.lost.get_or_insert(reason);
    }

    /// The state in the channel of `changes`. Reading it does not update the guard.
    pub fn published(&self) -> LeaseState {
        *self.changes.borrow()
    }

    pub fn give_notice(&mut self, now: u64) {
        if let Some(guard) = &self.guard {
            guard.give_notice(None, Duration::MAX);
            self.is_handed_over |= !self.must_stop();
            self.notice_at = self.notice_at.or(self.is_handed_over.then_some(now));
        }
    }

    /// No sequence lasts for the two minutes after which a closed client stops renewing.
    pub fn on_close(&mut self, now: u64) {
        self.notice_at = self.notice_at.or((!self.must_stop()).then_some(now));
    }

    pub fn refuse_token(&mut self) {
        if let Some(guard) = &self.guard {
            guard.loss_reporter().report(&REFUSED.store_refusal().expect("a refusal").into());
            self.refused_until = self.refused_until.or(self.lost.is_none().then(|| guard.bound()));
            self.expect_loss(REFUSED);
        }
    }

    pub fn on_revocation(&mut self, must_accept: bool, facts: &Facts<'_>) {
        let Some(guard) = self.guard.as_ref().filter(|_| self.lost.is_none()) else { return };
        assert!(guard.is_revoked() || !must_accept, "a revocation is ignored");
        if guard.is_revoked() {
            facts.states.reach("revocation of a held lease");
            self.is_revoked = true;
            self.notice_at.get_or_insert(facts.now);
        }
    }

    /// Whether the client must end the claim. After a store's refusal, it waits for the application.
    pub fn is_over(&self) -> bool {
        !self.published().may_act() && (self.lost != Some(REFUSED) || self.end.is_some())
    }

    pub fn end(&mut self, end: End, facts: &Facts<'_>) {
        let Some(guard) = self.guard.take() else { return };
        let earlier_loss = self.lost.filter(|reason| *reason != REFUSED || self.end.is_some());
        if earlier_loss.is_none() {
            self.end = Some((end, facts.now));
            self.expect_loss(LostReason::Released);
        }
        let call = match end {
            End::Release => guard.end(true).boxed(),
            End::Abandon => guard.end(false).boxed(),
            End::Discard => crate::internal::discard(&guard).boxed(),
            End::Drop | End::Detach => {
                (self.notice_call, self.lost_call) = (None, None);
                let guard = Arc::into_inner(guard).expect("no call uses the guard");
                match end {
                    End::Detach => guard.detach(),
                    _ => drop(guard),
                }
                return self.check_state(self.published());
            }
        };
        match earlier_loss {
            None => self.release_call = Some(call),
            Some(_) if self.end.is_some() => {
                facts.states.reach("second release");
                assert_eq!(call.now_or_never(), self.release_result, "the first result is final");
            }
            Some(reason) => {
                facts.states.reach("release of a lost lease");
                assert_eq!(call.now_or_never().map(lost_reason), Some(reason));
            }
        }
        self.check_state(guard.state());
        self.guard = Some(guard);
    }

    /// Call this when time has passed, before the background task runs. The guard must be right
    /// without that task.
    pub fn on_time(&mut self, facts: &Facts<'_>) {
        let Options { ttl, notice, habit, .. } = self.options;
        // If both the validity and `max_hold` run out unnoticed, the guard reports `MaxHold`.
        if matches!(self.lost, Some(LostReason::ValidityExpired | LostReason::Revoked))
            && self.published().may_act()
            && facts.now >= self.hold_ends()
        {
            self.lost = Some(LostReason::MaxHold);
        }
        if let Some(left) = self.left(facts) {
            let is_hold_over = facts.now >= self.hold_ends();
            if is_hold_over || left <= ms(notice.unwrap_or(ttl / 10)) {
                self.notice_at.get_or_insert(facts.now);
            }
            if left.is_zero() && is_hold_over {
                let had_notice = self.notice_at < Some(self.hold_ends());
                facts
                    .states
                    .reach_if(had_notice && facts.is_calm_for(ttl), "max_hold after a stop notice");
                self.expect_loss(LostReason::MaxHold);
            } else if left.is_zero() && self.is_revoked {
                facts.states.reach("expiry of a revoked lease");
                self.expect_loss(LostReason::Revoked);
            } else if left.is_zero() {
                assert!(
                    facts.had_network_fault
                        || !facts.unauthenticated.is_empty()
                        || !facts.is_calm_for(80),
                    "not renewed after a pause"
                );
                facts.states.reach_if(facts.timers_are_late, "expiry during a suspension");
                self.expect_loss(LostReason::ValidityExpired);
            }
        }
        if let (Some(guard), Habit::Checks) = (&self.guard, habit) {
            // The order varies, because the first call updates the state for the others.
            for call in (0..3).map(|offset| (facts.now + offset) % 3) {
                match call {
                    0 => assert_eq!(
                        guard.check().map_err(|it| it.reason),
                        self.lost.map_or(Ok(guard.token()), Err)
                    ),
                    1 => assert_eq!(guard.should_stop(), self.must_stop()),
                    _ => assert_eq!(guard.state().remaining().ok(), self.left(facts)),
                }
            }
        }
    }

    pub fn on_renewal_sent(&self, facts: &Facts<'_>) {
        // After a retried release, the client asks with a renewal why the lease has ended.
        if self.releases_sent > 1 && facts.cluster.answer(self.request).is_none() {
            return;
        }
        assert_eq!(self.lost, None, "a lost lease is renewed");
        assert!(!self.is_revoked, "a revoked lease is renewed");
        assert!(facts.now < self.hold_ends(), "a lease is renewed after max_hold");
        facts.states.reach_if(self.must_stop(), "renewal after a stop notice");
    }

    pub fn on_release_sent(&mut self, report: WorkReport, facts: &Facts<'_>) {
        let WorkReport { work_stopped, is_abandoned } = report;
        self.releases_sent += 1;
        assert!(!self.published().may_act(), "a lease is released while the guard is valid");
        if self.refused_until.is_some_and(|until| until.has_come(&facts.reading)) {
            // The client may have given up the claim before the application ended the lease.
            facts.states.reach_if(self.end.is_none(), "expiry of a refused lease");
            return assert!(!work_stopped || self.end.is_some(), "work_stopped after an expiry");
        }
        let frees_the_resource = match self.end {
            None if self.lost == Some(REFUSED) => panic!("a refused lease is freed early"),
            Some((End::Detach, _)) => panic!("a lease is released after `detach`"),
            Some((End::Discard, _)) => true,
            Some((End::Release, _)) => {
                facts.states.reach_if(self.options.hold_at_least > 0, "release with hold_at_least");
                self.options.hold_at_least == 0
            }
            Some((End::Abandon | End::Drop, _)) | None => false,
        };
        assert_eq!(work_stopped, frees_the_resource, "work_stopped after {:?}", self.end);
        let is_finished = match self.end {
            Some((End::Release, _)) => {
                let has_own_notice = self.notice_at.is_some() && !self.is_handed_over;
                facts.states.reach_if(has_own_notice, "release after a stop notice");
                facts.states.reach_if(self.is_handed_over, "release after a hand-over");
                !has_own_notice && self.lost != Some(REFUSED)
            }
            Some((end, _)) => end == End::Discard,
            None => false,
        };
        assert_eq!(is_abandoned, !is_finished, "is_abandoned after {:?}", self.end);
    }

    pub fn poll(&mut self, context: &mut Context<'_>, facts: &Facts<'_>) {
        if poll(&mut self.notice_call, context).is_some() {
            assert!(self.published().should_stop(), "`notice` returned too early");
        }
        if let Some(Loss { reason, .. }) = poll(&mut self.lost_call, context) {
            assert_eq!(self.published(), LeaseState::Lost { reason });
        }
        if let Some(result) = poll(&mut self.release_call, context) {
            self.check_release(&result, facts);
            self.release_result = Some(result);
        }
    }

    /// Call this when the background task is idle.
    pub fn check(&self, facts: &Facts<'_>) {
        if let Some(left) = self.left(facts) {
            self.check_validity(u64::try_from(left.as_millis()).unwrap(), facts);
        }
        self.check_log(facts);
        if facts.timers_are_late {
            return;
        }
        self.check_state(self.published());
        assert!(self.notice_call.is_none() || !self.must_stop(), "`notice` still waits");
        assert!(self.lost_call.is_none() || self.lost.is_none(), "`lost` still waits");
        assert!(
            self.release_call.is_none() || !facts.is_overdue(self.release_deadline()),
            "`release` still waits"
        );
    }

    fn check_log(&self, facts: &Facts<'_>) {
        let suffix = format!(" token={}", self.token);
        let [notices, losses] = ["stop notice", "lease lost"].map(|words| {
            Vec::from_iter(log::lines(words).into_iter().filter(|it| it.ends_with(&suffix)))
        });
        assert!(notices.len() <= usize::from(self.notice_at.is_some()), "{notices:?}");
        match self.published() {
            LeaseState::Stopping { .. } => assert_eq!((notices.len(), losses.len()), (1, 0)),
            LeaseState::Held { .. } | LeaseState::Uncertain { .. } => assert_eq!(losses, [""; 0]),
            LeaseState::Lost { reason: LostReason::Released } => {
                let why = facts.cluster.end_reason(self.request);
                let is_own_end = matches!(why, Some(EndReason::Released | EndReason::Cancelled));
                facts.states.reach_if(!losses.is_empty(), "release logs a loss");
                assert!(losses.len() <= usize::from(!is_own_end), "{losses:?}");
            }
            LeaseState::Lost { reason } => {
                let [line] = &losses[..] else { panic!("{reason:?} is logged as {losses:?}") };
                assert!(line.starts_with("ERROR") && line.contains(&reason.to_string()), "{line}");
                if let Some(guard) = &self.guard {
                    assert!(line.contains(&guard.check().unwrap_err().to_string()), "{line}");
                }
            }
        }
        for line in notices.iter().chain(&losses) {
            let (blames_node, blames_pause) = (line.contains("node:1"), line.contains("paused"));
            facts.states.reach_if(blames_node && !blames_pause, "the log blames a node");
            facts.states.reach_if(blames_pause && !blames_node, "the log blames a pause");
            assert!(!blames_pause || facts.had_pause, "{line}");
            assert!(!line.contains("too slow") || facts.had_network_fault, "{line}");
            let is_expiry = line.contains(&LostReason::ValidityExpired.to_string());
            assert!(!is_expiry || blames_node || blames_pause, "no cause: {line}");
        }
    }

    fn check_state(&self, state: LeaseState) {
        assert_eq!(state.remaining().err(), self.lost, "the reason of the loss");
        assert_eq!(state.should_stop(), self.must_stop(), "the stop notice, in {state:?}");
    }

    fn check_validity(&self, left: u64, facts: &Facts<'_>) {
        if facts.cluster.end_reason(self.request) != Some(EndReason::Forced) {
            assert_eq!(facts.cluster.holder(), self.guard.as_ref().map(|it| it.token()), "C1");
            let reserved = facts.cluster.answer(self.request).expect("C1").valid_for_ms;
            assert!(
                lease_time(facts.now + left) < lease_time(facts.now) + reserved,
                "C1: valid for too long"
            );
        }
        let (ttl, state) = (self.options.ttl, self.published());
        let is_uncertain = matches!(state, LeaseState::Uncertain { .. });
        facts.states.reach_if(is_uncertain, "uncertain");
        if matches!(state, LeaseState::Held { .. }) && !facts.timers_are_late {
            assert!(left >= ttl / 3, "a renewal is overdue, but the state is {state:?}");
        }
        if facts.is_calm_for(ttl * 2 / 3) && facts.now < self.hold_ends() && !self.is_revoked {
            assert!(left >= ttl / 2 && !is_uncertain, "not renewed: {state:?}, {left} ms left");
        }
    }

    fn check_release(&self, result: &Result<(), Error>, facts: &Facts<'_>) {
        use EndReason::{Cancelled, Expired, Forced, Released};
        let is_retried = self.releases_sent > 1;
        if self.lost == Some(REFUSED) {
            facts.states.reach("release of a refused lease");
            return assert_eq!(*result, Err(Error::Lost(REFUSED.into())));
        }
        facts.states.reach(match (result, facts.cluster.end_reason(self.request)) {
            (Ok(()), Some(Released | Cancelled)) if !is_retried => "release",
            // A real cluster also says "expired" if it has forgotten a released lease.
            (Ok(()), Some(Released | Cancelled | Expired)) if is_retried => "retried release",
            (Err(Error::Lost(_)), Some(Forced | Expired)) => "release discovers a loss",
            (Err(Error::Fault(_)), _) if facts.now >= self.release_deadline() => {
                "release times out"
            }
            (_, why) => panic!("`release` returned {result:?}, but the cluster says {why:?}"),
        });
    }

    fn must_stop(&self) -> bool {
        self.notice_at.is_some() || self.lost.is_some()
    }

    fn hold_ends(&self) -> u64 {
        self.options.max_hold.map_or(u64::MAX, |max_hold| self.received_at + max_hold)
    }

    fn release_deadline(&self) -> u64 {
        self.end.expect("a release").1 + REQUEST_TIMEOUT
    }
}
