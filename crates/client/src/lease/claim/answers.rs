//! How a claim handles the answers to its messages.

use std::time::Duration;

use leasehold_api::Problem;
use leasehold_clock::Reading;
use leasehold_types::{ClaimAnswer, EndReason, Fault, Refusal, Standing};

use crate::error::{Error, LostReason};
use crate::lease::claim::{Claim, ClaimEvent, Phase, Step, Then};
use crate::lease::message::PushedGrant;
use crate::lease::validity::Validity;

impl Claim {
    /// Handles the answer to the Acquire that was sent at `sent`.
    pub(crate) fn acquired(
        &mut self,
        attempt: u64,
        sent: Reading,
        answer: &ClaimAnswer,
        step: &mut Step<'_>,
    ) {
        self.arrived(attempt);
        self.met_old_member = false;
        self.unsettled = self.unsettled.saturating_sub(1);
        self.stands(sent, answer, step);
    }

    /// Handles an Acquire that was refused or failed.
    pub(crate) fn not_acquired(
        &mut self,
        attempt: u64,
        problem: &Problem,
        retry_after: Option<Duration>,
        step: &mut Step<'_>,
    ) {
        let awaited = self.arrived(attempt);
        let is_too_old = matches!(problem, Problem::Fault(Fault::OldMember));
        if is_too_old && !self.met_old_member && !self.acquire.wait.is_none() {
            self.log_wait(problem);
        }
        self.met_old_member = is_too_old;
        if problem.surely_not_applied() {
            self.unsettled = self.unsettled.saturating_sub(1);
        }
        match problem {
            // The claim with this request id has ended, which is final in every phase.
            Problem::Refusal(Refusal::Ended { why }) => self.id_ended(*why, step),
            // The refusal is outdated: a repeated Acquire was granted or queued, or the claim is
            // already ending.
            Problem::Refusal(_) if !matches!(self.phase, Phase::Asking) => {}
            // A new cluster grants nothing at first. The application waits for that, too.
            Problem::Refusal(Refusal::GracePeriod { .. })
                if !self.acquire.wait.is_none() && !self.wait_is_over(step.at) =>
            {
                if !std::mem::replace(&mut self.met_grace_period, true) {
                    self.log_wait(problem);
                }
                if awaited {
                    self.plan_retry(retry_after, step);
                }
            }
            Problem::Refusal(refusal) => self.refuse(refusal.clone(), step),
            Problem::BadField(bad) if matches!(self.phase, Phase::Asking) => {
                self.fail(Error::BadField(bad.clone()), step);
                self.over(Ok(false), step);
            }
            Problem::Access(refusal) if matches!(self.phase, Phase::Asking) => {
                self.refuse(refusal.clone(), step);
            }
            Problem::BadField(_)
            | Problem::Access(_)
            | Problem::Store(_)
            | Problem::Watch(_)
            | Problem::Members(_)
            | Problem::Fault(_) => {
                if awaited {
                    self.plan_retry(retry_after, step);
                }
            }
        }
    }

    /// Handles the answer to the renewal that was sent at `sent`.
    pub(crate) fn renewed(
        &mut self,
        attempt: u64,
        sent: Reading,
        answer: &ClaimAnswer,
        step: &mut Step<'_>,
    ) {
        if self.arrived(attempt) && self.is_ending() {
            // A late copy of the Acquire has made a new claim, so the cause of the end is lost.
            return self.ended(true, step);
        }
        self.stands(sent, answer, step);
    }

    /// Handles a renewal that was refused or failed.
    pub(crate) fn not_renewed(
        &mut self,
        attempt: u64,
        problem: &Problem,
        retry_after: Option<Duration>,
        step: &mut Step<'_>,
    ) {
        let awaited = self.arrived(attempt);
        match problem {
            // The answer to the Release or Cancel says more than that of an earlier renewal.
            _ if self.is_ending() && !awaited => {}
            Problem::Refusal(Refusal::Ended { why }) => self.id_ended(*why, step),
            Problem::Refusal(Refusal::NotHolder { .. }) => self.not_known(step),
            _ if awaited => {
                self.doubt(step);
                self.plan_retry(retry_after, step);
            }
            // A late fault says nothing about the attempts that have followed.
            _ => {}
        }
    }

    /// Handles a pushed event. A grant never moves a deadline, so the validity that the waiting
    /// claim has proven holds for its lease.
    pub(crate) fn pushed(&mut self, grant: Option<PushedGrant>, step: &mut Step<'_>) {
        let (Some(grant), Some(validity), Phase::Accepted) = (grant, self.validity, &self.phase)
        else {
            return self.ask_soon(step);
        };
        let is_fresh = !validity.is_doubted() && !validity.renew_at().has_come(&step.now);
        if !is_fresh || validity.bound().remaining(&step.now) < grant.ttl.as_duration() / 2 {
            return self.ask_soon(step);
        }
        self.validity = Some(validity.with_proof(grant.proof));
        let has_short_deadline = std::mem::replace(&mut self.ttl, grant.ttl) != grant.ttl;
        self.hold(grant.token, grant.slot, step.now, step);
        if has_short_deadline {
            self.ask_soon(step);
        }
    }

    /// Handles the answer to a Release or Cancel.
    pub(crate) fn end_answered(
        &mut self,
        attempt: u64,
        answer: Result<bool, &Problem>,
        retry_after: Option<Duration>,
        step: &mut Step<'_>,
    ) {
        let awaited = self.arrived(attempt);
        let Phase::Ending(ending) = &mut self.phase else { return };
        if answer.err().is_none_or(Problem::surely_not_applied) {
            ending.unsettled = ending.unsettled.saturating_sub(1);
        }
        let is_reported = matches!(ending.then, Then::Report | Then::ReportCause);
        match answer {
            // An unanswered attempt may have ended the lease, and that would be no loss.
            Ok(false) if is_reported && ending.unsettled > 0 => {
                (ending.then, self.in_flight) = (Then::ReportCause, None);
            }
            Ok(ended_now) => self.ended(ended_now, step),
            Err(Problem::Refusal(Refusal::NotOwner { .. })) => self.end_by_request_id(step),
            // The token was never issued, belongs to another resource, or its lease has ended:
            // there is nothing left to end.
            Err(Problem::Refusal(_) | Problem::BadField(_)) => self.ended(false, step),
            Err(
                Problem::Store(_)
                | Problem::Watch(_)
                | Problem::Members(_)
                | Problem::Access(_)
                | Problem::Fault(_),
            ) => {
                if awaited {
                    self.plan_retry(retry_after, step);
                }
            }
        }
    }

    fn arrived(&mut self, attempt: u64) -> bool {
        let awaited = self.in_flight == Some(attempt);
        if awaited {
            self.in_flight = None;
        }
        awaited
    }

    fn log_wait(&self, problem: &Problem) {
        tracing::error!(resource = %self.acquire.resource, "a claim waits, because {problem}");
    }

    fn stands(&mut self, sent: Reading, answer: &ClaimAnswer, step: &mut Step<'_>) {
        if answer.request != self.acquire.request {
            return;
        }
        // If the validity has run out, the lease is lost although this answer would extend it,
        // because the application may have seen the loss.
        self.lose_past_bound(step);
        if matches!(self.phase, Phase::Ending(_) | Phase::Over) {
            return;
        }
        self.prove(sent, answer, step);
        match (&self.phase, answer.standing) {
            (Phase::Asking, Standing::Waiting { .. }) => self.phase = Phase::Accepted,
            // The claim was granted from the queue and still has the short deadline of a waiting
            // claim. It must be renewed before it counts as held.
            (Phase::Asking | Phase::Accepted, Standing::Held { .. })
                if answer.valid_for_ms < answer.ttl.as_ms() / 2 =>
            {
                self.phase = Phase::Accepted;
            }
            (Phase::Asking | Phase::Accepted, Standing::Held { token }) => {
                self.hold(token, answer.slot, sent, step);
            }
            (Phase::Held { token }, Standing::Held { token: other }) if *token != other => {
                self.not_known(step);
            }
            // The claim still waits, or this answer is from before the grant.
            _ => {}
        }
        self.plan_renewal(step);
    }

    fn prove(&mut self, sent: Reading, answer: &ClaimAnswer, step: &mut Step<'_>) {
        self.ttl = answer.ttl;
        let valid_for = Duration::from_millis(answer.valid_for_ms);
        let fresh = Validity::proven(sent, valid_for, self.ttl.as_duration());
        let fresh = fresh.with_proof(answer.proof);
        let improved = match &mut self.validity {
            Some(known) => known.improve(fresh, &step.now),
            none => {
                *none = Some(fresh);
                true
            }
        };
        if let (Phase::Held { .. }, true, Some(validity)) = (&self.phase, improved, self.validity) {
            step.events.push(ClaimEvent::Proven(validity));
        }
    }

    /// Handles the end of the claim with the current request id. No attempt with this id can be
    /// granted any more.
    fn id_ended(&mut self, why: EndReason, step: &mut Step<'_>) {
        self.unsettled = 0;
        match (&self.phase, why) {
            (Phase::Ending(ending), _) => self.ended(ending.may_have_caused(why), step),
            (Phase::Over, _) => {}
            (Phase::Held { .. }, _) => self.lost(LostReason::Ended(why), step),
            // The claim expired before the client could renew it. The application still waits, so
            // acquire again.
            (Phase::Asking | Phase::Accepted, EndReason::Expired) => self.ask_again(step),
            // An operator has ended the grant before it arrived.
            (Phase::Asking | Phase::Accepted, EndReason::Released | EndReason::Forced)
                if !self.acquire.wait.is_none() =>
            {
                self.ask_again(step);
            }
            (Phase::Asking | Phase::Accepted, EndReason::WaitOver) => {
                self.refuse(Refusal::WaitOver, step);
            }
            (Phase::Asking | Phase::Accepted, _) => {
                self.refuse(Refusal::Ended { why }, step);
            }
        }
    }

    fn not_known(&mut self, step: &mut Step<'_>) {
        match &self.phase {
            Phase::Held { .. } => self.lost(LostReason::NotHolder, step),
            Phase::Accepted => self.ask_again(step),
            Phase::Asking | Phase::Ending(_) | Phase::Over => {}
        }
    }

    fn lost(&mut self, reason: LostReason, step: &mut Step<'_>) {
        step.events.push(ClaimEvent::Lost(reason));
        self.over(Ok(false), step);
    }
}
