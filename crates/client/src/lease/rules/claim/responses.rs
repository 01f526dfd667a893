//! How a claim handles the responses to its messages.

use std::time::Duration;

use leasehold_api::Problem;
use leasehold_clock::Reading;
use leasehold_types::{ClaimAnswer, ClaimState, EndReason, Fault, Refusal};

use crate::error::{Error, LostReason};
use crate::lease::rules::claim::{AfterEnd, Claim, ClaimEvent, Phase, Renewals, Step};
use crate::lease::rules::message::PushedGrant;
use crate::lease::rules::validity::Validity;

impl Claim {
    /// Handles the response to the Acquire that was sent at `sent`.
    pub(crate) fn on_acquired(
        &mut self,
        attempt: u64,
        sent: Reading,
        answer: &ClaimAnswer,
        step: &mut Step<'_>,
    ) {
        self.clear_in_flight(attempt);
        self.lasting_fault = None;
        self.was_accepted = true;
        self.unsettled = self.unsettled.saturating_sub(1);
        self.on_claim_state(sent, answer, step);
    }

    /// Handles an Acquire that was refused or failed.
    pub(crate) fn on_acquire_failed(
        &mut self,
        attempt: u64,
        problem: &Problem,
        retry_after: Option<Duration>,
        step: &mut Step<'_>,
    ) {
        let awaited = self.clear_in_flight(attempt);
        let lasting = match problem {
            Problem::Fault(it) if it.is_lapse() || *it == Fault::OutdatedMember => Some(it.clone()),
            _ => None,
        };
        if lasting.is_some() && self.lasting_fault.is_none() && !self.acquire.wait.is_none() {
            self.log_wait(problem);
        }
        self.lasting_fault = lasting.map(Box::new);
        if problem.surely_not_applied() {
            self.unsettled = self.unsettled.saturating_sub(1);
        }
        match problem {
            // The claim with this request id has ended, which is final in every phase.
            Problem::Refusal(Refusal::Ended { why }) => self.on_claim_ended(*why, step),
            Problem::Refusal(it) if problem.reason() == "ENDED" => self.on_unknown_end(it, step),
            // The refusal is outdated: a repeated Acquire was granted or queued, or the claim is
            // already ending.
            Problem::Refusal(_) if !matches!(self.phase, Phase::Acquiring) => {}
            // A new cluster does not grant leases during its grace period, so keep waiting.
            Problem::Refusal(Refusal::GracePeriod { .. })
                if !self.acquire.wait.is_none() && !self.wait_is_over(step.at) =>
            {
                if !std::mem::replace(&mut self.logged_grace_period, true) {
                    self.log_wait(problem);
                }
                if awaited {
                    self.schedule_retry(retry_after, step);
                }
            }
            Problem::Refusal(refusal) => self.refuse(refusal.clone(), step),
            Problem::BadField(bad) if matches!(self.phase, Phase::Acquiring) => {
                self.fail(Error::BadField(bad.clone()), step);
                self.terminate(Ok(false), step);
            }
            Problem::Access(refusal) if matches!(self.phase, Phase::Acquiring) => {
                self.refuse(refusal.clone(), step);
            }
            Problem::BadField(_)
            | Problem::Access(_)
            | Problem::Store(_)
            | Problem::Watch(_)
            | Problem::Members(_)
            | Problem::Fault(_) => {
                if awaited {
                    self.schedule_retry(retry_after, step);
                }
            }
        }
    }

    /// Handles the response to the renewal that was sent at `sent`.
    pub(crate) fn on_renewed(
        &mut self,
        attempt: u64,
        sent: Reading,
        answer: &ClaimAnswer,
        step: &mut Step<'_>,
    ) {
        if self.clear_in_flight(attempt) && self.is_ending() {
            // A delayed duplicate of the Acquire created a new claim, so the original end reason is
            // unknown.
            return self.on_end_confirmed(true, step);
        }
        self.on_claim_state(sent, answer, step);
    }

    /// Handles a renewal that was refused or failed.
    pub(crate) fn on_renew_failed(
        &mut self,
        attempt: u64,
        problem: &Problem,
        retry_after: Option<Duration>,
        step: &mut Step<'_>,
    ) {
        let awaited = self.clear_in_flight(attempt);
        match problem {
            // Ignore responses to earlier renewals. Only the Release or Cancel response matters
            // now.
            _ if self.is_ending() && !awaited => {}
            Problem::Refusal(Refusal::Ended { why }) => self.on_claim_ended(*why, step),
            Problem::Refusal(Refusal::NotHolder { .. }) => self.on_unknown_claim(step),
            Problem::Refusal(it) if problem.reason() == "ENDED" => self.on_unknown_end(it, step),
            _ if awaited => {
                self.mark_uncertain(step);
                self.schedule_retry(retry_after, step);
            }
            // Ignore faults from superseded attempts.
            _ => {}
        }
    }

    /// Handles a pushed event. A grant never shortens the claim's deadline, so the lease inherits
    /// the validity of the waiting claim, unless the event proves a longer one.
    pub(crate) fn on_push(&mut self, grant: Option<PushedGrant>, step: &mut Step<'_>) {
        let (Some(grant), Some(mut validity), Phase::Accepted) =
            (grant, self.validity, &self.phase)
        else {
            return self.renew_soon(step);
        };
        let is_fresh = !validity.is_uncertain() && !validity.renew_at().has_come(&step.now);
        let ttl = grant.ttl.as_duration();
        let proven = self.queued_at.map(|sent| Validity::proven(sent, grant.valid_for, ttl));
        let is_extended = proven.is_some_and(|proven| validity.extend_to(proven, &step.now));
        if !is_fresh || validity.bound().remaining(&step.now) < ttl / 2 {
            return self.renew_soon(step);
        }
        self.validity = Some(validity.with_proof(grant.proof));
        let has_short_deadline = std::mem::replace(&mut self.ttl, grant.ttl) != grant.ttl;
        self.hold(grant.token, grant.slot, step.now, step);
        if is_extended {
            self.schedule_renewal(step);
        } else if has_short_deadline {
            self.renew_soon(step);
        }
    }

    /// Renews the claim to clear its mark. The event can overtake the response to the Acquire.
    pub(crate) fn on_marked_disconnected(&mut self, step: &Step<'_>) {
        self.renew_soon(step);
        self.must_renew_again = true;
    }

    /// Handles the response to a Release or Cancel.
    pub(crate) fn on_end_response(
        &mut self,
        attempt: u64,
        answer: Result<bool, &Problem>,
        retry_after: Option<Duration>,
        step: &mut Step<'_>,
    ) {
        let awaited = self.clear_in_flight(attempt);
        let Phase::Ending(ending) = &mut self.phase else { return };
        if answer.err().is_none_or(Problem::surely_not_applied) {
            ending.unsettled = ending.unsettled.saturating_sub(1);
        }
        let is_reported = matches!(ending.then, AfterEnd::Report | AfterEnd::ReportCause);
        match answer {
            // An earlier attempt may have released the lease, which must not be reported as a loss.
            Ok(false) if is_reported && ending.unsettled > 0 => {
                (ending.then, self.in_flight) = (AfterEnd::ReportCause, None);
            }
            Ok(ended_now) => self.on_end_confirmed(ended_now, step),
            Err(Problem::Refusal(Refusal::NotOwner { .. })) => self.end_by_request_id(step),
            Err(Problem::Fault(fault)) if fault.is_lapse() && ending.token.is_some() => {
                self.end_by_request_id(step);
            }
            // A refusal of a newer server does not prove that the claim has ended.
            Err(problem @ Problem::Refusal(Refusal::Unknown(_))) if problem.reason() != "ENDED" => {
                if self.has_reported {
                    self.terminate(Err(problem.clone().into()), step);
                } else if awaited {
                    self.schedule_retry(retry_after, step);
                }
            }
            // The token was never issued, belongs to another resource, or its lease has ended:
            // there is nothing left to end.
            Err(Problem::Refusal(_) | Problem::BadField(_)) => self.on_end_confirmed(false, step),
            Err(
                Problem::Store(_)
                | Problem::Watch(_)
                | Problem::Members(_)
                | Problem::Access(_)
                | Problem::Fault(_),
            ) => {
                if awaited {
                    self.schedule_retry(retry_after, step);
                }
            }
        }
    }

    fn clear_in_flight(&mut self, attempt: u64) -> bool {
        let awaited = self.in_flight == Some(attempt);
        if awaited {
            self.in_flight = None;
        }
        awaited
    }

    fn log_wait(&self, problem: &Problem) {
        tracing::error!(resource = %self.acquire.resource, "a claim is waiting because {problem}");
    }

    fn on_claim_state(&mut self, sent: Reading, answer: &ClaimAnswer, step: &mut Step<'_>) {
        if answer.request != self.acquire.request {
            return;
        }
        // A late response must not revive an expired lease, because the application may have seen
        // the loss.
        self.expire_if_due(step);
        if matches!(self.phase, Phase::Ending(_) | Phase::Over) {
            return;
        }
        self.update_validity(sent, answer, step);
        if matches!(answer.state, ClaimState::Waiting { .. }) {
            self.queued_at = Some(sent);
        }
        match (&self.phase, answer.state) {
            (Phase::Acquiring | Phase::Accepted, _) if answer.is_revoked => {
                return self.cancel_then(AfterEnd::Reacquire, step);
            }
            (Phase::Acquiring, ClaimState::Waiting { .. }) => self.phase = Phase::Accepted,
            // The claim was granted from the queue and still has the short deadline of a waiting
            // claim. It must be renewed before it counts as held.
            (Phase::Acquiring | Phase::Accepted, ClaimState::Held { .. })
                if answer.valid_for_ms < answer.ttl.as_ms() / 2 =>
            {
                self.phase = Phase::Accepted;
            }
            (Phase::Acquiring | Phase::Accepted, ClaimState::Held { token }) => {
                self.hold(token, answer.slot, sent, step);
            }
            (Phase::Held { token }, ClaimState::Held { token: other }) if *token != other => {
                self.on_unknown_claim(step);
            }
            // The claim still waits, or this response is from before the grant.
            _ => {}
        }
        self.schedule_renewal(step);
    }

    fn update_validity(&mut self, sent: Reading, answer: &ClaimAnswer, step: &mut Step<'_>) {
        self.ttl = answer.ttl;
        let valid_for = Duration::from_millis(answer.valid_for_ms);
        let fresh = Validity::proven(sent, valid_for, self.ttl.as_duration());
        let fresh = fresh.with_proof(answer.proof);
        let mut has_changed = match &mut self.validity {
            Some(known) => known.extend_to(fresh, &step.now),
            none => {
                *none = Some(fresh);
                true
            }
        };
        let (Phase::Held { .. }, Some(validity)) = (&self.phase, &mut self.validity) else {
            return;
        };
        if answer.is_revoked {
            self.renewals = Renewals::Stopped;
            has_changed |= validity.mark_revoked();
        }
        if has_changed {
            step.events.push(ClaimEvent::ValidityChanged(*validity));
        }
    }

    /// Handles the end of the claim with the current request id. No attempt with this id can be
    /// granted any more.
    fn on_claim_ended(&mut self, why: EndReason, step: &mut Step<'_>) {
        self.unsettled = 0;
        let is_own_end = match why {
            EndReason::Expired | EndReason::Forced => false,
            EndReason::Released => self.is_ending(),
            _ => true,
        };
        if !is_own_end {
            self.remember_own_delay(step);
        }
        match (&self.phase, why) {
            (Phase::Ending(ending), _) => self.on_end_confirmed(ending.may_have_caused(why), step),
            (Phase::Over, _) => {}
            (Phase::Held { .. }, _) => self.mark_lost(LostReason::Ended(why), step),
            // The claim expired before the client could renew it. The application still waits, so
            // acquire again.
            (Phase::Acquiring | Phase::Accepted, EndReason::Expired) => {
                if !self.wait_is_over(step.at) {
                    tracing::warn!(
                        resource = %self.acquire.resource,
                        "a waiting claim was not renewed in time, so it has lost its place in the \
                         queue"
                    );
                }
                self.reacquire(step);
            }
            // An operator ended the lease before the client learned of the grant.
            (Phase::Acquiring | Phase::Accepted, EndReason::Released | EndReason::Forced)
                if !self.acquire.wait.is_none() =>
            {
                self.reacquire(step);
            }
            (Phase::Acquiring | Phase::Accepted, EndReason::WaitOver) => {
                self.refuse(Refusal::WaitOver, step);
            }
            (Phase::Acquiring | Phase::Accepted, _) => {
                self.refuse(Refusal::Ended { why }, step);
            }
        }
    }

    /// Handles the end of a claim for a reason that a newer server has added.
    fn on_unknown_end(&mut self, refusal: &Refusal, step: &mut Step<'_>) {
        self.unsettled = 0;
        match self.phase {
            Phase::Held { .. } => self.mark_lost(LostReason::NotHolder, step),
            Phase::Acquiring | Phase::Accepted if self.acquire.wait.is_none() => {
                self.refuse(refusal.clone(), step);
            }
            Phase::Acquiring | Phase::Accepted => self.reacquire(step),
            Phase::Ending(_) => self.on_end_confirmed(false, step),
            Phase::Over => {}
        }
    }

    fn on_unknown_claim(&mut self, step: &mut Step<'_>) {
        match &self.phase {
            Phase::Held { .. } => self.mark_lost(LostReason::NotHolder, step),
            Phase::Accepted => self.reacquire(step),
            Phase::Acquiring | Phase::Ending(_) | Phase::Over => {}
        }
    }

    fn mark_lost(&mut self, reason: LostReason, step: &mut Step<'_>) {
        self.remember_own_delay(step);
        step.events.push(ClaimEvent::Lost(reason));
        self.terminate(Ok(false), step);
    }
}
