//! The state machine of one claim. A claim is a request for a resource. It waits in the queue until
//! it is granted, and is then called a lease.
//!
//! The state machine decides what to send next, what a response means, and when a lease is lost. It
//! does no IO: time and randomness are arguments, messages and events are results.
//!
//! ```text
//! Acquiring --accepted--> Accepted --valid lease--> Held --released or expired--> Ending --> Over
//!    |                       |                                                      ^
//!    +--given up, refused while an attempt is unanswered, or request id too old-----+
//! ```
//!
//! Rules and reasons:
//! * A timeout means "unknown". So the claim retries with the same request id, because a new id
//!   could create a second claim (as in ZOOKEEPER-1262).
//! * The cluster remembers the request id of an ended claim for a limited time. If an Acquire is
//!   still unanswered after half of that time, the claim cancels its id and takes a new one.
//!   Otherwise the cluster could forget the id, and a repeated Acquire would count as a new
//!   request.
//! * Renewals begin only after the Acquire was answered. Before that, the response "unknown id"
//!   could also mean that the Acquire has not arrived yet.
//! * A routine renewal allows the node a commit delay, so that many renewals share a log entry. It
//!   is sent earlier by that delay, so the time that is left for retries stays the same.
//! * A granted claim becomes `Held` only when a response shows that at least half of the ttl is
//!   left. For a pushed grant, the validity counts from the last request that found the claim
//!   queued. If less is left, the claim is renewed first. If the cause is network delay, the claim
//!   is renewed only once, because the link may always be this slow.
//! * The application learns that a lease is lost before the Release is sent. The loss is final,
//!   even if the cluster still has the lease. The client then releases the lease, so that the next
//!   acquire of this program need not wait for it to expire.
//! * Only the application knows whether its work has stopped. So a lease that the client itself
//!   gives up keeps its lock-delay, unless the application never received the lease.
//! * A revoked lease is not renewed, and its holder gets a stop notice. If the application does not
//!   have the lease yet, the claim cancels its request id, and acquires again.
//! * A refusal is reported only when no earlier attempt can still be granted. So if attempts are
//!   unanswered, the claim first cancels its request id.
//! * A wait that is over ends with a try-lock, because an outage may have kept the claim from its
//!   turn. The refusal then names the holder.
//! * Without a valid credential, a claim cannot be cancelled. So its acquire fails immediately, and
//!   the claim keeps trying to cancel in the background.

mod ending;
mod held_by;
mod responses;

use std::time::Duration;

use leasehold_api::routine_commit_delay;
use leasehold_clock::Reading;
use leasehold_types::{
    Acquire, EndReason, Fault, FencingToken, LeaseTtl, RequestId, ResourceName, WaitLimit,
};

use crate::error::{Error, LostReason, outcome_unknown};
use crate::lease::rules::message::Command;
use crate::lease::rules::own_claims::OwnClaims;
use crate::lease::rules::validity::{Moment, Validity};
use crate::random::Random;
use crate::transport::backoff::{Backoff, MAX_DELAY};

/// Minimum time between two messages of one claim. The first Release or Cancel is exempt.
pub(crate) const SEND_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// If a claim still waits this long after its wait limit, the event about its end may have been
/// lost. So the client renews the claim to learn its state.
const WAIT_OVER_MARGIN: Duration = Duration::from_millis(50);

/// Settings shared by all claims of a client.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Time limit for a definite response, not counting the wait in the queue.
    pub request_timeout: Duration,
    /// How long the cluster remembers the request id of an ended claim.
    pub request_id_retention: Duration,
}

/// The inputs of one step of a claim's state machine, and the list for the events that the step
/// causes.
#[derive(Debug)]
pub(crate) struct Step<'a> {
    /// The clock reading, to decide whether a lease is valid.
    pub(crate) now: Reading,
    /// Time since the client started, to schedule messages.
    pub(crate) at: Duration,
    /// Settings shared by all claims.
    pub(crate) settings: &'a Settings,
    /// Source of request ids and jitter.
    pub(crate) random: &'a dyn Random,
    /// The last connection error, if no node is reachable.
    pub(crate) unreachable: Option<&'a Fault>,
    /// The client's claims on the same resource.
    pub(crate) own: &'a mut OwnClaims,
    /// Events to report to the application, in order.
    pub(crate) events: &'a mut Vec<ClaimEvent>,
}

/// A change of a claim that the application must learn about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimEvent {
    /// The claim was granted, and the lease is valid.
    Granted {
        /// The fencing token.
        token: FencingToken,
        /// The slot number, if the lease is for one.
        slot: Option<u32>,
        /// The claim's request id.
        request: RequestId,
        /// The ttl that the cluster applies.
        ttl: LeaseTtl,
        /// Until when the lease is valid.
        validity: Validity,
    },
    /// The acquire has failed.
    Failed(Error),
    /// The validity of the lease has changed: it was extended, a renewal went unanswered, or a stop
    /// notice is due.
    ValidityChanged(Validity),
    /// The lease is lost.
    Lost(LostReason),
    /// The claim is over for the application: `true` if our Release or Cancel may have ended it,
    /// `false` if not, and an error if the end is not confirmed yet.
    Over(Result<bool, Error>),
}

/// The kind of message that a claim sends next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageKind {
    /// The Acquire, or a retry of it.
    Acquire,
    /// A renewal by request id. Renewals of several claims share one message.
    Renew,
    /// A Release or Cancel.
    End,
}

/// The state machine of one claim. See the [module](self).
#[derive(Debug)]
pub(crate) struct Claim {
    acquire: Acquire,
    asked_at: Duration,
    /// Whether the application has the result of the acquire, or no longer waits for it.
    has_reported: bool,
    /// Whether the claim is over for the application. Its Release or Cancel may still be retried.
    has_reported_over: bool,
    /// The application received the lease, and has not reported that its work has stopped.
    may_work: bool,
    /// The application received the lease, and has not reported that its work is finished.
    is_unfinished: bool,
    /// The application has ended the lease while it was valid.
    is_given_back: bool,
    /// A store has refused the token, so the lease is lost.
    is_token_refused: bool,
    /// The value of [`OwnClaims::ends`] when the current request id was first sent.
    ends_at_first_send: u64,
    phase: Phase,
    /// The ttl that the cluster applies. Before the first response, this is the requested ttl.
    ttl: LeaseTtl,
    validity: Option<Validity>,
    /// How long before expiry the holder gets a stop notice. Zero after the notice.
    notice: Duration,
    renewals: Renewals,
    /// The send time of a request that has found the claim in the queue. The grant is later.
    queued_at: Option<Reading>,
    /// When a grant first arrived with less than half of its ttl left.
    aged_grant_at: Option<Reading>,
    /// When the current request id was first sent.
    first_sent: Option<Duration>,
    /// Number of Acquires with the current request id that may still be applied.
    unsettled: u32,
    /// Whether the cluster has accepted an Acquire with the current request id.
    was_accepted: bool,
    /// Why the last Acquire has failed, if that can last: a member is too old for the request, or
    /// the client's token has lapsed.
    lasting_fault: Option<Box<Fault>>,
    /// Whether the wait for a grace period has been logged.
    logged_grace_period: bool,
    /// The attempt in flight. Nothing else is sent until it is answered or times out.
    in_flight: Option<u64>,
    /// Whether the node may delay the latest attempt.
    may_be_delayed: bool,
    /// Whether to renew again immediately. Set if an event or a new stream may have made the
    /// pending response stale.
    must_renew_again: bool,
    send_at: Duration,
    /// Earliest time of the next message, which limits the message rate.
    not_before: Duration,
    backoff: Backoff,
}

/// How long the client keeps renewing a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Renewals {
    Unlimited,
    Until(Moment),
    Stopped,
}

#[derive(Debug)]
pub(super) enum Phase {
    /// The Acquire is not answered yet.
    Acquiring,
    /// The cluster has the claim: it waits, or it is granted but must be renewed before it counts
    /// as held.
    Accepted,
    Held {
        token: FencingToken,
    },
    Ending(Ending),
    Over,
}

/// What the application says about its work when it ends a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkReport {
    /// Whether all work has stopped, so that neither the lock-delay nor `hold_at_least` applies.
    pub work_stopped: bool,
    /// Whether the work was given up. The cluster's history then says "abandoned".
    pub is_abandoned: bool,
}

impl WorkReport {
    /// The report for a lease that the application never received.
    pub const UNUSED: Self = Self { work_stopped: true, is_abandoned: false };
}

/// A Release or Cancel in flight.
#[derive(Debug)]
pub(super) struct Ending {
    /// The token of the lease to release. `None`: cancel the claim by its request id.
    token: Option<FencingToken>,
    /// What to do after a definite response.
    then: AfterEnd,
    /// When the application has ended the claim, or has got its result.
    since: Duration,
    /// Number of attempts that may have ended the claim.
    unsettled: u32,
}

#[derive(Debug)]
pub(super) enum AfterEnd {
    /// Remove the claim: its result has been reported.
    Forget,
    /// Like `Forget`, but `flush` does not wait, because the client has no valid credential.
    ForgetDenied,
    /// Like `Forget`, but nothing waits, because the claim has expired if the cluster has a leader.
    ForgetOverdue,
    /// Report whether the release has ended the lease.
    Report,
    /// A retried release found no lease. Send a renewal, whose refusal contains the end reason, and
    /// then report.
    ReportCause,
    /// Report this refusal, which was held back until no attempt can be granted any more.
    Refuse(Error),
    /// Acquire again with a new request id.
    Reacquire,
}

impl Ending {
    /// Whether one of our unanswered attempts could explain the end reason `why`. The cluster also
    /// reports "expired" for a claim that it has forgotten.
    fn may_have_caused(&self, why: EndReason) -> bool {
        let own = if self.token.is_some() { EndReason::Released } else { EndReason::Cancelled };
        self.unsettled > 0 && (why == own || why == EndReason::Expired)
    }

    fn command(&self, acquire: &Acquire, work_stopped: bool, is_abandoned: bool) -> Command {
        match self.token {
            Some(token) => Command::Release {
                resource: acquire.resource.clone(),
                token,
                work_stopped,
                is_abandoned,
            },
            None => Command::Cancel { request: acquire.request, work_stopped, is_abandoned },
        }
    }
}

impl Claim {
    /// Creates a claim whose Acquire is due immediately.
    pub(crate) fn new(acquire: Acquire, notice: Duration, at: Duration) -> Self {
        Self {
            asked_at: at,
            has_reported: false,
            has_reported_over: false,
            may_work: false,
            is_unfinished: false,
            is_given_back: false,
            is_token_refused: false,
            ends_at_first_send: 0,
            phase: Phase::Acquiring,
            ttl: acquire.ttl,
            acquire,
            validity: None,
            notice,
            renewals: Renewals::Unlimited,
            queued_at: None,
            aged_grant_at: None,
            first_sent: None,
            unsettled: 0,
            was_accepted: false,
            lasting_fault: None,
            logged_grace_period: false,
            in_flight: None,
            may_be_delayed: false,
            must_renew_again: false,
            send_at: at,
            not_before: at,
            backoff: Backoff::up_to(MAX_DELAY),
        }
    }

    pub(crate) const fn resource(&self) -> &ResourceName {
        &self.acquire.resource
    }

    /// The current request id.
    pub(crate) const fn request(&self) -> RequestId {
        self.acquire.request
    }

    /// The ttl that the cluster applies. Before the first response, this is the requested ttl.
    pub(crate) const fn ttl(&self) -> Duration {
        self.ttl.as_duration()
    }

    /// Whether the application waits for the result of the acquire.
    pub(crate) const fn is_pending(&self) -> bool {
        !self.has_reported
    }

    /// Whether the application has the lease.
    pub(crate) const fn is_held(&self) -> bool {
        matches!(self.phase, Phase::Held { .. })
    }

    /// Whether the application has the lease, and `attempt` is its latest renewal.
    pub(crate) fn awaits_renewal(&self, attempt: u64) -> bool {
        self.is_held() && self.in_flight == Some(attempt)
    }

    /// Whether the cluster has the claim, and the application still waits for it.
    pub(crate) const fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Accepted)
    }

    /// The claim's validity. `None` before the first response.
    pub(crate) const fn validity(&self) -> Option<&Validity> {
        self.validity.as_ref()
    }

    /// The message to send next. `None` when the claim is over.
    pub(crate) const fn to_send(&self) -> Option<MessageKind> {
        match self.phase {
            Phase::Acquiring => Some(MessageKind::Acquire),
            Phase::Accepted | Phase::Held { .. } => Some(MessageKind::Renew),
            Phase::Ending(Ending { then: AfterEnd::ReportCause, .. }) => Some(MessageKind::Renew),
            Phase::Ending(_) => Some(MessageKind::End),
            Phase::Over => None,
        }
    }

    /// When to send the next message. `None` while an attempt is unanswered.
    pub(crate) fn send_at(&self) -> Option<Duration> {
        match self.in_flight {
            None if self.is_held() && self.renewals == Renewals::Stopped => None,
            None => self.to_send().map(|_| self.send_at.max(self.not_before)),
            Some(_) => None,
        }
    }

    /// Marks the next message as sent, with attempt number `attempt`. Returns the message, or
    /// `None` for a renewal, because `Claims` combines the renewals of many claims into one
    /// message.
    pub(crate) fn begin_attempt(&mut self, attempt: u64, step: &Step<'_>) -> Option<Command> {
        self.in_flight = Some(attempt);
        self.may_be_delayed = false;
        self.must_renew_again = false;
        self.send_at = step.at;
        self.not_before = step.at + SEND_INTERVAL_MIN;
        match &mut self.phase {
            Phase::Acquiring => {
                if self.first_sent.is_none() {
                    (self.first_sent, self.ends_at_first_send) = (Some(step.at), step.own.ends);
                }
                self.unsettled = self.unsettled.saturating_add(1);
                Some(Command::Acquire(Acquire {
                    wait: self.wait_left(step.at),
                    ..self.acquire.clone()
                }))
            }
            Phase::Ending(Ending { then: AfterEnd::ReportCause, .. }) => None,
            Phase::Ending(ending) => {
                ending.unsettled = ending.unsettled.saturating_add(1);
                Some(ending.command(&self.acquire, !self.may_work, self.is_unfinished))
            }
            Phase::Accepted | Phase::Held { .. } | Phase::Over => None,
        }
    }

    /// Marks a renewal as sent, with the maximum commit delay of its message.
    pub(crate) fn begin_renewal(&mut self, attempt: u64, delay: Duration, step: &Step<'_>) {
        self.begin_attempt(attempt, step);
        self.may_be_delayed = !delay.is_zero();
    }

    /// How long the node may delay a renewal that is sent now. Zero for a retry, for a late renewal,
    /// and whenever the client needs the claim's current state.
    pub(crate) fn max_commit_delay(&self, at: Duration, now: &Reading) -> Duration {
        let is_routine = !self.must_renew_again
            && (self.is_held() || self.is_waiting() && !self.wait_is_over(at));
        let validity = self.validity.filter(|validity| is_routine && !validity.is_uncertain());
        let until_due = validity.map_or(Duration::ZERO, |it| it.renew_at().remaining(now));
        routine_commit_delay(self.ttl()).min(until_due)
    }

    /// Whether the next renewal may be sent a little early, together with others. False while the
    /// claim backs off after a failure.
    pub(crate) const fn may_renew_early(&self) -> bool {
        self.backoff.is_reset()
    }

    /// When [`Self::tick`] must be called next.
    pub(crate) fn tick_at(&self, step: &Step<'_>) -> Option<Duration> {
        let timeout_at = (!self.has_reported).then(|| self.times_out_at(step.settings));
        let own = match &self.phase {
            Phase::Acquiring => self.id_too_old_at(step.settings),
            Phase::Accepted => self.own_wait_warning_at(step),
            Phase::Held { .. } => self.validity.map(|validity| {
                let next = match validity.is_uncertain() {
                    true => validity.bound().remaining(&step.now).saturating_sub(self.notice),
                    false => validity.overdue_at().remaining(&step.now),
                };
                match self.renewals {
                    Renewals::Until(end) => step.at + next.min(end.remaining(&step.now)),
                    Renewals::Unlimited | Renewals::Stopped => step.at + next,
                }
            }),
            Phase::Ending(ending) => self.has_reported.then(|| self.end_is_late_at(ending, step)),
            Phase::Over => return None,
        };
        timeout_at.into_iter().chain(own).min()
    }

    /// Handles deadlines that have passed: reports a lease as lost when it is no longer valid, and
    /// gives up a request that took too long.
    pub(crate) fn tick(&mut self, step: &mut Step<'_>) {
        self.expire_if_due(step);
        self.mark_uncertain_if_overdue(step);
        self.report_notice(step);
        self.warn_about_own_wait(step);
        if !self.has_reported && step.at >= self.times_out_at(step.settings) {
            self.fail(self.timeout_fault(step).into(), step);
            self.give_up(step);
        }
        match &self.phase {
            Phase::Acquiring
                if self.id_too_old_at(step.settings).is_some_and(|at| step.at >= at) =>
            {
                self.cancel_then(AfterEnd::Reacquire, step);
            }
            Phase::Ending(ending)
                if self.has_reported && step.at >= self.end_is_late_at(ending, step) =>
            {
                self.on_late_end(step);
            }
            _ => {}
        }
    }

    /// Handles an attempt that timed out or whose stream broke. If `in_doubt` is true, the lease
    /// becomes uncertain.
    pub(crate) fn on_attempt_unanswered(
        &mut self,
        attempt: u64,
        in_doubt: bool,
        step: &mut Step<'_>,
    ) {
        if self.in_flight != Some(attempt) {
            return;
        }
        self.in_flight = None;
        if in_doubt {
            self.mark_uncertain(step);
        }
    }

    /// Renews the claim as soon as possible, because the node has pushed an event about it or a new
    /// stream was opened.
    pub(crate) fn renew_soon(&mut self, step: &Step<'_>) {
        let is_accepted = matches!(self.phase, Phase::Accepted | Phase::Held { .. });
        if is_accepted {
            self.send_at = self.send_at.min(step.at);
            // The claim does not wait for a delayed renewal. The next one ends that delay.
            self.in_flight.take_if(|_| self.may_be_delayed);
        }
        self.must_renew_again = is_accepted || self.in_flight.is_none();
    }

    /// Gives the lease to the application, unless it must be renewed first. `sent` is the send time
    /// of the answered attempt.
    fn hold(&mut self, token: FencingToken, slot: Option<u32>, sent: Reading, step: &mut Step<'_>) {
        let Some(validity) = self.validity else { return };
        let left = validity.bound().remaining(&step.now);
        let is_aged = left < self.ttl() / 2 && {
            // Renew a delayed grant only once: accept the response to any attempt that was sent
            // after the grant arrived.
            let aged_at = self.aged_grant_at.get_or_insert(step.now);
            aged_at.holder_elapsed_since(&sent) > Duration::ZERO
        };
        if is_aged || left.is_zero() {
            self.phase = Phase::Accepted;
            return;
        }
        self.phase = Phase::Held { token };
        // The failures of the Acquire must not delay the first renewal, which may be due already.
        self.backoff.reset();
        (self.has_reported, self.may_work, self.is_unfinished) = (true, true, true);
        step.own.granted_at = Some(step.at);
        self.forget_own_delay(step);
        let (ttl, request) = (self.ttl, self.acquire.request);
        step.events.push(ClaimEvent::Granted { token, slot, request, ttl, validity });
    }

    fn expire_if_due(&mut self, step: &mut Step<'_>) {
        if let (&Phase::Held { token }, Some(validity)) = (&self.phase, self.validity)
            && validity.bound().has_come(&step.now)
        {
            step.events.push(ClaimEvent::Lost(validity.expiry_reason()));
            self.release(token, AfterEnd::Forget, step);
        }
    }

    /// Stops renewing the lease at this moment, unless it stops earlier.
    pub(crate) fn renew_until(&mut self, end: Moment, step: &mut Step<'_>) {
        match self.renewals {
            Renewals::Until(other) if other.remaining(&step.now) < end.remaining(&step.now) => {}
            Renewals::Until(_) | Renewals::Unlimited => self.renewals = Renewals::Until(end),
            Renewals::Stopped => {}
        }
        self.report_notice(step);
    }

    /// Stops renewing a lease whose token a store has refused.
    pub(crate) fn on_token_refused(&mut self, step: &mut Step<'_>) {
        self.is_token_refused = true;
        self.renew_until(Moment::PAST, step);
    }

    /// Wakes the application if a stop notice is due. The guard also checks this on every read.
    fn report_notice(&mut self, step: &mut Step<'_>) {
        let Some(validity) = self.validity.filter(|_| self.is_held()) else { return };
        if matches!(self.renewals, Renewals::Until(end) if end.has_come(&step.now)) {
            self.renewals = Renewals::Stopped;
        } else if validity.bound().remaining(&step.now) > self.notice {
            return;
        }
        self.notice = Duration::ZERO;
        step.events.push(ClaimEvent::ValidityChanged(validity));
    }

    fn mark_uncertain_if_overdue(&mut self, step: &mut Step<'_>) {
        if self.validity.is_some_and(|validity| validity.overdue_at().has_come(&step.now)) {
            self.mark_uncertain(step);
        }
    }

    fn mark_uncertain(&mut self, step: &mut Step<'_>) {
        let Some(validity) = self.validity.as_mut().filter(|validity| !validity.is_uncertain())
        else {
            return;
        };
        validity.mark_uncertain();
        if matches!(self.phase, Phase::Held { .. }) {
            step.events.push(ClaimEvent::ValidityChanged(*validity));
        }
    }

    /// Schedules the next renewal: a third of the ttl after the last successful one, minus jitter
    /// and the commit delay. If that time has already passed, schedules it after a backoff.
    fn schedule_renewal(&mut self, step: &Step<'_>) {
        let Some(validity) = self.validity else { return };
        let due = validity.renew_at().remaining(&step.now);
        let pause = if due.is_zero() {
            self.backoff.pause(step.random)
        } else {
            self.backoff.reset();
            let most = u64::try_from((self.ttl() / 30).as_nanos()).unwrap_or(u64::MAX);
            // Derive the jitter from the random request id, which saves a system call.
            let jitter = u128::from_le_bytes(*self.acquire.request.as_bytes()) as u64 % most.max(1);
            due.saturating_sub(Duration::from_nanos(jitter) + routine_commit_delay(self.ttl()))
        };
        self.send_at = if self.must_renew_again { step.at } else { step.at + pause };
        let wait_over = self.asked_at + requested_wait(&self.acquire) + WAIT_OVER_MARGIN;
        if matches!(self.phase, Phase::Accepted) && step.at < wait_over {
            self.send_at = self.send_at.min(wait_over);
        }
    }

    /// Schedules a retry after an exponential backoff.
    fn schedule_retry(&mut self, retry_after: Option<Duration>, step: &Step<'_>) {
        let pause = self.backoff.pause(step.random).max(retry_after.unwrap_or_default());
        self.send_at = step.at + pause.min(MAX_DELAY).min(self.ttl() / 8);
    }

    fn reacquire(&mut self, step: &mut Step<'_>) {
        if self.wait_is_over(step.at) {
            self.stop_waiting();
        }
        self.acquire.request = RequestId::from_bytes(step.random.draw());
        self.phase = Phase::Acquiring;
        self.ttl = self.acquire.ttl;
        self.validity = None;
        (self.queued_at, self.aged_grant_at) = (None, None);
        self.first_sent = None;
        (self.unsettled, self.was_accepted) = (0, false);
        self.in_flight = None;
        self.schedule_retry(None, step);
    }

    /// Turns the next request id into a try-lock. The time limit stays.
    fn stop_waiting(&mut self) {
        self.asked_at += requested_wait(&self.acquire);
        self.acquire.wait = WaitLimit::NONE;
    }

    fn fail(&mut self, error: Error, step: &mut Step<'_>) {
        if !self.has_reported {
            self.has_reported = true;
            step.events.push(ClaimEvent::Failed(error));
        }
    }

    fn terminate(&mut self, outcome: Result<bool, Error>, step: &mut Step<'_>) {
        self.phase = Phase::Over;
        self.report_over(outcome, step);
    }

    fn report_over(&mut self, outcome: Result<bool, Error>, step: &mut Step<'_>) {
        if !std::mem::replace(&mut self.has_reported_over, true) {
            step.events.push(ClaimEvent::Over(outcome));
        }
    }

    /// The fault to report when the time limit has passed.
    fn timeout_fault(&self, step: &Step<'_>) -> Fault {
        match (self.first_sent, self.lasting_fault.as_deref()) {
            (Some(_), Some(fault)) if self.unsettled == 0 => fault.clone(),
            (Some(_), Some(fault)) => outcome_unknown(format!("no definite answer after: {fault}")),
            (Some(_), None) => outcome_unknown("no definite answer within the time limit"),
            (None, _) => {
                step.unreachable.cloned().unwrap_or(Fault::NoLeader { leader_address: None })
            }
        }
    }

    fn wait_is_over(&self, at: Duration) -> bool {
        at >= self.asked_at + requested_wait(&self.acquire)
    }

    /// The remaining wait: at least 1 ms, because 0 means "do not wait".
    fn wait_left(&self, at: Duration) -> WaitLimit {
        let gone = u64::try_from(at.saturating_sub(self.asked_at).as_millis()).unwrap_or(u64::MAX);
        match self.acquire.wait.as_ms() {
            0 => WaitLimit::NONE,
            wait => {
                WaitLimit::from_ms(wait.saturating_sub(gone).max(1)).unwrap_or(self.acquire.wait)
            }
        }
    }

    fn times_out_at(&self, settings: &Settings) -> Duration {
        self.asked_at + requested_wait(&self.acquire) + settings.request_timeout
    }

    fn id_too_old_at(&self, settings: &Settings) -> Option<Duration> {
        self.first_sent.map(|first| first + settings.request_id_retention / 2)
    }
}

fn requested_wait(acquire: &Acquire) -> Duration {
    Duration::from_millis(acquire.wait.as_ms())
}
