//! Coverage points: events that a search must reach, or else its result is vacuous.

use std::fmt;

macro_rules! coverage_points {
    ($($name:ident = $text:literal,)*) => {
        /// An event that a search must see at least once.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum CoveragePoint {
            $(#[doc = $text] $name,)*
        }

        impl CoveragePoint {
            /// All events.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// A description of the event.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

coverage_points! {
    Granted = "a lease is granted immediately",
    Promoted = "a waiter is granted",
    Refused = "an acquire is refused",
    Expired = "a lease expires",
    WaiterExpired = "a waiter expires in the queue",
    WaitOver = "a wait times out",
    Renewed = "a renewal moves a deadline",
    RenewedLate = "a renewal saves a claim that was due",
    RenewedTooLate = "a renewal arrives after the lease ended",
    DuplicateAnswered = "a retried acquire returns the claim's current status",
    EndedAnswered = "a retried acquire finds that its claim has ended",
    CancelledUnknown = "a cancel overtakes its acquire",
    CancelledHeld = "a cancel ends a lease that its client never heard of",
    Released = "a lease is released",
    ReleasedTooLate = "a release comes after the lease ended",
    LeaderChanged = "a leader changes while a lease is held",
    EntryKept = "a new leader commits the old one's entry",
    EntryLost = "a leader change loses an entry",
    LateCommit = "an entry commits after its stamp",
    Frozen = "a leader is frozen",
    DeposedRefused = "a deposed leader's proposal is refused",
    ValidityExpired = "a lease expires on its holder's clock",
    LeaseOutlivesValidity = "a lease outlives its client-side validity",
    ClientCrashed = "a holder crashes",
    MessageLost = "a message is lost",
    Copied = "a message is delivered twice",
    PushProvesNothing = "a client first learns of its grant from a push",
    Written = "a fenced write is accepted",
    StaleWrite = "a stale write is refused",
    RepeatedWrite = "a duplicate write is acknowledged but not applied",
    StaleSequence = "a holder's own late duplicate is refused",
    StoreCrashed = "the store crashes with an unsynced write",
    MembersChanged = "a leader completes a membership change",
    JointInherited = "a new leader is elected during a membership change",
    JointCompleted = "a leader completes the change of an earlier leader",
    ChangeLost = "a leader change loses a membership change",
    UnknownElected = "a node votes for a member that it does not know yet",
    RemovedRefused = "a removed node loses an election",
    CopyRefused = "a node refuses an old copy of a disk",
    StaleCopyUndetected = "a node cannot detect a stale disk copy",
    DiskEmptied = "a disk is wiped",
    ReaderJoined = "a reader joins other readers",
    SecondSlot = "two slots are held concurrently",
    KindRefused = "mixing slots with other kinds is refused",
    LockDelayOpened = "the end of a lock-delay lets a waiting claim in",
}

/// A set of coverage points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CoverageSet(u64);

impl CoverageSet {
    pub(crate) fn insert(&mut self, what: CoveragePoint) {
        self.0 |= 1 << what as u32;
    }

    /// Whether the set contains the event.
    pub(crate) const fn has(self, what: CoveragePoint) -> bool {
        self.0 & 1 << what as u32 != 0
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = CoveragePoint> {
        CoveragePoint::ALL.iter().copied().filter(move |what| self.has(*what))
    }
}

impl fmt::Display for CoveragePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.description())
    }
}
