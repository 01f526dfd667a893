//! The options of a claim: its kind, its lock-delay and its note.

use alloc::format;
use core::fmt;
use core::num::NonZeroU32;

use crate::bad_field::BadField;
use crate::names::{Holder, Note, PrincipalName};
use crate::numbers::{FencingToken, HoldTime, LockDelay};

/// The kind of a lease, which determines how many clients may hold the resource at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LeaseKind {
    /// Only one holder.
    #[default]
    Exclusive,
    /// Any number of other shared holders, but no exclusive one, as in a read-write lock.
    Shared,
    /// A semaphore with a limited number of holders. Each holds its own slot: the lowest free
    /// number below the limit.
    Slot {
        /// The number of slots.
        of: SlotCount,
    },
}

impl LeaseKind {
    /// One word: `exclusive`, `shared` or `slot`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Exclusive => "exclusive",
            Self::Shared => "shared",
            Self::Slot { .. } => "slot",
        }
    }

    /// Whether this is a slot. Slots are fenced under their own names, so claims for slots and
    /// other claims exclude each other.
    pub const fn is_slot(self) -> bool {
        matches!(self, Self::Slot { .. })
    }
}

impl fmt::Display for LeaseKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive | Self::Shared => f.write_str(self.name()),
            Self::Slot { of } => write!(f, "slot of {of}"),
        }
    }
}

/// The number of slots of a resource: 1 to 1,000,000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotCount(NonZeroU32);

impl SlotCount {
    /// The largest number of slots.
    pub const MAX: u32 = 1_000_000;

    /// Checks the bounds.
    pub fn new(count: u64) -> Result<Self, BadField> {
        let number = u32::try_from(count).ok().filter(|number| *number <= Self::MAX);
        let number = number.and_then(NonZeroU32::new).map(Self);
        number.ok_or_else(|| BadField::new("slots", format!("{count}"), "1 to 1,000,000"))
    }

    /// The number.
    pub const fn get(self) -> u32 {
        self.0.get()
    }
}

impl fmt::Display for SlotCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The options of a claim. The default is an exclusive lease without lock-delay and note.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimOptions {
    /// The kind of lease: exclusive, shared or slot.
    pub kind: LeaseKind,
    /// How long the resource or slot stays blocked after the lease ends.
    pub lock_delay: LockDelay,
    /// How long the resource or slot stays blocked after the grant.
    pub hold_at_least: HoldTime,
    /// The initial note. The claim's owner can replace it.
    pub note: Note,
}

impl ClaimOptions {
    /// Whether these are the default options.
    pub fn is_default(&self) -> bool {
        self.kind == LeaseKind::Exclusive && self.lock_delay_ms(0) == 0 && self.note.is_empty()
    }

    /// The lock-delay of a lease that has lasted for `lasted_ms`. Pass 0 to get the upper bound.
    pub fn lock_delay_ms(&self, lasted_ms: u64) -> u64 {
        self.lock_delay.as_ms().max(self.hold_at_least.as_ms().saturating_sub(lasted_ms))
    }
}

/// A lease that has ended, and whose lock-delay still blocks its resource or slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInLockDelay {
    /// The token that the lease had.
    pub token: FencingToken,
    /// The former holder, whose work may still be running.
    pub holder: Holder,
    /// The owner of the ended lease.
    pub principal: PrincipalName,
    /// The slot of the ended lease, if any.
    pub slot: Option<u32>,
    /// Milliseconds of lease time until the lock-delay ends.
    pub ends_in_ms: u64,
}
