//! Fencing tokens, revisions, lease time, and durations in lease time.

use alloc::format;
use core::fmt;
use core::num::NonZeroU64;
use core::time::Duration;

use crate::bad_field::BadField;

/// The number of a grant. Every later grant in the cluster has a larger number, even if it is for
/// another resource. A number is never reused. The exception is a shared lease, which gets the
/// token of the shared leases that already hold its resource.
///
/// Only the lease state machine issues tokens. The idea is Chubby's sequencer (Burrows, OSDI 2006,
/// section 2.4); the name is Kleppmann's (2016).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(NonZeroU64);

impl FencingToken {
    /// Returns `None` for 0, which is not a valid token.
    pub const fn new(value: u64) -> Option<Self> {
        match NonZeroU64::new(value) {
            Some(value) => Some(Self(value)),
            None => None,
        }
    }

    /// Checks a token that arrived in a message.
    ///
    /// # Errors
    /// [`BadField`] if the value is 0.
    #[doc(hidden)]
    pub fn from_wire(value: u64) -> Result<Self, BadField> {
        Self::new(value)
            .ok_or_else(|| BadField::new("token", "0", "1 or more: the token of a lease"))
    }

    /// The number.
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A counter in the replicated state. It grows by one for each applied command, and for each grant
/// or end of a claim that the command causes. Events are ordered by revision, and a watch can start
/// after a given revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A point in lease time: the number of milliseconds during which a leader ran, counted since the
/// cluster was created.
///
/// It is a replicated counter, not a clock reading. See `docs/protocol.md`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseTime(pub u64);

impl LeaseTime {
    /// Milliseconds from `earlier` to `self`; 0 if `earlier` is in fact later.
    pub const fn since_ms(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// `self` plus `ms`, but at most `u64::MAX`.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

impl fmt::Display for LeaseTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.0)
    }
}

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// How long a claim lives without renewal: 1 ms to 24 h of lease time. The cluster's settings
/// narrow this range further, and each response carries the ttl in effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseTtl(u32);

impl LeaseTtl {
    /// Shortest ttl that a client can request.
    pub const MIN: Self = Self(1);
    /// Longest ttl that a client can request: 24 hours.
    pub const MAX: Self = Self(DAY_MS as u32);

    /// Longest ttl of a claim while it waits: 30 s. It is short so that the claims of dead clients
    /// soon leave the queue. Otherwise a client that has been dead for minutes could get the
    /// resource, and block it for hours.
    #[doc(hidden)]
    pub const WAITING_MAX: Self = Self(30_000);

    /// A waiting claim whose last renewal is older than this has missed one.
    #[doc(hidden)]
    pub const RENEWAL_AGE_MAX_MS: u64 = Self::WAITING_MAX.0 as u64 / 2;

    /// Checks the bounds.
    #[inline]
    pub fn from_ms(ms: u64) -> Result<Self, BadField> {
        match u32::try_from(ms) {
            Ok(value) if (Self::MIN.0..=Self::MAX.0).contains(&value) => Ok(Self(value)),
            _ => Err(BadField::new("ttl", format!("{ms} ms"), "1 ms to 24 h")),
        }
    }

    /// Converts a duration, rounded down to whole milliseconds.
    #[inline]
    pub fn from_duration(duration: Duration) -> Result<Self, BadField> {
        Self::from_ms(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    /// Milliseconds.
    pub const fn as_ms(self) -> u64 {
        self.0 as u64
    }

    /// As a duration.
    pub const fn as_duration(self) -> Duration {
        Duration::from_millis(self.0 as u64)
    }
}

impl fmt::Display for LeaseTtl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.0)
    }
}

/// Defines a type for a duration of 0 to 24 h in lease time.
macro_rules! up_to_a_day {
    ($(#[$about:meta])* $name:ident, $field:literal, $allowed:literal, none: $(#[$none:meta])*) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u32);

        impl $name {
            $(#[$none])*
            pub const NONE: Self = Self(0);
            /// The maximum: 24 hours.
            pub const MAX: Self = Self(DAY_MS as u32);

            /// Converts milliseconds, which must not exceed the maximum.
            #[inline]
            pub fn from_ms(ms: u64) -> Result<Self, BadField> {
                match u32::try_from(ms) {
                    Ok(value) if value <= Self::MAX.0 => Ok(Self(value)),
                    _ => Err(BadField::new($field, format!("{ms} ms"), $allowed)),
                }
            }

            /// Converts a duration, rounded up to whole milliseconds, so that a nonzero duration
            /// stays nonzero.
            #[inline]
            pub fn from_duration(duration: Duration) -> Result<Self, BadField> {
                let ms = duration.as_nanos().div_ceil(1_000_000);
                Self::from_ms(u64::try_from(ms).unwrap_or(u64::MAX))
            }

            /// Milliseconds.
            pub const fn as_ms(self) -> u64 {
                self.0 as u64
            }

            /// Whether this is [`Self::NONE`].
            pub const fn is_none(self) -> bool {
                self.0 == 0
            }
        }
    };
}

up_to_a_day! {
    /// How long a claim may wait in the queue: 0 (do not wait) to 24 h of lease time.
    WaitLimit, "wait", "0 (do not wait) to 24 h", none:
    /// Do not wait: fail immediately if the resource is taken.
}

up_to_a_day! {
    /// How long a resource or slot stays blocked after its lease ends: 0 to 24 h of lease time.
    /// There is no lock-delay if the holder releases the lease and says that its work has stopped.
    ///
    /// It protects data that cannot check tokens. The name is from Chubby (Burrows, OSDI 2006,
    /// section 2.4).
    LockDelay, "lock_delay", "0 (no lock-delay) to 24 h", none:
    /// The resource is free as soon as its lease has ended.
}

up_to_a_day! {
    /// How long a resource or slot stays blocked after its grant: 0 to 24 h of lease time. If the
    /// lease ends earlier, its lock-delay lasts for the rest of this time.
    HoldTime, "hold_at_least", "0 to 24 h", none:
    /// No minimum hold time.
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_must_be_between_one_millisecond_and_one_day() {
        assert_eq!(LeaseTtl::from_ms(1).map(LeaseTtl::as_ms), Ok(1));
        assert_eq!(LeaseTtl::from_ms(DAY_MS), Ok(LeaseTtl::MAX));
        for bad in [0, DAY_MS + 1, u64::from(u32::MAX), u64::from(u32::MAX) + 1_001, u64::MAX] {
            assert_eq!(LeaseTtl::from_ms(bad).expect_err("outside the bounds").field, "ttl");
        }
        assert!(LeaseTtl::from_duration(Duration::MAX).is_err());
    }

    #[test]
    fn a_wait_limit_below_one_millisecond_is_rounded_up() {
        let wait = WaitLimit::from_duration(Duration::from_nanos(1)).expect("within the bounds");
        assert_eq!(wait.as_ms(), 1);
        assert!(WaitLimit::from_duration(Duration::ZERO).expect("try").is_none());
        assert!(WaitLimit::from_duration(Duration::MAX).is_err());
    }

    #[test]
    fn zero_is_not_a_token() {
        assert_eq!(FencingToken::new(0), None);
        assert_eq!(FencingToken::from_wire(0).expect_err("no token").field, "token");
        assert_eq!(FencingToken::new(u64::MAX).map(FencingToken::get), Some(u64::MAX));
    }
}
