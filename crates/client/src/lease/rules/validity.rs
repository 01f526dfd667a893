//! Computes how long a lease is valid, from the response to an Acquire or a renewal.
//!
//! The result may be too short, but never too long. A response contains `valid_for`: the claim's
//! deadline minus the time at which the request was applied. Both are in lease time, the cluster's
//! own clock. A request is applied after it was sent. So with perfect clocks the claim lives for at
//! least `valid_for` from *just before the request was sent*.
//!
//! Real clocks need a margin. The rates of the leader's clock and of the client's clock may each be
//! wrong by rho = 0.1 %. In the worst case lease time runs at `1 + rho` and the client's clock at
//! `1 - rho`, which leaves `valid_for * (1 - rho) / (1 + rho)`. Lease time is rounded to 1 ms, both
//! at the deadline and when the request is applied, so the margin includes another 2 ms. (Gray and
//! Cheriton, SOSP 1989, also measure from the send time of the request.)
//!
//! This guarantees invariant C1: the client trusts a lease only while the cluster keeps it. It
//! requires that the clock is read before the request is sent, and that
//! [`Reading::holder_elapsed_since`] never counts too little time.
//!
//! A pushed grant counts from the send time of a request that found the claim still queued, because
//! the grant came after that request.
//!
//! This module has no IO or timers.

use std::time::Duration;

use leasehold_clock::Reading;
use leasehold_types::GrantProof;

use crate::error::LostReason;

/// Largest error of a clock's rate, in parts of [`RATE_DENOMINATOR`]: 0.1 %.
const RATE_ERROR: u128 = 1;
const RATE_DENOMINATOR: u128 = 1_000;
/// Rounding error of lease time: 1 ms at the deadline and 1 ms when the request is applied.
const GRANULARITY: Duration = Duration::from_millis(2);

/// A point in time, stored as a clock reading and a duration after it. All processes of this
/// machine can use it, until the next reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    from: Reading,
    after: Duration,
}

impl Moment {
    /// A moment that has come at any clock reading.
    pub(crate) const PAST: Self = {
        let zero = Duration::ZERO;
        Self::new(Reading { monotonic: zero, raw: zero, boot: zero }, zero)
    };

    /// Creates the moment `from + after`.
    pub const fn new(from: Reading, after: Duration) -> Self {
        Self { from, after }
    }

    /// The time left until this moment, counting suspended time. Zero if it has passed.
    pub fn remaining(&self, now: &Reading) -> Duration {
        self.after.saturating_sub(now.holder_elapsed_since(&self.from))
    }

    /// The time from `earlier` to this moment. It is exact only if all clocks run at the same rate.
    pub(crate) fn since(&self, earlier: &Reading) -> Duration {
        self.from.holder_elapsed_since(earlier).saturating_add(self.after)
    }

    /// Whether this moment has been reached.
    pub fn has_come(&self, now: &Reading) -> bool {
        self.remaining(now).is_zero()
    }
}

/// The moment until which a claim is valid. `sent` is the clock reading from just before the
/// request was sent, and `valid_for` comes from its response. Includes a margin of 0.2 % for clock
/// rates and 2 ms for rounding.
pub fn valid_until_from_response(sent: Reading, valid_for: Duration) -> Moment {
    let scaled =
        valid_for.as_nanos() * (RATE_DENOMINATOR - RATE_ERROR) / (RATE_DENOMINATOR + RATE_ERROR);
    let nanoseconds = u64::try_from(scaled).unwrap_or(u64::MAX);
    Moment::new(sent, Duration::from_nanos(nanoseconds).saturating_sub(GRANULARITY))
}

/// The state of a lease. Later versions add no states, so a `match` needs no wildcard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// The lease is valid, and the cluster answers renewals.
    Held {
        /// The time left if no further renewal succeeds.
        remaining: Duration,
    },
    /// The lease is still valid, but a renewal is overdue or unanswered. Finish current work and
    /// start nothing new.
    Uncertain {
        /// The time left if no further renewal succeeds.
        remaining: Duration,
    },
    /// The lease is still valid, but its holder has received a stop notice. Save the state of the
    /// work, and release the lease. Only `Lost` can follow.
    Stopping {
        /// The time left if no further renewal succeeds.
        remaining: Duration,
    },
    /// The lease is permanently lost. Stop all work under it.
    Lost {
        /// Why the lease is lost.
        reason: LostReason,
    },
}

impl LeaseState {
    /// Whether the holder may still act, because the lease is not lost.
    pub const fn may_act(&self) -> bool {
        !matches!(self, Self::Lost { .. })
    }

    /// Whether the holder has received a stop notice, or has lost the lease.
    pub const fn should_stop(&self) -> bool {
        matches!(self, Self::Stopping { .. } | Self::Lost { .. })
    }

    /// The time left if no further renewal succeeds.
    ///
    /// # Errors
    /// The [`LostReason`] if the state is [`Lost`](Self::Lost).
    pub const fn remaining(&self) -> Result<Duration, LostReason> {
        match *self {
            Self::Held { remaining }
            | Self::Uncertain { remaining }
            | Self::Stopping { remaining } => Ok(remaining),
            Self::Lost { reason } => Err(reason),
        }
    }

    /// Whether `self` and `other` are different enum variants.
    pub(crate) fn differs_in_kind(&self, other: &Self) -> bool {
        std::mem::discriminant(self) != std::mem::discriminant(other)
    }
}

/// Until when a claim is valid, when to renew it, and whether a renewal went unanswered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    bound: Moment,
    renew_at: Moment,
    overdue_at: Moment,
    doubted: bool,
    is_revoked: bool,
    proof: Option<GrantProof>,
}

impl Validity {
    /// Computes the validity from a response. `sent` is the clock reading from just before the
    /// request was sent.
    pub fn proven(sent: Reading, valid_for: Duration, ttl: Duration) -> Self {
        let bound = valid_until_from_response(sent, valid_for);
        // Renew when two thirds of the ttl are left. After a successful renewal, that is a third of
        // the ttl from now. It is sooner if the response contains an older deadline, which an
        // earlier request has set.
        let renew_after = bound.after.saturating_sub(ttl * 2 / 3);
        Self {
            bound,
            renew_at: Moment::new(sent, renew_after),
            overdue_at: Moment::new(sent, renew_after + ttl / 6),
            doubted: false,
            is_revoked: false,
            proof: None,
        }
    }

    /// Adds the proof of the grant that was in the response.
    #[must_use]
    pub fn with_proof(self, proof: Option<GrantProof>) -> Self {
        Self { proof, ..self }
    }

    /// The proof of the grant, for stores.
    pub const fn proof(&self) -> Option<GrantProof> {
        self.proof
    }

    /// Replaces this validity with `newer` if `newer` ends later. Returns whether it was replaced.
    /// The grant's proof is kept either way, because a response from before the grant has no proof
    /// but can have the later deadline.
    pub fn extend_to(&mut self, newer: Self, now: &Reading) -> bool {
        let better = newer.bound.remaining(now) > self.bound.remaining(now);
        let proof = self.proof.or(newer.proof);
        if better {
            // Responses can be reordered, so an older one must not undo a revocation.
            *self = Self { is_revoked: self.is_revoked, ..newer };
        }
        self.proof = self.proof.or(proof);
        better
    }

    /// Records that a renewal went unanswered. The next response that extends the validity clears
    /// this.
    pub fn mark_uncertain(&mut self) {
        self.doubted = true;
    }

    /// Records that an operator has revoked the lease. Returns whether that is news.
    pub fn mark_revoked(&mut self) -> bool {
        !std::mem::replace(&mut self.is_revoked, true)
    }

    /// Whether an operator has revoked the lease, so that no renewal can extend it.
    pub const fn is_revoked(&self) -> bool {
        self.is_revoked
    }

    /// Why the lease is lost when this validity runs out.
    pub const fn expiry_reason(&self) -> LostReason {
        if self.is_revoked { LostReason::Revoked } else { LostReason::ValidityExpired }
    }

    /// Whether a renewal went unanswered since the last successful one.
    pub const fn is_uncertain(&self) -> bool {
        self.doubted
    }

    /// The moment until which the claim is valid.
    pub const fn bound(&self) -> Moment {
        self.bound
    }

    /// When the request was sent whose response has proven this validity.
    pub(crate) const fn confirmed_at(&self) -> Reading {
        self.bound.from
    }

    /// When to send the next renewal.
    pub const fn renew_at(&self) -> Moment {
        self.renew_at
    }

    /// When the state becomes [`LeaseState::Uncertain`] if no renewal succeeds before.
    pub const fn overdue_at(&self) -> Moment {
        self.overdue_at
    }

    /// The state of a lease with this validity.
    pub fn state(&self, now: &Reading) -> LeaseState {
        let remaining = self.bound.remaining(now);
        if remaining.is_zero() {
            LeaseState::Lost { reason: self.expiry_reason() }
        } else if self.is_revoked {
            LeaseState::Stopping { remaining }
        } else if self.doubted || self.overdue_at.has_come(now) {
            LeaseState::Uncertain { remaining }
        } else {
            LeaseState::Held { remaining }
        }
    }
}
