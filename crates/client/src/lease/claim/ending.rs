//! Ends a claim: retries a Release or Cancel until there is a definite response, or until the claim
//! must have expired.

use std::time::Duration;

use leasehold_types::{FencingToken, LeaseKind};

use crate::error::{Error, LostReason};
use crate::lease::claim::{AfterEnd, Claim, ClaimEvent, Ending, Phase, Step, WorkReport};

impl Claim {
    /// Ends the claim, with the application's report about its work.
    pub(crate) fn finish(&mut self, report: WorkReport, step: &mut Step<'_>) {
        if matches!(self.phase, Phase::Held { .. }) {
            self.may_work = !report.work_stopped;
        }
        self.is_unfinished &= report.is_abandoned;
        self.give_up(step);
    }

    /// Releases or cancels the claim, because the application no longer needs it.
    pub(crate) fn give_up(&mut self, step: &mut Step<'_>) {
        self.has_reported = true;
        let until = self.latest_expiry(step);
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
            Phase::Ending(Ending { then: AfterEnd::ForgetDenied, .. }) => {}
            Phase::Ending(ending) => {
                ending.then = AfterEnd::Forget;
                ending.until = until;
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
        let token = Some(token).filter(|_| self.acquire.terms.kind != LeaseKind::Shared);
        self.end(token, then, step);
    }

    pub(super) fn cancel_then(&mut self, then: AfterEnd, step: &Step<'_>) {
        self.end(None, then, step);
    }

    /// Handles a refusal of the Acquire. If another attempt can still be granted, cancels the
    /// request id first and reports the refusal afterwards.
    pub(super) fn refuse(&mut self, refusal: impl Into<Error>, step: &mut Step<'_>) {
        let refusal = refusal.into();
        if self.unsettled == 0 {
            self.fail(refusal, step);
            self.terminate(Ok(false), step);
        } else {
            self.cancel_then(AfterEnd::Refuse(refusal), step);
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
        match then {
            AfterEnd::Forget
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
    /// this client has changed its principal since the grant, for example with a new certificate.
    pub(super) fn end_by_request_id(&mut self, step: &Step<'_>) {
        if let Phase::Ending(ending) = &mut self.phase {
            ending.token = None;
            self.send_at = step.at;
        }
    }

    fn end(&mut self, token: Option<FencingToken>, then: AfterEnd, step: &Step<'_>) {
        let until = self.latest_expiry(step);
        self.phase = Phase::Ending(Ending { token, then, until, unsettled: 0 });
        self.in_flight = None;
        self.send_at = step.at;
        self.not_before = step.at;
        self.backoff.reset();
    }

    /// The claim's latest possible expiry: its ttl, plus the request timeout in case there is no
    /// leader for a while.
    fn latest_expiry(&self, step: &Step<'_>) -> Duration {
        let ttl = self.ttl().max(self.acquire.ttl.as_duration());
        step.at + ttl + step.settings.request_timeout
    }

    pub(crate) const fn delays_flush(&self) -> bool {
        matches!(&self.phase, Phase::Ending(it) if !matches!(it.then, AfterEnd::ForgetDenied))
    }

    pub(crate) const fn is_ending(&self) -> bool {
        matches!(self.phase, Phase::Ending(_))
    }
}
