//! Ends a claim: retries a Release or Cancel until there is a definite response. The retries outlast
//! the ttl, because lease time stands still while the cluster has no leader.

use std::time::Duration;

use leasehold_types::{FencingToken, LeaseKind, Refusal};

use crate::error::{Error, LostReason};
use crate::lease::rules::claim::{AfterEnd, Claim, ClaimEvent, Ending, Phase, Step, WorkReport};

/// How long a Release or Cancel is retried.
const RETRY_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);

impl Claim {
    /// Ends the claim, with the application's report about its work.
    pub(crate) fn finish(&mut self, report: WorkReport, step: &mut Step<'_>) {
        if matches!(self.phase, Phase::Held { .. }) {
            self.may_work = !report.work_stopped;
            self.is_given_back = !self.is_token_refused;
        }
        self.is_unfinished &= report.is_abandoned;
        self.give_up(step);
    }

    /// Releases or cancels the claim, because the application no longer needs it.
    pub(crate) fn give_up(&mut self, step: &mut Step<'_>) {
        self.has_reported = true;
        match &mut self.phase {
            Phase::Acquiring if self.first_sent.is_none() => self.terminate(Ok(false), step),
            Phase::Acquiring | Phase::Accepted => self.cancel_then(AfterEnd::Forget, step),
            Phase::Held { token } => {
                let token = *token;
                step.events.push(ClaimEvent::Lost(LostReason::Released));
                self.release(token, AfterEnd::Report, step);
            }
            // The application may still wait for the result of its release.
            Phase::Ending(Ending { then: AfterEnd::Report | AfterEnd::ReportCause, .. }) => {}
            Phase::Ending(Ending {
                then: AfterEnd::ForgetDenied | AfterEnd::ForgetOverdue,
                ..
            }) => {}
            Phase::Ending(ending) => {
                ending.then = AfterEnd::Forget;
                ending.since = step.at;
            }
            Phase::Over => {}
        }
    }

    /// Forgets the claim without ending it, because another process takes over the lease.
    pub(crate) fn detach(&mut self, step: &mut Step<'_>) {
        self.has_reported = true;
        self.terminate(Ok(false), step);
    }

    pub(super) fn release(&mut self, token: FencingToken, then: AfterEnd, step: &Step<'_>) {
        // Shared leases have a common token, so the token does not identify this one.
        let token = (self.acquire.terms.kind != LeaseKind::Shared).then_some(token);
        self.end(token, then, step);
    }

    pub(super) fn cancel_then(&mut self, then: AfterEnd, step: &Step<'_>) {
        self.end(None, then, step);
    }

    /// Handles a refusal of the Acquire. If another attempt can still be granted, cancels the
    /// request id first and reports the refusal afterwards.
    pub(super) fn refuse(&mut self, refusal: impl Into<Error>, step: &mut Step<'_>) {
        let refusal = refusal.into();
        if matches!(refusal, Error::Refused(Refusal::WaitOver)) {
            self.stop_waiting();
        } else if !self.may_be_behind_an_ending(&refusal, step.own) {
            let error = self.blame(refusal, step);
            if self.unsettled > 0 {
                return self.cancel_then(AfterEnd::Refuse(error), step);
            }
            self.fail(error, step);
            return self.terminate(Ok(false), step);
        }
        match self.unsettled {
            0 => self.reacquire(step),
            _ => self.cancel_then(AfterEnd::Reacquire, step),
        }
    }

    /// Fails the claim with this error if no Acquire has been sent yet.
    pub(crate) fn refuse_unsent(&mut self, refusal: &Error, step: &mut Step<'_>) {
        if matches!(self.phase, Phase::Acquiring) && self.first_sent.is_none() {
            self.refuse(refusal.clone(), step);
        }
    }

    /// Fails the acquire, because the client has no valid credential.
    pub(crate) fn deny(&mut self, error: &Error, step: &mut Step<'_>) {
        self.fail(error.clone(), step);
        self.give_up(step);
        if let Phase::Ending(ending) = &mut self.phase {
            ending.then = AfterEnd::ForgetDenied;
        }
    }

    /// Handles the confirmed end of the claim. `ended_now` is true if our Release or Cancel may
    /// have ended it.
    pub(super) fn on_end_confirmed(&mut self, ended_now: bool, step: &mut Step<'_>) {
        let Phase::Ending(Ending { then, .. }) = std::mem::replace(&mut self.phase, Phase::Over)
        else {
            return self.terminate(Ok(ended_now), step);
        };
        // A refusal shows that the request id had no grant.
        let is_refused = matches!(then, AfterEnd::Refuse(_));
        let may_have_had_grant = self.was_accepted || self.unsettled > 0 && !is_refused;
        if may_have_had_grant && (!ended_now || self.may_work && !self.is_given_back) {
            self.remember_own_delay(step);
        }
        match then {
            AfterEnd::Forget
            | AfterEnd::ForgetOverdue
            | AfterEnd::ForgetDenied
            | AfterEnd::Report
            | AfterEnd::ReportCause => self.terminate(Ok(ended_now), step),
            AfterEnd::Refuse(refusal) => {
                self.fail(refusal, step);
                self.terminate(Ok(ended_now), step);
            }
            AfterEnd::Reacquire => self.reacquire(step),
        }
    }

    /// Ends the lease by its request id, because the cluster refused the token. That happens if
    /// this client has changed its principal since the grant, for example with a new certificate,
    /// or if its token from an issuer has expired.
    pub(super) fn end_by_request_id(&mut self, step: &Step<'_>) {
        if let Phase::Ending(ending) = &mut self.phase {
            ending.token = None;
            self.send_at = step.at;
        }
    }

    fn end(&mut self, token: Option<FencingToken>, then: AfterEnd, step: &Step<'_>) {
        self.phase = Phase::Ending(Ending { token, then, since: step.at, unsettled: 0 });
        self.in_flight = None;
        self.send_at = step.at;
        self.not_before = step.at;
        self.backoff.reset();
    }

    /// When to call [`Self::on_late_end`].
    pub(super) fn end_is_late_at(&self, ending: &Ending, step: &Step<'_>) -> Duration {
        let timeout = step.settings.request_timeout;
        ending.since
            + match ending.then {
                AfterEnd::Report | AfterEnd::ReportCause => timeout,
                AfterEnd::ForgetOverdue => RETRY_TIME_MAX,
                _ => self.ttl().max(self.acquire.ttl.as_duration()) + timeout,
            }
    }

    /// Handles an end that is not confirmed in time. First the release stops waiting for it, then
    /// `flush` does, and finally the claim stops retrying.
    pub(super) fn on_late_end(&mut self, step: &mut Step<'_>) {
        let unconfirmed = Err(self.timeout_fault(step).into());
        let may_exist = self.was_accepted || self.unsettled > 0;
        let Phase::Ending(ending) = &mut self.phase else { return };
        ending.then = match ending.then {
            AfterEnd::Report => AfterEnd::Forget,
            AfterEnd::Forget | AfterEnd::ForgetDenied if may_exist => AfterEnd::ForgetOverdue,
            _ => return self.terminate(unconfirmed, step),
        };
        self.report_over(unconfirmed, step);
    }

    pub(crate) const fn delays_flush(&self) -> bool {
        use AfterEnd::{ForgetDenied, ForgetOverdue};
        matches!(&self.phase, Phase::Ending(it) if !matches!(it.then, ForgetDenied | ForgetOverdue))
    }

    /// Whether the claim is only retrying an end for which nothing waits.
    pub(crate) const fn is_overdue(&self) -> bool {
        matches!(self.phase, Phase::Ending(Ending { then: AfterEnd::ForgetOverdue, .. }))
    }

    pub(crate) const fn is_ending(&self) -> bool {
        matches!(self.phase, Phase::Ending(_))
    }
}
