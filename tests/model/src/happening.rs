//! Events that a search must see, because otherwise it proves nothing about them.

use std::fmt;

macro_rules! happenings {
    ($($name:ident = $text:literal,)*) => {
        /// An event that a search must see at least once.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Happening {
            $(#[doc = $text] $name,)*
        }

        impl Happening {
            /// All events.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The event in words.
            pub const fn words(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

happenings! {
    Granted = "a lease is granted at once",
    Promoted = "a waiter is granted",
    Refused = "an acquire is refused",
    Expired = "a lease expires",
    WaiterExpired = "a waiter dies in the queue",
    WaitOver = "a wait is over",
    Renewed = "a renewal moves a deadline",
    RenewedLate = "a renewal saves a claim that was due",
    RenewedTooLate = "a renewal is told that the lease is gone",
    DuplicateAnswered = "a repeated acquire is answered as the claim stands",
    EndedAnswered = "a repeated acquire is told that its claim has ended",
    CancelledUnknown = "a cancel overtakes its acquire",
    CancelledHeld = "a cancel ends a lease that its client never heard of",
    Released = "a lease is released",
    ReleasedTooLate = "a release comes after the lease ended",
    LeaderChanged = "a leader changes while a lease is held",
    EntryKept = "a new leader commits the old one's entry",
    EntryLost = "a change of leader loses an entry",
    LateCommit = "an entry commits after its stamp",
    Frozen = "a leader is frozen",
    DeposedRefused = "a deposed leader's proposal is refused",
    BoundPassed = "a holder stops believing by its own clock",
    GhostHolds = "a lease outlives what its client believes",
    ClientCrashed = "a holder crashes",
    MessageLost = "a message is lost",
    Copied = "a message is delivered twice",
    PushProvesNothing = "a push comes before any proof",
    Written = "a fenced write is accepted",
    StaleWrite = "a stale write is refused",
    RepeatedWrite = "a repeated write is answered and not applied",
    StaleSequence = "a holder's own late duplicate is refused",
    StoreCrashed = "the store crashes with a write in its memory",
    MembersChanged = "a leader completes a change of members",
    JointInherited = "a new leader begins within a change of members",
    JointCompleted = "a leader completes the change of an earlier leader",
    ChangeLost = "a change of leader loses a change of members",
    UnknownElected = "a node votes for a member that it does not know yet",
    RemovedRefused = "a removed node asks for votes in vain",
    CopyRefused = "a node refuses an old copy of a disk",
    CopyNeverHeard = "a node has not heard of what an old copy lacks",
    DiskEmptied = "a disk is emptied",
    ReaderJoined = "a reader joins other readers",
    SecondSlot = "a slot is granted beside another",
    KindRefused = "slots and other claims are kept apart",
    LockDelayOpened = "the end of a lock-delay lets a waiting claim in",
}

/// A set of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Happenings(u64);

impl Happenings {
    pub(crate) fn note(&mut self, what: Happening) {
        self.0 |= 1 << what as u32;
    }

    /// Whether the set contains the event.
    pub(crate) const fn has(self, what: Happening) -> bool {
        self.0 & 1 << what as u32 != 0
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Happening> {
        Happening::ALL.iter().copied().filter(move |what| self.has(*what))
    }
}

impl fmt::Display for Happening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.words())
    }
}
