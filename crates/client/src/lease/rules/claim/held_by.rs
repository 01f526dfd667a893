//! Decides what it means that the resource is not free. Applications skip their work if it is
//! "held", so that error must never come from a leftover of their own client.

use std::time::Duration;

use leasehold_types::{LeaseKind, Refusal};

use crate::error::{Error, outcome_unknown};
use crate::lease::rules::claim::{Claim, Phase, Step};
use crate::lease::rules::own_claims::{OwnClaims, Presence};

impl Claim {
    /// What the claim means for the client's other claims. `None` when it is over.
    pub(crate) const fn presence(&self) -> Option<Presence> {
        match self.phase {
            Phase::Acquiring | Phase::Accepted => Some(Presence::Pending),
            Phase::Held { .. } if self.is_token_refused => Some(Presence::Lost),
            Phase::Held { .. } => Some(Presence::Valid),
            Phase::Ending(_) => Some(Presence::Ending),
            Phase::Over => None,
        }
    }

    /// Whether the refusal may come from a claim that this client was ending. Then the claim tries
    /// again.
    pub(super) fn may_be_behind_an_ending(&self, refusal: &Error, own: &OwnClaims) -> bool {
        let was_ending = own.has(Presence::Ending) || own.ends != self.ends_at_first_send;
        refusal.is_held() && was_ending && !own.has(Presence::Valid)
    }

    /// Turns the refusal into an outage, if it may come from a lost lease or an unused grant.
    pub(super) fn blame(&self, refusal: Error, step: &mut Step<'_>) -> Error {
        let is_in_delay = matches!(refusal, Error::Refused(Refusal::InLockDelay { .. }));
        let cause = if !refusal.is_held() || step.own.has(Presence::Valid) {
            return refusal;
        } else if step.own.has(Presence::Lost) {
            "is held by a lease that this client has lost; release that lease first"
        } else if is_in_delay && step.at < step.own.delayed_until {
            "is in a lock-delay, probably that of a grant which this client has lost or never \
             received; its work may not be done"
        } else {
            self.forget_own_delay(step);
            return refusal;
        };
        outcome_unknown(format!("{} {cause}", self.acquire.resource)).into()
    }

    /// Records that the claim may have ended with a lock-delay that the application did not cause.
    pub(super) fn remember_own_delay(&self, step: &mut Step<'_>) {
        let terms = &self.acquire.terms;
        let delay =
            Duration::from_millis(terms.lock_delay.as_ms().max(terms.hold_at_least.as_ms()));
        step.own.delayed_until = step.own.delayed_until.max(step.at + delay);
    }

    /// Call this if the resource has a later holder. The delay of one slot does not block the
    /// others, so it stays.
    pub(super) fn forget_own_delay(&self, step: &mut Step<'_>) {
        if self.acquire.terms.kind == LeaseKind::Exclusive {
            step.own.delayed_until = Duration::ZERO;
        }
    }

    /// When to warn that the claim waits for a lease of its own client.
    pub(super) fn own_wait_warning_at(&self, step: &Step<'_>) -> Option<Duration> {
        let is_slot = matches!(self.acquire.terms.kind, LeaseKind::Slot { .. });
        let is_behind_own = self.is_waiting() && !is_slot && step.own.has(Presence::Valid);
        let granted_at = step.own.granted_at.filter(|_| is_behind_own)?;
        Some(granted_at.max(self.asked_at) + step.settings.request_timeout)
    }

    pub(super) fn warn_about_own_wait(&self, step: &mut Step<'_>) {
        if self.own_wait_warning_at(step).is_some_and(|at| step.at >= at) {
            step.own.granted_at = None;
            tracing::warn!(
                resource = %self.acquire.resource,
                "an acquire has waited for {:?} behind a lease of the same client; leases are not \
                 reentrant, so it hangs if that lease's work has called it",
                step.settings.request_timeout
            );
        }
    }
}
